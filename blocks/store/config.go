package store

import (
	"time"

	"github.com/varvedb/varve/pkg/series"
)

// Config configures a Store. Start from DefaultConfig.
type Config struct {
	// SyncInterval is how often a tenant's catalog snapshot is synced.
	SyncInterval time.Duration
	// SyncTimeout limits a single sync. The next sync reuses the manifests that were read before the timeout.
	SyncTimeout time.Duration
	// MaxSnapshotAge is how long a snapshot remains usable while syncs fail. It must be shorter than the time ingesters
	// keep uploaded blocks, or queries could miss samples.
	MaxSnapshotAge time.Duration
	// MaxTenants limits the number of cached snapshots.
	MaxTenants int
}

// DefaultConfig returns the default configuration.
func DefaultConfig() Config {
	return Config{
		SyncInterval:   time.Minute,
		SyncTimeout:    time.Minute,
		MaxSnapshotAge: 10 * time.Minute,
		MaxTenants:     10_000,
	}
}

// Validate returns an error for the first invalid setting.
func (c Config) Validate() error {
	for _, f := range []struct {
		name  string
		value int64
		min   int64
	}{
		{"sync interval", int64(c.SyncInterval), int64(time.Millisecond)},
		{"sync timeout", int64(c.SyncTimeout), 1},
		{"max snapshot age", int64(c.MaxSnapshotAge), int64(c.SyncInterval)},
		{"max tenants", int64(c.MaxTenants), 1},
	} {
		if f.value < f.min {
			return series.Errorf(series.Invalid, "bucket store: invalid %s %d: must be at least %d", f.name, f.value, f.min)
		}
	}
	return nil
}
