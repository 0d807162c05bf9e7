// Package compactor schedules compaction, downsampling, retention and cleanup of the blocks in the bucket.
//
// Each ingester uploads its own 2h blocks. The compactor merges them into daily blocks, deduplicates HA replicas,
// downsamples, and combines the coarsest resolution into monthly blocks. It also rewrites blocks to remove expired and
// tombstoned data.
//
// All durable state is in the catalog, and each change is conditional on what it was planned from. A compactor may thus
// crash or pause at any point, and two may run the same job. A retired block is deleted only after
// Config.DeletionDelay, and only once its replacements have been read back and verified.
package compactor
