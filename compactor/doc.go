// Package compactor schedules compaction, downsampling, retention and cleanup of the blocks in the bucket.
//
// Each ingester uploads its own 2h blocks. The compactor merges them into daily blocks, deduplicates HA replicas,
// downsamples, and combines the coarsest resolution into monthly blocks. It also rewrites blocks to remove expired and
// tombstoned data.
//
// All durable state is in the bucket, so a compactor may crash at any point and two compactors may safely run the same
// job. A superseded block is deleted only after Config.DeletionDelay, and only once its replacements have been read
// back and verified. Deletions are serialized by a lock in the bucket.
package compactor
