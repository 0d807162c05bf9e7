// Package columns is the byte format of long-term data: samples in Parquet files, metric by metric, and one table of
// label sets for each day. docs/formats.md draws it. Nothing here knows a bucket: files are read through an
// io.ReaderAt, and only the pages that are needed.
package columns
