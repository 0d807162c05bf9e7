package encoding

import (
	"slices"

	"github.com/parquet-go/parquet-go"
	"github.com/parquet-go/parquet-go/encoding"
)

// Kind determines the schema of a data file.
type Kind struct {
	// Scale is the number of decimal places of values, or FloatScale or ChunkScale.
	Scale int
	// HasStarts is set if samples have start timestamps.
	HasStarts bool
	RowType   RowType
	// Monotonic is set for aggregates of series that never decrease. Such files omit Min, Max, Resets and
	// ResetCorrection, which can be derived; see PhysicalColumn.
	Monotonic bool
}

// ChunkScale is the Scale of files whose rows are opaque chunks of native histograms instead of numbers.
const ChunkScale = -2

// RowType describes what each row of a data file represents.
type RowType int

const (
	// SampleRows hold one sample each.
	SampleRows RowType = iota
	// AggregateRows summarize one series over a left-open interval.
	AggregateRows
	// DistributionRows hold a value and the number of samples that had it during a day.
	DistributionRows
)

// Column identifies a numeric column of a data file.
type Column int

// The numeric columns. Kind.Columns lists those present in a given file.
const (
	Time Column = iota // Sample timestamp, or inclusive end of the interval.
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
	ResetCorrection // Sum of the values preceding each counter reset.
	Resets
	Changes
	Stale      // 1 if a stale marker follows the last sample.
	OutOfRange // Number of samples excluded as implausible; see downsample.ValidRange.
	Interval   // In DistributionRows, the series' mean time between samples that day, in ms.

	// ColumnCount is the number of numeric columns.
	ColumnCount
)

// IsScaled reports whether the column holds sample values, which are encoded in the file's scale.
func (c Column) IsScaled() bool { return columnTypes[c].valueType == scaledType }

type valueType int

const (
	timestampType valueType = iota // Unix milliseconds.
	scaledType                     // Encoded in the file's scale.
	integerType
)

var columnTypes = [ColumnCount]struct {
	name string
	valueType
}{
	Time: {"time", timestampType}, Value: {"value", scaledType}, Start: {"start", timestampType},
	Count: {"count", integerType}, Sum: {"sum", scaledType}, Min: {"min", scaledType}, Max: {"max", scaledType},
	First: {"first", scaledType}, FirstTime: {"first_time", timestampType},
	Last: {"last", scaledType}, LastTime: {"last_time", timestampType},
	ResetCorrection: {"reset_correction", scaledType}, Resets: {"resets", integerType},
	Changes: {"changes", integerType}, Stale: {"stale", integerType},
	OutOfRange: {"out_of_range", integerType}, Interval: {"interval_ms", integerType},
}

var (
	monotonicColumns = []Column{Time, Count, Sum, First, FirstTime, Last, LastTime, Changes, Stale, OutOfRange}
	aggregateColumns = append(slices.Clone(monotonicColumns), Min, Max, Resets, ResetCorrection)
)

// Columns returns the kind's numeric columns in the order that Writer.Write expects.
func (k Kind) Columns() []Column {
	switch {
	case k.RowType == AggregateRows && k.Monotonic:
		return monotonicColumns
	case k.RowType == AggregateRows:
		return aggregateColumns
	case k.RowType == DistributionRows:
		return []Column{Time, Value, Count, Interval}
	case k.HasStarts:
		return []Column{Time, Value, Start}
	}
	return []Column{Time, Value}
}

// PhysicalColumn returns the column that stores the aggregate column c, or -1 if c is omitted and always zero.
func (k Kind) PhysicalColumn(c Column) Column {
	if !k.Monotonic {
		return c
	}
	switch c {
	case Min:
		return First
	case Max:
		return Last
	case ResetCorrection, Resets:
		return -1
	}
	return c
}

func detectRowType(indexes *columnIndexes) RowType {
	switch {
	case indexes.numeric[Sum] >= 0:
		return AggregateRows
	case indexes.numeric[Count] >= 0:
		return DistributionRows
	}
	return SampleRows
}

func (k Kind) schema(intEncoding encoding.Encoding) *parquet.Schema {
	group := parquet.Group{
		"metric": parquet.Encoded(parquet.String(), &parquet.RLEDictionary),
		"series": parquet.Encoded(parquet.UUID(), &parquet.RLEDictionary),
	}
	if k.Scale == ChunkScale {
		group["time"], group["chunk"] = columnNode(Time, k.Scale, intEncoding), parquet.Leaf(parquet.ByteArrayType)
		return parquet.NewSchema("samples", group)
	}
	for _, c := range k.Columns() {
		group[columnTypes[c].name] = columnNode(c, k.Scale, intEncoding)
	}
	if k.RowType == SampleRows {
		return parquet.NewSchema("samples", group)
	}
	return parquet.NewSchema("samples", orderedGroup{group})
}

// columnOrder is the physical column order in downsampled files. Columns used by the same PromQL function are adjacent
// so that one range request fetches them.
var columnOrder = []Column{
	Min, Max, Time, Count, OutOfRange, Value, Interval, Sum, Stale,
	LastTime, Last, FirstTime, First, ResetCorrection, Resets, Changes,
}

// orderedGroup sorts its fields by columnOrder, whereas parquet.Group sorts them by name.
type orderedGroup struct{ parquet.Group }

func (g orderedGroup) Fields() []parquet.Field {
	index := func(f parquet.Field) int {
		return slices.IndexFunc(columnOrder, func(c Column) bool { return columnTypes[c].name == f.Name() })
	}
	fields := g.Group.Fields()
	slices.SortStableFunc(fields, func(a, b parquet.Field) int { return index(a) - index(b) })
	return fields
}

func columnNode(c Column, scale int, intEncoding encoding.Encoding) parquet.Node {
	switch typ := columnTypes[c].valueType; {
	case typ == timestampType:
		return parquet.Encoded(parquet.Timestamp(parquet.Millisecond), intEncoding)
	case typ == integerType:
		return parquet.Encoded(parquet.Int(64), intEncoding)
	case scale == FloatScale:
		return parquet.Leaf(parquet.DoubleType)
	}
	return parquet.Encoded(parquet.Decimal(scale, 18, parquet.Int64Type), intEncoding)
}

// columnIndexes holds the position of each column in a file's schema, or -1 if it is absent.
type columnIndexes struct {
	metric, series, chunk int
	numeric               [ColumnCount]int
}

func indexColumns(schema *parquet.Schema) (idx columnIndexes) {
	names := schema.Columns()
	index := func(name string) int {
		return slices.IndexFunc(names, func(path []string) bool { return len(path) == 1 && path[0] == name })
	}
	idx.metric, idx.series, idx.chunk = index("metric"), index("series"), index("chunk")
	for c := range idx.numeric {
		idx.numeric[c] = index(columnTypes[c].name)
	}
	return idx
}
