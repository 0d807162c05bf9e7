package encoding

import (
	"fmt"
	"slices"

	"github.com/parquet-go/parquet-go"
	"github.com/parquet-go/parquet-go/deprecated"
	"github.com/parquet-go/parquet-go/encoding/thrift"
	"github.com/parquet-go/parquet-go/format"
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

// TypeName identifies the schema among those of a RowType, as in "double" or "fixed16.2" (16 digits before the decimal
// point and 2 after it). It is empty for native histograms, which have only one schema.
//
// INVARIANT: names sort from the most to the least precise. DuckDB and PyArrow cast all files to the schema of the
// first, and DuckDB rounds silently if that has fewer decimal places.
func (k Kind) TypeName() string {
	name := fmt.Sprintf("fixed%02d.%d", 18-k.Scale, k.Scale)
	switch k.Scale {
	case ChunkScale:
		return ""
	case FloatScale:
		name = "double"
	}
	if k.HasStarts {
		name += "_start"
	}
	if k.Monotonic {
		name += "_monotonic"
	}
	return name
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
	// DistributionRows hold a value, the number of samples that had it during a day, and its Minutes and Carry.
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
	Stale   // 0, or if a stale marker follows the last sample, 1 + the ms from it to the end of the interval.
	Minutes // In DistributionRows, the number of 1m subquery steps that see the value.
	Carry   // In DistributionRows, the steps that cross midnight; see downsample.Distribution.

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
	Time:            {"time", timestampType},
	Value:           {"value", scaledType},
	Start:           {"start", timestampType},
	Count:           {"count", integerType},
	Sum:             {"sum", scaledType},
	Min:             {"min", scaledType},
	Max:             {"max", scaledType},
	First:           {"first", scaledType},
	FirstTime:       {"first_time", timestampType},
	Last:            {"last", scaledType},
	LastTime:        {"last_time", timestampType},
	ResetCorrection: {"reset_correction", scaledType},
	Resets:          {"resets", integerType},
	Changes:         {"changes", integerType},
	Stale:           {"stale", integerType},
	Minutes:         {"minutes", integerType},
	Carry:           {"carry", integerType},
}

var (
	monotonicColumns = []Column{Time, Count, Sum, First, FirstTime, Last, LastTime, Changes, Stale}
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
		return []Column{Time, Value, Count, Minutes, Carry}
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

// detectRowType infers the row type from a file's columns. Aggregates have Count too, so Sum is tested first.
func detectRowType(indexes *columnIndexes) RowType {
	switch {
	case indexes.numeric[Sum] >= 0:
		return AggregateRows
	case indexes.numeric[Count] >= 0:
		return DistributionRows
	}
	return SampleRows
}

// columnOrder is the physical order of the numeric columns. Those used by the same PromQL function are adjacent so that
// one range request fetches them.
//
// INVARIANT: every Column is listed.
var columnOrder = []Column{
	Start, Min, Max, Time, Count, Value, Minutes, Carry, Sum, Stale,
	LastTime, Last, FirstTime, First, ResetCorrection, Resets, Changes,
}

// The columns that are not numeric.
var (
	metricElement = format.SchemaElement{
		Name: "metric", Type: thrift.New(format.ByteArray),
		LogicalType: format.LogicalType{Value: &format.StringType{}}, ConvertedType: thrift.New(deprecated.UTF8),
	}
	seriesElement = format.SchemaElement{
		Name: "series", Type: thrift.New(format.FixedLenByteArray), TypeLength: thrift.New[int32](16),
		LogicalType: format.LogicalType{Value: &format.UUIDType{}},
	}
	chunkElement = format.SchemaElement{Name: "chunk", Type: thrift.New(format.ByteArray)}
)

func columnElement(c Column, scale int) format.SchemaElement {
	const precision = 18
	e := format.SchemaElement{Name: columnTypes[c].name, Type: thrift.New(format.Int64)}
	switch typ := columnTypes[c].valueType; {
	case typ == timestampType:
		e.LogicalType.Value = &format.TimestampType{
			IsAdjustedToUTC: true, Unit: format.TimeUnit{Value: &format.MilliSeconds{}},
		}
		e.ConvertedType = thrift.New(deprecated.TimestampMillis)
	case typ == scaledType && scale == FloatScale:
		e.Type = thrift.New(format.Double)
	case typ == scaledType:
		e.LogicalType.Value = &format.DecimalType{Scale: int32(scale), Precision: precision}
		e.ConvertedType = thrift.New(deprecated.Decimal)
		e.Scale = thrift.New(int32(scale))
		e.Precision = thrift.New[int32](precision)
	}
	return e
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
	idx.metric = index("metric")
	idx.series = index("series")
	idx.chunk = index("chunk")
	for c := range idx.numeric {
		idx.numeric[c] = index(columnTypes[c].name)
	}
	return idx
}
