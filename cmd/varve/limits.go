package main

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/tenant"
)

// defaultLimits returns the limits that the flags give every tenant, except for retention.
func (f *serveCmd) defaultLimits() tenant.Limits {
	return tenant.Limits{
		MaxSeries:            f.Limits.MaxGlobalSeriesPerTenant,
		IngestionRate:        f.Limits.IngestionRate,
		IngestionBurstSize:   f.Limits.IngestionBurstSize,
		MaxConcurrentQueries: f.Limits.MaxConcurrentQueries,
		MaxQueryMemory:       int64(f.Limits.MaxQueryMemory),
		MaxQueryLength:       f.Limits.MaxQueryLength,
		MaxRuleGroups:        f.Limits.MaxRuleGroups,
		MaxRulesPerGroup:     f.Limits.MaxRulesPerGroup,
		MinRuleInterval:      f.Limits.MinRuleInterval,
		MaxAlerts:            f.Limits.MaxAlerts,
	}
}

// tenantLimits is one version of the limits of all tenants, with their retention rules parsed.
type tenantLimits struct {
	*tenant.Overrides
	rules map[string]retention.Rules // By tenant. The defaults have the empty name.
}

func (l *tenantLimits) retention(tenant string) retention.Rules {
	if rules, ok := l.rules[tenant]; ok {
		return rules
	}
	return l.rules[""]
}

// readLimits returns the limits that result from the defaults, --retention and the current --limits.file.
func (f *retentionFlags) readLimits(defaults tenant.Limits, dedup *dedupFlags) (*tenantLimits, error) {
	aliases, err := f.parseAliases()
	if err != nil {
		return nil, err
	}
	defaults.Retention = f.Retention
	l, err := parseRetention(&tenant.Overrides{Defaults: defaults}, aliases, dedup)
	if err != nil || f.LimitsFile == "" {
		return l, err
	}
	content, err := os.ReadFile(f.LimitsFile)
	if err == nil {
		l, err = parseLimits(content, defaults, aliases, dedup)
	}
	if err != nil {
		return nil, fmt.Errorf("load limits file %s: %w", f.LimitsFile, err)
	}
	return l, nil
}

// retentionLimits is readLimits for commands that use only the retention rules.
func (f *retentionFlags) retentionLimits(dedup *dedupFlags) (*tenantLimits, error) {
	return f.readLimits(tenant.Limits{IngestionBurstSize: 1}, dedup) // The file may rely on the flag for the burst size.
}

func parseLimits(
	content []byte, defaults tenant.Limits, aliases []alias.Pair, dedup *dedupFlags,
) (*tenantLimits, error) {
	set, err := tenant.ParseLimits(content, defaults)
	if err != nil {
		return nil, err
	}
	return parseRetention(set, aliases, dedup)
}

// parseRetention parses the retention rules of each tenant, and validates them against its HA replica labels.
func parseRetention(set *tenant.Overrides, aliases []alias.Pair, dedup *dedupFlags) (*tenantLimits, error) {
	l, table := &tenantLimits{set, map[string]retention.Rules{}}, alias.NewTable(aliases)
	names := slices.AppendSeq(slices.AppendSeq([]string{""}, maps.Keys(set.Tenants)), maps.Keys(dedup.TenantReplicaLabels))
	slices.Sort(names)
	expanded := map[string]retention.Rules{} // Expanding aliases is slow, and many tenants have the same rules.
	for _, name := range names {
		t := set.For(name)
		rules, err := retention.Parse(t.Retention)
		if err == nil {
			err = rules.Validate(dedup.replicaLabels(name))
		}
		key := strings.Join(t.Retention, "\x00")
		if err == nil && expanded[key] == nil {
			expanded[key], err = rules.WithAliases(table)
		}
		if err != nil && name != "" {
			err = fmt.Errorf("tenant %s: %w", name, err)
		}
		switch {
		case err != nil && t.RetentionLine > 0:
			return nil, fmt.Errorf("line %d: retention: %w", t.RetentionLine, err)
		case err != nil:
			return nil, fmt.Errorf("--retention: %w", err)
		}
		l.rules[name] = expanded[key]
	}
	return l, nil
}

// initLimits loads the limits, and keeps them up to date with --limits.file.
func (s *server) initLimits() error {
	f := s.flags
	s.currentLimits.Store(f.limits)
	s.registry.MustRegister(limitsCollector{s})
	return s.reloader.watch("limits", f.LimitsFile, func(content []byte) error {
		defaults := f.defaultLimits()
		defaults.Retention = f.Retention
		l, err := parseLimits(content, defaults, f.aliases, &f.dedupFlags)
		if err == nil {
			s.currentLimits.Store(l)
		}
		return err
	})
}

// limits is a tenant.LimitsFunc.
func (s *server) limits(name string) *tenant.Limits { return s.currentLimits.Load().For(name) }

func (s *server) retention(tenant string) retention.Rules {
	return s.currentLimits.Load().retention(tenant)
}

var limitDesc = prometheus.NewDesc("varve_tenant_limit",
	"Effective limits of the tenants that are in the limits file or have recent writes, by key in that file. Sizes are "+
		"in bytes, durations in seconds and lists in rules. Limits that are disabled are omitted.",
	[]string{"tenant", "limit"}, nil)

// limitsCollector exports the limits in effect.
type limitsCollector struct{ s *server }

// Describe implements prometheus.Collector.
func (limitsCollector) Describe(ch chan<- *prometheus.Desc) { ch <- limitDesc }

// Collect implements prometheus.Collector.
func (c limitsCollector) Collect(ch chan<- prometheus.Metric) {
	current := c.s.currentLimits.Load()
	names := slices.Collect(maps.Keys(current.Tenants))
	if c.s.distributor != nil {
		names = append(names, c.s.distributor.Tenants()...)
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		for key, value := range current.For(name).Values() {
			if value > 0 {
				ch <- prometheus.MustNewConstMetric(limitDesc, prometheus.GaugeValue, value, name, key)
			}
		}
	}
}
