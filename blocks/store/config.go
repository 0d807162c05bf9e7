package history

import (
	"time"

	"github.com/varvedb/varve/pkg/series"
)

// Config configures a Store. Start from DefaultConfig.
type Config struct {
	// RefreshInterval is how often a tenant's list is read anew.
	RefreshInterval time.Duration
	// RefreshTimeout bounds one reading of the list. What it has read when it is over is the next one's start.
	RefreshTimeout time.Duration
	// MaxListAge is how old a list may be and still be used, when the bucket cannot be listed. It must be shorter than
	// ingesters keep blocks after their upload: else samples could be in neither place.
	MaxListAge time.Duration
	// MaxTenants bounds the tenants whose lists are kept.
	MaxTenants int
}

// DefaultConfig returns the defaults.
func DefaultConfig() Config {
	return Config{
		RefreshInterval: time.Minute,
		RefreshTimeout:  time.Minute,
		MaxListAge:      10 * time.Minute,
		MaxTenants:      10_000,
	}
}

// Validate names the first setting that cannot work.
func (c Config) Validate() error {
	for _, f := range []struct {
		name  string
		value int64
		least int64
	}{
		{"refresh interval", int64(c.RefreshInterval), int64(time.Millisecond)},
		{"refresh timeout", int64(c.RefreshTimeout), 1},
		{"max list age", int64(c.MaxListAge), int64(c.RefreshInterval)},
		{"max tenants", int64(c.MaxTenants), 1},
	} {
		if f.value < f.least {
			return series.Errorf(series.Invalid, "history: %s is %d, at least %d is needed", f.name, f.value, f.least)
		}
	}
	return nil
}
