package store

import (
	"time"

	"github.com/varvedb/varve/pkg/series"
)

// Config configures a Store. Start from DefaultConfig.
type Config struct {
	// SyncInterval is how often a tenant's cached block list is reloaded from the bucket.
	SyncInterval time.Duration
	// MaxBlockListAge is how long a block list remains usable while syncs fail. It must be shorter than the time for
	// which ingesters keep their local copies of uploaded blocks, or queries could miss samples.
	MaxBlockListAge time.Duration
	// MetadataCacheBytes limits the memory used to cache series tables and Parquet metadata.
	MetadataCacheBytes int64
	// PageCacheBytes limits the memory used to cache decompressed pages. Zero disables that cache.
	PageCacheBytes int64
	// maxTenants limits the number of cached block lists.
	maxTenants int
}

// DefaultConfig returns the default configuration.
func DefaultConfig() Config {
	return Config{
		SyncInterval:       time.Minute,
		MaxBlockListAge:    10 * time.Minute,
		MetadataCacheBytes: 256 << 20,
		maxTenants:         10_000,
	}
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
