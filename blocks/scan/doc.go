// Package scan reads Parquet blocks. Queries use Blocks, which is a source.Source. Jobs that copy a block use a
// MetricReader, or read its columns with a Cursor.
//
// Lookups exclude expired series. Reads of aggregates and a MetricReader apply tombstones, but other reads of samples
// leave that to the caller; see Fragment.MaskedRanges. Data that fails a checksum is fetched a second time before its
// block is reported as corrupt.
//
// Reader.Fragments resolves matchers to a Fragment for each metric and data file, and to a source.Ref for each series
// in it. A row mask selects series by their rows in the block's series table. A nil mask selects all.
package scan
