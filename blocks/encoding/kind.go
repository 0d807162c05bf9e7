package columns

import (
	"slices"

	"github.com/parquet-go/parquet-go"
	"github.com/parquet-go/parquet-go/encoding"
)

// Kind is what a file has in its rows.
type Kind struct {
	// Scale is that of decimals. Floats and Chunks are values of other types.
	Scale int
	// Starts tells that samples have start timestamps.
	Starts bool
	Rows   Rows
	// Rising tells that no value is less than the one before: the first value of a window is the least, and the last
	// one the greatest, and there are no columns for these.
	Rising bool
}

// Chunks is the scale of files whose rows are chunks of samples, as TSDB encodes them: see WriteChunk.
const Chunks = -2

// Rows says what a row of a file stands for.
type Rows int

const (
	// Samples are rows of one sample each.
	Samples Rows = iota
	// Windows are rows of all samples that a series has after one time, up to another one.
	Windows
	// Values are rows of a value, and how many samples of a time have it.
	Values
)

// Column is one of numbers.
type Column int

// The columns of windows are: how many samples there are; their sum; the first and the last one with their times; the
// least and the greatest; the sum of the values before each fall, which are lost for a counter; how often a value is
// less than the one before, and how often it is another one; whether the series ended after the last one; and how many
// samples were left out, as no GPU can have such values.
const (
	Time Column = iota // of a sample, or the end of a window, which belongs to it
	Value
	Start
	Count
	Sum
	First
	FirstTime
	Last
	LastTime
	Min
	Max
	Lost
	Resets
	Changes
	Ended
	Impossible
	Interval // of Values: for how many ms a sample of that series and day was the latest one, on average

	// ColumnCount is how many there are.
	ColumnCount
)

// Amount tells whether the numbers of a column are in the file's scale.
func (c Column) Amount() bool { return columnTypes[c].meaning == amount }

// meaning is what the numbers of a column are.
type meaning int

const (
	instant meaning = iota // Unix ms
	amount                 // in the file's scale
	number
)

// columnTypes has the name and the meaning of each column.
var columnTypes = [ColumnCount]struct {
	name string
	meaning
}{
	Time: {"time", instant}, Value: {"value", amount}, Start: {"start", instant},
	Count: {"count", number}, Sum: {"sum", amount}, Min: {"min", amount}, Max: {"max", amount},
	First: {"first", amount}, FirstTime: {"first_time", instant}, Last: {"last", amount}, LastTime: {"last_time", instant},
	Lost: {"lost", amount}, Resets: {"resets", number}, Changes: {"changes", number}, Ended: {"ended", number},
	Impossible: {"impossible", number}, Interval: {"interval_ms", number},
}

// Of windows, in the order in which Writer takes them.
var (
	ofRising  = []Column{Time, Count, Sum, First, FirstTime, Last, LastTime, Changes, Ended, Impossible}
	ofWindows = append(slices.Clone(ofRising), Min, Max, Resets, Lost)
)

// Columns are those of a kind, in the order in which Writer takes them.
func (k Kind) Columns() []Column {
	switch {
	case k.Rows == Windows && k.Rising:
		return ofRising
	case k.Rows == Windows:
		return ofWindows
	case k.Rows == Values:
		return []Column{Time, Value, Count, Interval}
	case k.Starts:
		return []Column{Time, Value, Start}
	}
	return []Column{Time, Value}
}

// Stored returns the column in which the numbers of a column of windows are, -1 if they are all 0.
func (k Kind) Stored(c Column) Column {
	if !k.Rising {
		return c
	}
	switch c {
	case Min:
		return First
	case Max:
		return Last
	case Lost, Resets:
		return -1
	}
	return c
}

// rowsOf tells what the rows of a file with these columns are.
func rowsOf(at *columnPlaces) Rows {
	switch {
	case at.of[Sum] >= 0:
		return Windows
	case at.of[Count] >= 0:
		return Values
	}
	return Samples
}

// schema is that of a file.
func (k Kind) schema(integers encoding.Encoding) *parquet.Schema {
	group := parquet.Group{
		"metric": parquet.Encoded(parquet.String(), &parquet.RLEDictionary),
		"series": parquet.Encoded(parquet.UUID(), &parquet.RLEDictionary),
	}
	if k.Scale == Chunks {
		group["time"], group["chunk"] = nodeOf(Time, k.Scale, integers), parquet.Leaf(parquet.ByteArrayType)
		return parquet.NewSchema("samples", group)
	}
	for _, c := range k.Columns() {
		group[columnTypes[c].name] = nodeOf(c, k.Scale, integers)
	}
	if k.Rows == Samples {
		return parquet.NewSchema("samples", group)
	}
	return parquet.NewSchema("samples", sideBySide{group})
}

// neighbours is the order of a level's columns in its files. What one function reads lies side by side, and comes with
// one request.
var neighbours = []Column{
	Min, Max, Time, Count, Impossible, Value, Interval, Sum, Ended, LastTime, Last, FirstTime, First, Lost, Resets,
	Changes,
}

// sideBySide is a group with its columns in the order of neighbours. A plain group sorts them by name.
type sideBySide struct{ parquet.Group }

// Fields implements parquet.Node.
func (s sideBySide) Fields() []parquet.Field {
	place := func(f parquet.Field) int {
		return slices.IndexFunc(neighbours, func(c Column) bool { return columnTypes[c].name == f.Name() })
	}
	fields := s.Group.Fields()
	slices.SortStableFunc(fields, func(a, b parquet.Field) int { return place(a) - place(b) })
	return fields
}

func nodeOf(c Column, scale int, integers encoding.Encoding) parquet.Node {
	switch of := columnTypes[c].meaning; {
	case of == instant:
		return parquet.Encoded(parquet.Timestamp(parquet.Millisecond), integers)
	case of == number:
		return parquet.Encoded(parquet.Int(64), integers)
	case scale == Floats:
		return parquet.Leaf(parquet.DoubleType)
	}
	return parquet.Encoded(parquet.Decimal(scale, 18, parquet.Int64Type), integers)
}

// columnPlaces are the numbers of columns in a file, -1 for one that is not there.
type columnPlaces struct {
	metric, series, chunk int
	of                    [ColumnCount]int
}

func placesOf(schema *parquet.Schema) (p columnPlaces) {
	names := schema.Columns()
	place := func(name string) int {
		return slices.IndexFunc(names, func(path []string) bool { return len(path) == 1 && path[0] == name })
	}
	p.metric, p.series, p.chunk = place("metric"), place("series"), place("chunk")
	for c := range p.of {
		p.of[c] = place(columnTypes[c].name)
	}
	return p
}
