package gpu

import (
	"context"
	"fmt"
	"slices"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/rules"
)

// lateSampleStride is the number of steps between the checks for late samples. A GPU goes missing only after several.
const lateSampleStride = 5

// hasLateSamples reports whether a GPU was recorded as missing at a time for which samples have since arrived.
func hasLateSamples(
	ctx context.Context, cfg *Config, readers []reader, query rules.QueryFunc, steps rules.Steps,
) (bool, error) {
	steps.Interval *= lateSampleStride
	expr := fmt.Sprintf("max by (uuid) (%s{reason=%q})", metricFault, reasonMissing)
	m, err := query(ctx, rules.Query{Expr: expr, Steps: steps, Internal: true})
	if err != nil || len(m) == 0 {
		return false, err
	}
	type key struct {
		id   string
		step int64
	}
	lastSeen := map[key]float64{}
	for _, s := range m {
		for _, p := range s.Floats {
			lastSeen[key{s.Metric.Get("uuid"), p.T}] = p.F
		}
	}
	rows, err := readSources(ctx, cfg, query, readers, noFields, steps, false)
	return slices.ContainsFunc(rows, func(r *row) bool {
		return slices.ContainsFunc(r.Floats, func(p promql.FPoint) bool {
			seen, missing := lastSeen[key{r.id, p.T}]
			return missing && p.F > seen
		})
	}), err
}

// ledgerIsIncomplete reports whether some entries were rejected, as those of new workloads are at a series limit. The
// series of racks rarely change, so their total shows what is missing.
func ledgerIsIncomplete(ctx context.Context, query rules.QueryFunc, steps rules.Steps) (bool, error) {
	expr := fmt.Sprintf("sum(sum_over_time(%s[%dms])) - sum(sum_over_time(%s[%[2]dms])) > 1",
		LedgerRackSeconds, steps.End-steps.Start+steps.Interval, LedgerGPUSeconds)
	m, err := query(ctx, rules.Query{Expr: expr, Steps: rules.At(steps.End), Internal: true})
	return len(m) > 0, err
}
