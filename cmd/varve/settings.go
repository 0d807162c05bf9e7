package main

import (
	"context"
	"fmt"
	"maps"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/tenant"
)

// maxReportedRetention stands for unlimited retention. Clients would take zero for Prometheus' default of 15 days.
const maxReportedRetention = 100 * 365 * 24 * time.Hour

// visibleFlags returns the response to /api/v1/status/flags. Every reader gets the Prometheus flags by which linters
// such as pint judge a query. Varve's own flags name paths, hosts and tenants, so only server admins get those.
func (s *server) visibleFlags(ctx context.Context) map[string]string {
	tenants := tenant.AllFromContext(ctx)
	if len(tenants) == 0 { // A server admin need not name one.
		tenants = []string{s.flags.Tenant.Default}
	}
	var longest time.Duration
	for _, name := range tenants {
		longest = max(longest, s.retention(name).Longest())
	}
	cfg := s.querier.Config()
	flags := map[string]string{
		"enable-feature":              promparser.FeatureFlags,
		"query.lookback-delta":        model.Duration(cfg.LookbackDelta).String(),
		"query.timeout":               model.Duration(cfg.Timeout).String(),
		"storage.tsdb.retention.time": model.Duration(min(longest, maxReportedRetention)).String(),
	}
	if auth.FromContext(ctx).IsServerAdmin() {
		maps.Copy(flags, s.flags.flagValues)
	}
	return flags
}

// visibleConfig returns the YAML of /api/v1/status/config: the configuration file for server admins, and a minimal
// Prometheus configuration for readers.
func (s *server) visibleConfig(ctx context.Context) string {
	if auth.FromContext(ctx).IsServerAdmin() {
		return s.flags.configYAML
	}
	return fmt.Sprintf("global:\n  evaluation_interval: %s\n", s.flags.Rules.EvaluationInterval)
}
