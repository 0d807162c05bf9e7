// Package limits defines the limits of a tenant and parses the file that sets them. It performs no I/O.
package limits

import (
	"errors"
	"fmt"
	"time"

	"github.com/prometheus/prometheus/model/relabel"
)

// Tenant holds the effective limits of one tenant. A zero field means no limit. A Tenant is immutable: a reload
// replaces it, so an operation that keeps the pointer sees one consistent version.
type Tenant struct {
	// MaxSeries limits the active series across the cluster, before replication.
	MaxSeries int
	// IngestionRate, in samples per second, and IngestionBurstSize, in samples, apply across the cluster.
	IngestionRate      float64
	IngestionBurstSize int
	// Relabeling is applied to each series before it is stored.
	Relabeling Relabeling

	// MaxConcurrentQueries limits the queries that run at once on one querier. Further queries are queued.
	MaxConcurrentQueries int
	// MaxQueryMemory limits the bytes that all running queries of the tenant hold together in one process.
	MaxQueryMemory int64
	// MaxQueryLength limits the time range that a request reads.
	MaxQueryLength time.Duration

	// MaxRuleGroups and MaxRulesPerGroup limit the rule groups that are stored through the API.
	MaxRuleGroups, MaxRulesPerGroup int
	// MinRuleInterval is the shortest interval that such a group may set.
	MinRuleInterval time.Duration
	// MaxAlerts limits the pending and firing alerts on one ruler, apart from the built-in ones.
	MaxAlerts int

	// Retention lists retention rules in the syntax of package retention.
	Retention []string
	// RetentionLine is the line of the file that sets Retention, or 0.
	RetentionLine int
}

// Relabeling is a list of Prometheus relabeling rules.
type Relabeling struct {
	Rules []*relabel.Config
	// Key is equal for equal rules, so that their results can be cached across reloads.
	Key string
}

// Values returns the limits by their key in the file. Sizes are in bytes, durations in seconds and lists in rules.
func (t *Tenant) Values() map[string]float64 {
	return map[string]float64{
		"max_series":             float64(t.MaxSeries),
		"ingestion_rate":         t.IngestionRate,
		"ingestion_burst_size":   float64(t.IngestionBurstSize),
		"metric_relabel_configs": float64(len(t.Relabeling.Rules)),
		"max_concurrent_queries": float64(t.MaxConcurrentQueries),
		"max_query_memory":       float64(t.MaxQueryMemory),
		"max_query_length":       t.MaxQueryLength.Seconds(),
		"max_rule_groups":        float64(t.MaxRuleGroups),
		"max_rules_per_group":    float64(t.MaxRulesPerGroup),
		"min_rule_interval":      t.MinRuleInterval.Seconds(),
		"max_alerts":             float64(t.MaxAlerts),
		"retention":              float64(len(t.Retention)),
	}
}

// Validate returns an error for an invalid limit. It does not parse retention rules.
func (t *Tenant) Validate() error {
	for key, value := range t.Values() {
		if !(value >= 0) {
			return fmt.Errorf("%s must not be negative, got %g", key, value)
		}
	}
	if t.IngestionRate > 0 && t.IngestionBurstSize == 0 {
		return errors.New("ingestion_burst_size must be positive if ingestion_rate is set")
	}
	return nil
}

// Func returns the current limits of a tenant. It is cheap, does not block and never returns nil.
type Func func(tenant string) *Tenant

// For calls f. A nil Func imposes no limits.
func (f Func) For(tenant string) *Tenant {
	if f == nil {
		return &unlimited
	}
	return f(tenant)
}

var unlimited Tenant

// Fixed returns a Func that gives every tenant the limits t.
func Fixed(t Tenant) Func { return func(string) *Tenant { return &t } }
