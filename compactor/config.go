package compactor

import (
	"math"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/series"
)

// Config configures a Compactor. Start from DefaultConfig.
type Config struct {
	// Dir holds temporary files. It is cleared on startup.
	Dir string
	// blockRanges must match the ingesters' block duration.
	blockRanges block.Ranges
	// HAReplicaRetention is how long after the end of a day its non-deduplicated block is kept alongside the
	// deduplicated one.
	HAReplicaRetention time.Duration
	// Interval is the time between passes when the compactor is idle.
	Interval time.Duration
	// uploadGracePeriod is how long after the end of a block range ingesters are expected to still upload to it.
	uploadGracePeriod time.Duration
	// WaitPeriod is the minimum age of the newest input before blocks are merged.
	WaitPeriod time.Duration
	// smallMergeWaitPeriod replaces a shorter WaitPeriod if a merge would grow its largest input by less than 10%.
	smallMergeWaitPeriod time.Duration
	// DeletionDelay is how long a block is kept after it has been retired. It must exceed the time that
	// queriers need to discover the replacement.
	DeletionDelay time.Duration
	// Concurrency is the number of shards of a large block that are written at a time.
	Concurrency int
	// MinShards divides even small blocks into shards, for tests.
	MinShards int
	// MinFreeDisk is the number of bytes to leave free on the file system of Dir.
	MinFreeDisk int64
	// MemoryLimit is that of the process in bytes, or 0 for none. It sizes the caches.
	MemoryLimit int64
}

// DefaultConfig returns the defaults for the given ingester block duration. The caller must set Dir.
func DefaultConfig(blockDuration time.Duration) Config {
	return Config{
		blockRanges:        block.Ranges(blockDuration.Milliseconds()),
		HAReplicaRetention: 30 * 24 * time.Hour,
		Interval:           5 * time.Minute, // Each pass lists every object.
		// An ingester cuts a block half a block duration after the block's end. The rest is slack for the upload:
		// with 2h blocks, the period is 3.5h, of which 2.5h are slack. See isOpen for its use.
		uploadGracePeriod:    blockDuration*3/4 + blockDuration,
		WaitPeriod:           20 * time.Minute, // Ingesters spread their uploads over this period.
		smallMergeWaitPeriod: 24 * time.Hour,
		DeletionDelay:        2 * time.Hour,
		Concurrency:          1,
		MinFreeDisk:          256 << 20,
	}
}

// cacheBytes returns the memory in which to cache the metadata of blocks.
func (c Config) cacheBytes() int64 {
	if c.MemoryLimit == 0 {
		return math.MaxInt64
	}
	return c.MemoryLimit / 16
}

// Validate returns an error for the first invalid setting.
func (c Config) Validate() error {
	switch {
	case c.Dir == "":
		return series.Errorf(series.Invalid, "compactor: directory is required")
	case c.blockRanges <= 0:
		return series.Errorf(series.Invalid, "compactor: invalid block duration %d ms: must be positive", c.blockRanges)
	case c.HAReplicaRetention < 0:
		return series.Errorf(series.Invalid, "compactor: invalid HA replica retention %s: must not be negative",
			c.HAReplicaRetention)
	case c.Concurrency < 1:
		return series.Errorf(series.Invalid, "compactor: invalid concurrency %d: must be positive", c.Concurrency)
	case c.Interval <= 0:
		return series.Errorf(series.Invalid, "compactor: invalid interval %s: must be positive", c.Interval)
	}
	return nil
}
