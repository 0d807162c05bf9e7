package main

import (
	"maps"
	"slices"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/tenant"
)

// defaultLimits returns the limits that the flags give every tenant.
func (f *serveCmd) defaultLimits() tenant.Limits {
	return tenant.Limits{
		MaxSeries:            f.Limits.MaxGlobalSeriesPerTenant,
		IngestionRate:        f.Limits.IngestionRate,
		IngestionBurstSize:   f.Limits.IngestionBurstSize,
		OTLPTranslation:      f.OTLPTranslation,
		MaxConcurrentQueries: f.Limits.MaxConcurrentQueries,
		MaxQueryMemory:       int64(f.Limits.MaxQueryMemory),
		MaxQueryLength:       f.Limits.MaxQueryLength,
		MaxRuleGroups:        f.Limits.MaxRuleGroups,
		MaxRulesPerGroup:     f.Limits.MaxRulesPerGroup,
		MinRuleInterval:      f.Limits.MinRuleInterval,
		MaxAlerts:            f.Limits.MaxAlerts,
		Retention:            f.Retention,
	}
}

// initLimits loads the limits, and keeps them up to date with --limits.file.
func (s *server) initLimits() error {
	f := s.flags
	s.currentLimits.Store(f.limits)
	s.registry.MustRegister(limitsCollector{s})
	return s.reloader.Watch("limits", f.LimitsFile, func(content []byte) error {
		l, err := cli.ParseLimits(content, f.defaultLimits(), f.aliases, &f.DedupFlags)
		if err != nil {
			return err
		}
		s.currentLimits.Store(l)
		return nil
	})
}

// limits is a tenant.LimitsFunc.
func (s *server) limits(name string) *tenant.Limits { return s.currentLimits.Load().For(name) }

func (s *server) retention(tenant string) retention.Rules {
	return s.currentLimits.Load().Retention(tenant)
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
