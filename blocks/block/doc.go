// Package block defines the metadata of Parquet blocks: manifests, time ranges, retention filters, tombstones and
// object names. It does not access the bucket. The format is specified in docs/reference/storage-format.md.
//
// A block is a manifest, a series table and a set of data files. Raw blocks hold samples; downsampled blocks hold
// aggregates at a 5m or 1h resolution. Published blocks are immutable and share no files, and their time ranges are
// nested or disjoint. Manifests are shared between goroutines, so functions that derive a view of one return a copy.
package block
