package gpu

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
)

// checkReplicas reports the HA pairs that are not deduplicated, whatever their label is called. Two series come from
// such a pair if they report the same GPU from the same target at the same time, and differ only in labels that mean
// nothing to the model and do not come from the exporter.
func (d *doctor) checkReplicas(readers []source.Reader, configured []string) {
	checked := map[string]bool{}
	for _, from := range readers {
		if from.Presence == nil {
			continue
		}
		byGPU := d.scrapesByGPU(from.Presence)
		for _, key := range slices.Sorted(maps.Keys(byGPU)) {
			example := byGPU[key][0]
			names := leastDifference(example, byGPU[key][1:])
			list := strings.Join(names, " and ")
			if len(names) == 0 || checked[list] {
				continue
			}
			checked[list] = true
			if d.exporterSetsAny(names, example.Metric) {
				continue
			}
			fix := fmt.Sprintf("If they come from an HA pair, start Varve with --deduplication.replica-label=%s, or give "+
				"that list to --deduplication.tenant-replica-label. Otherwise, scrape each exporter only once.",
				strings.Join(slices.Concat(configured, names), ","))
			d.report(fix, "Queries count GPUs such as %s twice, because they have series that differ only in %s.",
				from.Presence.RowOf(example.Metric, d.cfg).ID, list)
		}
	}
}

// scrapesByGPU returns the recent scrape times of the first presence metric that shows any GPU. It groups the series by
// their target, and by all labels that the model reads, such as those of pods and MIG instances.
func (d *doctor) scrapesByGPU(presence *source.Read) map[string]promql.Matrix {
	steps := rules.Steps{
		Start: d.Time.Add(-source.Lookback).UnixMilli(), End: d.Time.UnixMilli(), Interval: time.Minute.Milliseconds(),
	}
	byGPU := map[string]promql.Matrix{}
	for _, input := range presence.Scan.Inputs {
		if d.err != nil || len(byGPU) > 0 {
			break
		}
		scrapes, err := d.run(rules.Query{Expr: fmt.Sprintf("timestamp(%s)", input), Steps: steps})
		if err != nil {
			d.err = fmt.Errorf("query the scrape times of %s: %w", input, err)
			break
		}
		for _, s := range scrapes {
			if row := presence.RowOf(s.Metric, d.cfg); row.ShowsGPU() {
				key := row.String() + upOf(s.Metric).String()
				byGPU[key] = append(byGPU[key], s)
			}
		}
	}
	return byGPU
}

// leastDifference returns the fewest labels in which s differs from another series that was scraped at the same time.
// The values of the series are scrape times. If one series ends before the other begins, a label has merely changed.
func leastDifference(s promql.Series, others promql.Matrix) (least []string) {
	endsBefore := func(a, b promql.Series) bool { return a.Floats[len(a.Floats)-1].F < b.Floats[0].F }
	for _, other := range others {
		if endsBefore(s, other) || endsBefore(other, s) {
			continue
		}
		differing := map[string]bool{}
		compare := func(l labels.Label) {
			if s.Metric.Get(l.Name) != other.Metric.Get(l.Name) {
				differing[l.Name] = true
			}
		}
		s.Metric.Range(compare)
		other.Metric.Range(compare)
		if least == nil || len(differing) < len(least) {
			least = slices.Sorted(maps.Keys(differing))
		}
	}
	return least
}

// exporterSetsAny reports whether one of some labels is known to come from the exporter of a series. The labels that
// Prometheus adds are on the target's up as well.
func (d *doctor) exporterSetsAny(names []string, ls labels.Labels) bool {
	up := d.instant("%s", upOf(ls))
	isAbsent := func(name string) bool {
		return !slices.ContainsFunc(up, func(s promql.Series) bool { return s.Metric.Has(name) })
	}
	return len(up) > 0 && slices.ContainsFunc(names, isAbsent)
}

// upOf selects the metric up of the target from which a series was scraped.
func upOf(ls labels.Labels) rules.Selector {
	return append(rules.Named("up"),
		labels.MustNewMatcher(labels.MatchEqual, model.JobLabel, ls.Get(model.JobLabel)),
		labels.MustNewMatcher(labels.MatchEqual, model.InstanceLabel, ls.Get(model.InstanceLabel)))
}
