// Package build writes raw, downsampled and monthly blocks from TSDB blocks and other Parquet blocks.
//
// A Plan describes a block, and writes it shard by shard. Every data file is read back and verified before it is added
// to a manifest. The content of the files is deterministic, but their names are not; see block.NewUploadID.
package build
