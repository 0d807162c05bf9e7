package ingester

import (
	"errors"
	"fmt"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/varvedb/varve/pkg/tenant"
)

// Config configures an Ingester. Start from DefaultConfig.
type Config struct {
	// Dir is the storage directory. Each tenant has a subdirectory with its head and TSDB blocks.
	Dir string
	// BlockDuration is the time range of the TSDB blocks cut from the head. Only tests use less than 2h.
	BlockDuration time.Duration
	// OutOfOrderTimeWindow is how far a sample may lag behind the tenant's newest sample. It bounds the backlog that a
	// client can deliver after an outage. A longer window costs nothing until it is used.
	OutOfOrderTimeWindow time.Duration
	// minBufferSize is the bytes of closed chunks and late samples that even a small head may keep in memory.
	minBufferSize int64
	// CutDelay postpones each cut of a block, in the time of the samples. See StaggeredCutDelay.
	CutDelay time.Duration
	// LocalRetention is how long an uploaded block is kept on disk, measured from its newest sample, so that queries
	// for recent data do not need the bucket. An intact block is never removed before its upload.
	LocalRetention time.Duration
	// VisibleAfter is how long after its upload a block is assumed to be visible to all queriers, so it must exceed the
	// time that they take to discover it. Until then, the local copy is kept.
	VisibleAfter time.Duration
	// MaintenanceInterval is how often blocks are uploaded and idle tenants are closed.
	MaintenanceInterval time.Duration
	// IdleTimeout is how long a tenant may go without writes before its head is cut, uploaded and
	// closed to free memory. 0 keeps tenants open indefinitely.
	IdleTimeout time.Duration
	// Limits supplies MaxSeries, which limits a tenant's active series, those that still receive samples. It applies to
	// this ingester or, if Options.OwnedSlots is set, to the whole cluster, counting replicated series once. Only new
	// series are rejected. Active and inactive series together are limited to twice this number.
	Limits tenant.LimitsFunc
	// Priority reports whether a metric may exceed MaxSeries and use full memory; see package admit. It may be nil. It
	// must select a bounded number of names, and must not block.
	Priority func(tenant, metric string) bool
	// GPULabels returns the labels that identify a GPU in priority metrics. The first that a series has counts. It may
	// be nil, and must not block.
	GPULabels func(tenant string) []string
	// SeriesLimitGracePeriod is how long MaxSeries is doubled for a slot after it moves to this
	// ingester. Its series look new here, but may already exist in the cluster.
	SeriesLimitGracePeriod time.Duration
	// MaxTenants limits the tenants with local samples or metadata. Writes from further tenants are rejected.
	MaxTenants int
	// MaxExemplars is how many of its latest exemplars a tenant keeps, or fewer if they average more than
	// bytesPerExemplar. 0 disables exemplar storage.
	MaxExemplars int
	// maxMetadataFamilies limits the metric families for which a tenant can store metadata.
	maxMetadataFamilies int
	// MinFreeDisk is the number of bytes to keep free on Dir's file system, so that the head can still be cut and
	// uploaded. Below it, writes fail with a retryable error.
	MinFreeDisk int64
	// MemoryLimit is the number of bytes that the process may use, or 0 for no limit. When the heap approaches it, new
	// series and large native histograms are rejected, at first with a retryable error; see admit.RetryPeriod. Other
	// writes must be retried only if they outpace head checkpoints.
	MemoryLimit int64
	// IndexCacheBytes limits the cache of the series that queries have selected from local blocks.
	IndexCacheBytes int64
	// CreationGracePeriod is how far a timestamp may be ahead of the local clock. Newer exemplars are dropped, and
	// newer samples in the head are treated as clock skew.
	CreationGracePeriod time.Duration
}

// DefaultConfig returns the default configuration. The caller must set Dir.
func DefaultConfig() Config {
	return Config{
		BlockDuration:          2 * time.Hour,
		OutOfOrderTimeWindow:   7 * 24 * time.Hour,
		minBufferSize:          16 << 20,
		IndexCacheBytes:        64 << 20,
		LocalRetention:         6 * time.Hour,
		VisibleAfter:           15 * time.Minute,
		MaintenanceInterval:    30 * time.Second,
		IdleTimeout:            3 * time.Hour,
		SeriesLimitGracePeriod: time.Hour,
		MaxTenants:             1000,
		MaxExemplars:           20_000,
		maxMetadataFamilies:    20_000,
		MinFreeDisk:            256 << 20,
		CreationGracePeriod:    10 * time.Minute,
	}
}

// StaggeredCutDelay returns a CutDelay for the named member of a cluster. Cutting a block takes a core for minutes, and
// a write waits for two of its three replicas, so they should not cut together. The head normally spans up to 1.5 block
// durations, so a delay of up to a sixth of a block duration grows the head by up to a ninth.
func StaggeredCutDelay(name string, blockDuration time.Duration) time.Duration {
	return time.Duration(xxhash.Sum64String(name) % uint64(max(1, blockDuration/6)))
}

// chunkRange is the time range of the head's chunks in ms, normally a quarter of an hour.
func (c *Config) chunkRange() int64 { return c.BlockDuration.Milliseconds() / 8 }

// usualLag is how far a sample can lag behind the newest one without counting as a backlog, in ms.
func (c Config) usualLag() int64 { return 2 * c.BlockDuration.Milliseconds() }

// Validate returns an error for the first invalid setting.
func (c Config) Validate() error {
	switch {
	case c.Dir == "":
		return errors.New("ingester: storage directory is not set")
	case c.BlockDuration < time.Second || c.BlockDuration%time.Second != 0:
		return fmt.Errorf("ingester: block duration must be at least 1s, in whole seconds, got %s", c.BlockDuration)
	case c.OutOfOrderTimeWindow < 0:
		return fmt.Errorf("ingester: out-of-order time window must not be negative, got %s", c.OutOfOrderTimeWindow)
	case c.LocalRetention < 0:
		return fmt.Errorf("ingester: local retention must not be negative, got %s", c.LocalRetention)
	case c.VisibleAfter < 0:
		return fmt.Errorf("ingester: visible-after must not be negative, got %s", c.VisibleAfter)
	case c.MaintenanceInterval <= 0:
		return fmt.Errorf("ingester: maintenance interval must be positive, got %s", c.MaintenanceInterval)
	case c.IdleTimeout < 0:
		return fmt.Errorf("ingester: idle timeout must not be negative, got %s", c.IdleTimeout)
	case c.SeriesLimitGracePeriod < 0:
		return fmt.Errorf("ingester: series limit grace period must not be negative, got %s", c.SeriesLimitGracePeriod)
	case c.MaxTenants < 1:
		return fmt.Errorf("ingester: max tenants must be at least 1, got %d", c.MaxTenants)
	case c.MaxExemplars < 0:
		return fmt.Errorf("ingester: max exemplars must not be negative, got %d", c.MaxExemplars)
	case c.MemoryLimit < 0:
		return fmt.Errorf("ingester: memory limit must not be negative, got %d", c.MemoryLimit)
	}
	return nil
}

// chunkSegmentSize limits the size of a block's chunk files. TSDB preallocates each file. If a file's size exceeded
// MinFreeDisk, a nearly full disk could accept writes but never cut or upload their samples.
func (c Config) chunkSegmentSize() int64 { return min(max(c.MinFreeDisk/2, 8<<20), 128<<20) }
