package store

import (
	"math"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/series"
)

// Config configures a Store. Start from DefaultConfig.
type Config struct {
	// SyncInterval is how often a tenant's snapshot is reloaded from the bucket.
	SyncInterval time.Duration
	// MaxBlockListAge is how long a snapshot remains usable while syncs fail. It must be shorter than the time for
	// which ingesters keep their local copies of uploaded blocks, or queries could miss samples.
	MaxBlockListAge time.Duration
	// RecentDays is the number of days before today whose manifests each sync loads, along with those of today and the
	// future. Other days are loaded when a request needs them. If it is 0, all days are loaded on demand.
	RecentDays int
	// ManifestCacheBytes limits the memory used to cache the manifests of those other days.
	ManifestCacheBytes int64
	// MetadataCacheBytes limits the memory used to cache series tables and Parquet metadata.
	MetadataCacheBytes int64
	// PageCacheBytes limits the memory used to cache decompressed pages. Zero disables that cache.
	PageCacheBytes int64
	// maxTenants limits the number of cached snapshots.
	maxTenants int
}

// DefaultConfig returns the default configuration.
func DefaultConfig() Config {
	return Config{
		SyncInterval:       time.Minute,
		MaxBlockListAge:    10 * time.Minute,
		RecentDays:         3,
		ManifestCacheBytes: 256 << 20,
		MetadataCacheBytes: 256 << 20,
		maxTenants:         10_000,
	}
}

// recentRange returns the time range of RecentDays.
func (c Config) recentRange(now time.Time) block.TimeRange {
	if c.RecentDays == 0 {
		return block.TimeRange{From: math.MaxInt64, To: math.MaxInt64}
	}
	first := now.UTC().AddDate(0, 0, -c.RecentDays)
	return block.TimeRange{From: block.UTCDays.Day(first.UnixMilli()).From, To: math.MaxInt64}
}

// Validate returns an error for the first invalid setting.
func (c Config) Validate() error {
	switch {
	case c.SyncInterval < time.Millisecond:
		return series.Errorf(series.Invalid, "bucket store: sync interval %s must be at least 1ms", c.SyncInterval)
	case c.MaxBlockListAge < c.SyncInterval:
		return series.Errorf(series.Invalid, "bucket store: max block list age %s must be at least the sync interval %s",
			c.MaxBlockListAge, c.SyncInterval)
	}
	return nil
}
