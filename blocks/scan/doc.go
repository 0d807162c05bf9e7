// Package scan reads series and rows from blocks, either through storage.Querier or column by column with a Cursor.
//
// Lookups exclude expired series, and reads apply tombstones unless documented otherwise. Data that fails a checksum
// is fetched a second time before its block is reported as corrupt.
//
// Reader.Sources resolves matchers to a Source for each metric and data file, and to a RowRange for each series in it.
// A row mask selects series: it is a []bool indexed by row of the block's series table. A nil mask selects all rows.
package scan
