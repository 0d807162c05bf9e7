// Package block defines the metadata of Parquet blocks: manifests, time ranges, retention filters, tombstones and
// object names. It does not access the bucket. The format is specified in docs/reference/storage-format.md.
//
// Published blocks are immutable and share no files, and their time ranges are nested or disjoint. Manifests are shared
// between goroutines, so functions that derive a view of one return a copy.
package block
