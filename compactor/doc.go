// Package compactor schedules compaction, downsampling, retention and cleanup of the blocks in the bucket.
//
// Each ingester uploads its own 2h blocks. The compactor merges them into daily blocks, deduplicates HA replicas,
// downsamples, and combines the coarsest resolution into monthly blocks. It also rewrites blocks to remove expired and
// tombstoned data.
//
// A pass visits each tenant and does two kinds of work. A step (operations.go) changes the catalog without writing a
// block, and runs only on the compactor that owns the tenant. A job (plan.go) writes one block, whose shards are spread
// over all compactors; one compactor's share of a job is a task (task.go).
//
// All durable state is in the catalog, and each change is conditional on what it was planned from. A compactor may thus
// crash or pause at any point, and two may run the same job. A retired block is deleted only after
// Config.DeletionDelay, and only once its replacements have been read back and verified. Disposable blocks need no such
// verification, and the blocks of an erased tenant follow their own rules (tenant.go).
package compactor
