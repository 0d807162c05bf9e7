package tenant

import (
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/prometheus/prometheus/model/relabel"
)

// Limits holds the effective limits of one tenant. A zero field means no limit. It is immutable: a reload
// replaces it, so an operation that keeps the pointer sees one consistent version.
type Limits struct {
	// MaxSeries limits the active series across the cluster, before replication.
	MaxSeries int
	// IngestionRate, in samples per second, and IngestionBurstSize, in samples, apply across the cluster.
	IngestionRate      float64
	IngestionBurstSize int
	// Relabeling is applied to each series before it is stored.
	Relabeling Relabeling
	// OTLPTranslation determines the names of the metrics and labels that arrive by OTLP.
	OTLPTranslation OTLPTranslation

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
func (l *Limits) Values() map[string]float64 {
	return map[string]float64{
		"max_series":             float64(l.MaxSeries),
		"ingestion_rate":         l.IngestionRate,
		"ingestion_burst_size":   float64(l.IngestionBurstSize),
		"metric_relabel_configs": float64(len(l.Relabeling.Rules)),
		"max_concurrent_queries": float64(l.MaxConcurrentQueries),
		"max_query_memory":       float64(l.MaxQueryMemory),
		"max_query_length":       l.MaxQueryLength.Seconds(),
		"max_rule_groups":        float64(l.MaxRuleGroups),
		"max_rules_per_group":    float64(l.MaxRulesPerGroup),
		"min_rule_interval":      l.MinRuleInterval.Seconds(),
		"max_alerts":             float64(l.MaxAlerts),
		"retention":              float64(len(l.Retention)),
	}
}

// Validate returns an error for an invalid limit. It does not parse retention rules.
func (l *Limits) Validate() error {
	for key, value := range l.Values() {
		if value < 0 || math.IsNaN(value) {
			return fmt.Errorf("%s must not be negative, got %g", key, value)
		}
	}
	if l.IngestionRate > 0 && l.IngestionBurstSize == 0 {
		return errors.New("ingestion_burst_size must be positive if ingestion_rate is set")
	}
	return nil
}

// LimitsFunc returns the current limits of a tenant. It is cheap, does not block and never returns nil.
type LimitsFunc func(tenant string) *Limits

// For calls f. A nil LimitsFunc imposes no limits.
func (f LimitsFunc) For(tenant string) *Limits {
	if f == nil {
		return &unlimited
	}
	return f(tenant)
}

var unlimited Limits

// FixedLimits returns a LimitsFunc that gives every tenant the limits l, for tests.
func FixedLimits(l Limits) LimitsFunc { return func(string) *Limits { return &l } }
