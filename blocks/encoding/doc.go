// Package encoding implements the Parquet files of a block: schemas, page encodings and series IDs. The format is
// specified in docs/reference/storage-format.md.
//
// Encoding is lossless: a value is stored as a decimal only if it converts back to the same bits. Readers fetch pages
// on demand through an io.ReaderAt, verify their checksums, and report malformed input as an error instead of
// panicking.
package encoding
