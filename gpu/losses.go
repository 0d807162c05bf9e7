package gpu

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// The metrics of Unstored.
const (
	metricLostInputs     = source.ModelPrefix + "model_lost_inputs"     // 1 for each Loss.
	metricRefusedResults = source.ModelPrefix + "model_refused_results" // Samples, by reason.
	metricUnmergedPairs  = source.ModelPrefix + "model_unmerged_pairs"  // 1 for each UnmergedPair.
)

// Loss describes inputs of the model that reach Varve, but are not stored.
type Loss struct {
	Source  string
	Reason  series.Reason
	Metrics []string // Sorted.
	Alerts  []string // The built-in alerts that need them, sorted.
	// ImpliesGPUs is set if Metrics has any of the metrics by which the source's GPUs are discovered, and HidesGPUs if it
	// has all of them.
	ImpliesGPUs, HidesGPUs bool
}

// Losses explains what the model lacks, given the names of the lost metrics by reason. It ignores those that no source
// reads under any alias.
func (s *Spec) Losses(byReason map[series.Reason][]string) (losses []Loss) {
	for _, reason := range slices.Sorted(maps.Keys(byReason)) {
		if reason == series.ReasonRateLimited { // The requests were not read.
			losses = append(losses, Loss{Source: "all", Reason: reason, Metrics: []string{"any metric"}})
			continue
		}
		lost := s.cfg.Aliases.Expand(byReason[reason]...)
		for _, reader := range s.readers {
			if l := lossOf(reader, reason, lost); len(l.Metrics) > 0 {
				losses = append(losses, l)
			}
		}
	}
	return losses
}

func lossOf(reader source.Reader, reason series.Reason, lost []string) Loss {
	l := Loss{Reason: reason}
	for _, r := range source.AllReads([]source.Reader{reader}) {
		// A rule that drops a whole scrape job also drops its up, which does the model no harm.
		if reason == series.ReasonRelabeled && isContext(r) {
			continue
		}
		var names []string
		for _, input := range r.Scan.Inputs {
			if name := input[0].Value; slices.Contains(lost, name) {
				names = append(names, name)
			}
		}
		if len(names) == 0 {
			continue
		}
		l.Source = r.Name
		l.Metrics = append(l.Metrics, names...)
		l.Alerts = append(l.Alerts, alertsThatNeed(r.Field)...)
		if r == reader.Presence {
			l.ImpliesGPUs = true
			l.HidesGPUs = !showsEveryGPU(r, lost)
		}
	}
	l.Metrics = sortedSet(l.Metrics)
	l.Alerts = sortedSet(l.Alerts)
	return l
}

// showsEveryGPU reports whether a presence read has a metric left that is not only for partitions.
func showsEveryGPU(presence *source.Read, lost []string) bool {
	needsPartition := func(m *labels.Matcher) bool {
		return slices.Contains(presence.Labels.Partition, m.Name) && !m.Matches("")
	}
	return slices.ContainsFunc(presence.Scan.Inputs, func(input rules.Selector) bool {
		return !slices.Contains(lost, input[0].Value) && !slices.ContainsFunc(input, needsPartition)
	})
}

// Examples names the first few metrics, as in "a, b, c and 2 more".
func (l Loss) Examples() string {
	const shown = 3
	if len(l.Metrics) <= shown {
		return strings.Join(l.Metrics, ", ")
	}
	return fmt.Sprintf("%s and %d more", strings.Join(l.Metrics[:shown], ", "), len(l.Metrics)-shown)
}

// Effect says in one sentence which alerts cannot fire.
func (l Loss) Effect() string {
	switch {
	case l.Reason == series.ReasonRetryLater || l.Reason == series.ReasonRateLimited:
		return "The sender's queue is held up, so any GPU alert can be late or fail to fire."
	case l.HidesGPUs:
		return "The GPUs concerned are missing or unknown, so none of their hardware alerts can fire."
	case len(l.Alerts) > 0:
		return "These alerts cannot fire on the lost series: " + strings.Join(l.Alerts, ", ") + "."
	}
	return "No alert needs these metrics, but pages and bills may be incomplete."
}

// problem returns the doctor's description.
func (l Loss) problem() Problem {
	fix := "The Status page has an example of the error. If a limit has been reached, look for a runaway label on " +
		"these metrics."
	switch l.Reason {
	case series.ReasonRelabeled:
		fix = "Make the tenant's metric_relabel_configs in --limits.file keep these metrics."
	case series.ReasonRateLimited:
		fix = "Send fewer samples, or raise the tenant's ingestion_rate in --limits.file."
	}
	summary := fmt.Sprintf("Samples of %s are not stored (%s). %s", l.Examples(), l.Reason, l.Effect())
	return Problem{Summary: summary, Fix: fix}
}

// Unstored holds the metrics that say what the store has refused, by name. A full store would refuse them too, so they
// exist only in memory, for the model's rules at one live step. So do findings that only an alert needs.
type Unstored map[string]promql.Matrix

// NewUnstored returns the metrics for the step t, given the lost inputs and the model's own refused results.
func NewUnstored(t int64, losses []Loss, refused *series.Rejections) Unstored {
	u := Unstored{metricLostInputs: nil, metricRefusedResults: nil, metricUnmergedPairs: nil}
	for _, l := range losses {
		u.add(t, metricLostInputs, 1,
			map[string]string{"source": l.Source, "reason": string(l.Reason), "metrics": l.Examples(), "effect": l.Effect()})
	}
	refused.Each(func(reason series.Reason, n int) {
		u.add(t, metricRefusedResults, n, map[string]string{"reason": string(reason)})
	})
	return u
}

// AddPairs adds the unmerged pairs of the step t.
func (u Unstored) AddPairs(t int64, pairs []UnmergedPair) {
	for _, p := range pairs {
		u.add(t, metricUnmergedPairs, 1, map[string]string{"differing": p.Labels, "flag": p.Flag})
	}
}

func (u Unstored) add(t int64, name string, v int, ls map[string]string) {
	ls[model.MetricNameLabel] = name
	points := []promql.FPoint{{T: t, F: float64(v)}}
	u[name] = append(u[name], promql.Series{Metric: rules.LabelsFromMap(ls), Floats: points})
}

// NamedIn reports whether some PromQL names any of the metrics.
func (u Unstored) NamedIn(expr string) bool {
	for name := range u {
		if strings.Contains(expr, name) {
			return true
		}
	}
	return false
}

// Suffices reports whether r is an alert that reads these metrics and no others.
func (u Unstored) Suffices(r *rules.Rule) bool {
	isStored := func(input rules.Selector) bool { return !u.NamedIn(input.String()) }
	return r.Alerting && u.NamedIn(r.Text()) && !slices.ContainsFunc(r.Inputs, isStored)
}
