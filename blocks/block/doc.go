// Package block defines the metadata of Parquet blocks: manifests, time ranges, retention filters, tombstones and
// object names. It does not access the bucket. The format is specified in docs/reference/storage-format.md.
//
// A block is a manifest, a series table (its label sets) and a set of data files. Raw blocks hold samples; downsampled
// blocks hold aggregates at a 5m or 1h resolution. Published blocks are immutable and share no files, and their time
// ranges are nested or disjoint. Manifests are shared between goroutines and must be copied before modification.
package block
