// Package build writes raw, downsampled and monthly blocks from TSDB blocks and other Parquet blocks.
//
// Every data file is read back and verified before it is added to a manifest. Output is deterministic, so compactors
// that run the same job write the same objects.
package build
