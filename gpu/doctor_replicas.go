package gpu

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// UnmergedPair describes senders that look like an HA pair, but are not deduplicated.
type UnmergedPair struct {
	Labels string // In which their series differ, as in "a and b".
	Flag   string // Would deduplicate them. It is quoted for a shell, if necessary.
	GPU    string // The ID of a GPU that both report.
}

// Problem returns the description for the doctor and the Status page.
func (p UnmergedPair) Problem() Problem {
	summary := fmt.Sprintf("Queries count GPUs such as %s twice, because they have series that differ only in %s. "+
		"Bills and built-in alerts count them once.", p.GPU, p.Labels)
	fix := fmt.Sprintf("If they come from an HA pair, start Varve with %s, or give that list to "+
		"--deduplication.tenant-replica-label. Otherwise, scrape each exporter only once.", p.Flag)
	return Problem{Summary: cliutil.Printable(summary), Fix: cliutil.Printable(fix)}
}

// UnmergedPairs returns the pairs that Diagnose would report, given the tenant's replica labels.
func (s *Spec) UnmergedPairs(
	ctx context.Context, query rules.QueryFunc, at time.Time, replicaLabels []string,
) ([]UnmergedPair, error) {
	d := newSenderDoctor(ctx, query, at, &s.cfg)
	pairs := d.findPairs(s.readers, replicaLabels)
	return pairs, d.err
}

// findPairs returns the HA pairs that are not deduplicated, whatever their label is called. Two series come from
// such a pair if they report the same GPU from the same target at the same time, and differ only in labels that mean
// nothing to the model and do not come from the exporter.
func (d *doctor) findPairs(readers []source.Reader, configured []string) (pairs []UnmergedPair) {
	for _, from := range readers {
		if from.Presence == nil {
			continue
		}
		byGPU := d.scrapesByGPU(from.Presence)
		for _, key := range slices.Sorted(maps.Keys(byGPU)) {
			example := byGPU[key][0].Metric
			differences := concurrentDifferences(byGPU[key])
			isKnown := func(names []string) bool {
				return slices.ContainsFunc(pairs, func(p UnmergedPair) bool { return p.Labels == strings.Join(names, " and ") })
			}
			if len(differences) == 0 || slices.ContainsFunc(differences, isKnown) {
				continue
			}
			up := d.instant("%s", upOf(example))
			if i := slices.IndexFunc(differences, func(names []string) bool { return !exporterSetsAny(names, up) }); i >= 0 {
				pairs = append(pairs, UnmergedPair{
					Labels: strings.Join(differences[i], " and "),
					Flag:   replicaFlag(slices.Concat(configured, differences[i])),
					GPU:    from.Presence.RowOf(example, d.cfg).ID,
				})
			}
		}
	}
	return pairs
}

// replicaFlag returns the flag that sets some replica labels. Senders choose the names, and operators paste the flag.
func replicaFlag(names []string) string {
	return cliutil.Command("--deduplication.replica-label=" + strings.Join(names, ","))
}

// scrapesByGPU returns the recent scrape times of some GPUs that have several series. It groups the series by all
// labels that the model reads, such as those of targets, pods and MIG instances.
func (d *doctor) scrapesByGPU(presence *source.Read) map[string]promql.Matrix {
	input, examples := d.repeatedGPUs(presence)
	if len(examples) == 0 {
		return nil
	}
	for _, name := range append([]string{model.InstanceLabel}, presence.Labels.ID...) {
		var values []string
		for _, example := range examples {
			values = append(values, example.Get(name))
		}
		matcher := labels.MustNewMatcher(labels.MatchRegexp, name, series.AnyOf(sortedSet(values)))
		input = append(slices.Clip(input), matcher)
	}
	byGPU := map[string]promql.Matrix{}
	for _, s := range d.sampleTimes(input, source.Lookback) {
		if row := presence.RowOf(s.Metric, d.cfg); row.ShowsGPU() {
			byGPU[row.String()] = append(byGPU[row.String()], s)
		}
	}
	return byGPU
}

// repeatedGPUs returns the first presence metric that shows any GPU, and examples from each cluster of the GPUs for
// which it has several series.
func (d *doctor) repeatedGPUs(presence *source.Read) (rules.Selector, []labels.Labels) {
	jobLabels := append([]string{model.JobLabel}, d.cfg.ClusterLabels...)
	showsNoGPU := func(s promql.Series) bool { return !presence.RowOf(s.Metric, d.cfg).ShowsGPU() }
	for _, input := range presence.Scan.Inputs {
		groups := d.largestGroups(input, source.Lookback, jobLabels, presence.Schema.Names)
		if groups = slices.DeleteFunc(groups, showsNoGPU); len(groups) > 0 {
			return input, examplesAmong(groups)
		}
	}
	return nil, nil
}

// exporterSetsAny reports whether one of some labels is known to come from a target's exporter. The labels that
// tell Prometheus servers apart tell the target's series of up apart as well.
func exporterSetsAny(names []string, up promql.Matrix) bool {
	isConstant := func(name string) bool {
		return !slices.ContainsFunc(up, func(s promql.Series) bool { return s.Metric.Get(name) != up[0].Metric.Get(name) })
	}
	return len(up) > 0 && slices.ContainsFunc(names, isConstant)
}

// upOf selects the metric up of the target from which a series was scraped.
func upOf(ls labels.Labels) rules.Selector {
	return slices.Concat(rules.Named("up"), equalTo(ls, model.JobLabel, model.InstanceLabel))
}
