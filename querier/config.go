package querier

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier/exec"
)

// Config configures the querier and its HTTP API. Start from DefaultConfig.
type Config struct {
	// ReplicaLabels identify HA replicas. Series that differ only in these labels are deduplicated.
	ReplicaLabels []string
	// TenantReplicaLabels overrides ReplicaLabels per tenant.
	TenantReplicaLabels map[string][]string

	// MetricAliases lists equivalent metric names. Selecting one name in PromQL also returns the samples of its
	// aliases.
	MetricAliases []alias.Pair

	// Timeout limits a query's duration, excluding time spent queued. The "timeout" parameter can lower it.
	Timeout time.Duration
	// MaxMemory limits the bytes that a request holds at once, including its response.
	MaxMemory int64
	// CacheBytes limits the memory of the results cache. Zero disables it.
	CacheBytes int64
	// MaxConcurrent limits concurrent sample and series requests. Further requests are queued.
	MaxConcurrent int
	// SplitSamples is the fewest samples, by estimate, that each querier must get for a query to be split among
	// several. Zero disables splitting.
	SplitSamples int64
	// MaxWait is how long a request may be queued before it is rejected with 503.
	MaxWait time.Duration
	// SlowQueryThreshold is the duration from which a request is logged. Zero disables the log.
	SlowQueryThreshold time.Duration
	// LookbackDelta is how far back an instant selector looks for a sample.
	LookbackDelta time.Duration
	// MaxSeries and MaxLabels limit the size of series and label responses. Exceeding them is an error, because a
	// truncated response would look complete. Zero means no limit.
	MaxSeries int
	MaxLabels int
	// MaxBodyBytes limits the size of a request body.
	MaxBodyBytes int64
	// WriteTimeout is how long a client may stall while reading a response before it is disconnected. A whole request
	// is also limited to a multiple of Timeout, because ingesters cannot free data while a request is reading it.
	WriteTimeout time.Duration
	// BucketTimeoutRatio is the fraction of a query's remaining time that bucket reads may use. The rest is reserved
	// for responding without the bucket if it hangs.
	BucketTimeoutRatio float64

	// IngesterRetention is how long ingesters are guaranteed to keep samples. Queries within this period succeed with a
	// warning while the bucket is unavailable. If zero, every query needs the bucket.
	IngesterRetention time.Duration

	// StartTimestamps lets rate and related functions use start timestamps. The X-Prometheus-Use-Start-Timestamps
	// header overrides it.
	StartTimestamps bool

	tune func(*exec.Env) // lets tests reach the paths of large queries
}

// DefaultConfig returns the default configuration. Limits match Prometheus' where it has an equivalent.
func DefaultConfig() Config {
	return Config{
		ReplicaLabels:      []string{"prometheus_replica", "__replica__"},
		MetricAliases:      alias.DCGM(),
		Timeout:            2 * time.Minute,
		MaxMemory:          1 << 30,
		MaxConcurrent:      20,
		SplitSamples:       2_000_000,
		MaxWait:            30 * time.Second,
		SlowQueryThreshold: 10 * time.Second,
		LookbackDelta:      5 * time.Minute,
		MaxSeries:          2_000_000,
		MaxLabels:          2_000_000,
		MaxBodyBytes:       10 << 20,
		WriteTimeout:       30 * time.Second,
		BucketTimeoutRatio: .75,
	}
}

func (c *Config) replicaLabelsFor(tenant string) []string {
	if override, ok := c.TenantReplicaLabels[tenant]; ok {
		return override
	}
	return c.ReplicaLabels
}

// CheckSeries returns an error if a response with n series exceeds MaxSeries.
func (c *Config) CheckSeries(n int) error {
	if c.MaxSeries > 0 && n > c.MaxSeries {
		return httpapi.Execution.Errorf(
			"result has more than %d series; narrow the request with match[], start, end or limit", c.MaxSeries)
	}
	return nil
}

// sampleBytes is the size of a float sample in Prometheus' engine.
const sampleBytes = 16

// maxSamples is the limit of Prometheus' engine, which does not know about memory budgets.
func (c *Config) maxSamples() int { return int(max(1, c.MaxMemory/engineSampleBytes)) }

// Validate returns an error for the first invalid setting among those that operators can change.
func (c Config) Validate() error {
	if err := checkReplicaLabels(c.ReplicaLabels); err != nil {
		return err
	}
	for name, names := range c.TenantReplicaLabels {
		if err := checkReplicaLabels(names); err != nil {
			return fmt.Errorf("tenant %s: %w", name, err)
		}
	}
	for _, f := range []struct {
		name  string
		value int64
		min   int64
	}{
		{"timeout", int64(c.Timeout), 1},
		{"max memory", c.MaxMemory, 1},
		{"cache size", c.CacheBytes, 0},
		{"max concurrent", int64(c.MaxConcurrent), 1},
		{"split samples", c.SplitSamples, 0},
		{"slow query threshold", int64(c.SlowQueryThreshold), 0},
		{"lookback delta", int64(c.LookbackDelta), 1},
	} {
		if f.value < f.min {
			return series.Errorf(series.Invalid, "querier: invalid %s %d: must be at least %d", f.name, f.value, f.min)
		}
	}
	return nil
}

func checkReplicaLabels(names []string) error {
	for i, name := range names {
		switch {
		case name == "" || name == model.MetricNameLabel:
			return series.Errorf(series.Invalid, "invalid replica label %q: must not be empty or __name__", name)
		case strings.Contains(name, "="):
			return series.Errorf(series.Invalid,
				"invalid replica label %q: must not contain '='; separate tenants with a semicolon", name)
		case slices.Contains(names[:i], name):
			return series.Errorf(series.Invalid, "duplicate replica label %q", name)
		}
	}
	return nil
}
