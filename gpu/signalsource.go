package gpu

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/rules"
)

// A signal is a field that belongs to a port, a coolant loop or a workload instead of a GPU. The ruler that has the
// first shard reads all signals, and records each under its own name. This file has the queries.

// The signals that have a meaning to the tracker.
const (
	fieldHostInfo   field = "host_info"
	fieldHostBoot   field = "host_boot_timestamp_seconds"
	fieldPortActive field = "port_active"
	fieldLoss       field = "workload_loss"
)

// levels are the signals of a port that matter only once they have fallen. The series that is named here then holds
// the level to which the port has yet to return, which is also all that a restore needs.
var levels = map[field]string{fieldPortActive: metricPortDown, "port_rate_bytes_per_second": metricPortExpectedRate}

const (
	metricPortDown         = reservedPrefix + "port_down"
	metricPortExpectedRate = reservedPrefix + "port_expected_rate_bytes_per_second"
	metricLossNotFinite    = reservedPrefix + "workload_loss_not_finite"
	metricUnmatched        = modelPrefix + "model_unmatched_series"
)

// histogramMean is the mean of the recent observations of a histogram. Several series count by their observations.
const histogramMean function = "histogram_mean"

// Ways to combine the series of one subject. The default is the maximum.
const (
	combineSum  = "sum"
	combineMean = "mean"
)

// checkSignal rejects the keys of an entry that do not apply to its field.
func (m metric) checkSignal(f field) error {
	switch {
	case fields[f]&ofWorkload == 0 && (m.Function == histogramMean || m.Combine != ""):
		return fmt.Errorf("field %s: only the fields of workloads have combine and %s", f, histogramMean)
	case !slices.Contains([]string{"", "max", combineSum, combineMean}, m.Combine):
		return fmt.Errorf("field %s: unknown combine %q, want max, %s or %s", f, m.Combine, combineSum, combineMean)
	case m.Function == histogramMean && (m.Combine != "" || m.If != ""):
		return fmt.Errorf("field %s: %s allows neither combine nor if", f, histogramMean)
	}
	return nil
}

// signalReads returns the queries for one entry of a signal. They drop the labels that the model does not know, so a
// series that is scraped twice counts once.
func (s *source) signalReads(cfg Config, name field, m metric, prefix, suffix string) []*read {
	l, traits := &s.Labels, fields[name]
	input := m.Selector.renamed(prefix, suffix)
	grouping := slices.Concat(s.grouping(cfg, ofOwner), l.Host, l.Device, l.Port, l.Rack, l.CDU, l.Loop, l.Replica)
	grouping = slices.DeleteFunc(grouping, func(label string) bool {
		return label == model.JobLabel || slices.Contains(cfg.TeamLabels, label) && !slices.Contains(l.Namespace, label)
	})
	newRead := func(expr string, inputs ...rules.Selector) *read {
		return &read{
			source: s, metric: m, field: name, name: name.metricName(), inputs: inputs, expr: maxBy(grouping, expr),
		}
	}
	// Unlike a plain selector, this bridges a failed scrape.
	last := fmt.Sprintf("last_over_time(%s[%s]", input, model.Duration(lookback))
	expr := input.String()
	switch {
	case m.Function == histogramMean:
		window := "5m"
		if traits&isEvent != 0 {
			window = "2m"
		}
		sum, count := m.Selector.renamed(prefix, "_sum"), m.Selector.renamed(prefix, "_count")
		// "and" ends a rate with its series, or it would count for the next workload on the node.
		rate := "(rate(%[1]s[%[3]s]) and %[1]s or histogram_%[4]s(rate(%[2]s[%[3]s]) and %[2]s))"
		sumRate := fmt.Sprintf(rate, sum, input, window, "sum")
		weight := newRead(fmt.Sprintf(rate, count, input, window, "count")+" + 0 * "+sumRate, count) // NaN if the sum is.
		weight.Factor, weight.weighs = 1, true
		return []*read{newRead(sumRate, sum, input), weight}
	case m.Function != "":
		expr = fmt.Sprintf("(%s and %s)", fmt.Sprintf(functions[m.Function], input), input)
	case traits&isCounter != 0: // The increase in one step. At a reset it is negative, and is left out.
		expr = fmt.Sprintf("%s) - %[1]s offset %s)", last, model.Duration(cfg.Interval))
	case traits&(ofPort|ofHost) != 0:
		expr = last + ")"
	}
	if m.If == "" && traits&isFault != 0 {
		m.If = "> 0"
	}
	return []*read{newRead(expr+" "+string(m.If), input)}
}

// readSignals returns the rows of all signals. Those of levels begin a step earlier.
func (r *recorder) readSignals(ctx context.Context, query rules.QueryFunc, steps rules.Steps) (rows []*row, _ error) {
	var ofHosts []*read
	run := func(reads []*read) error {
		for _, read := range reads {
			steps := steps
			if levels[read.field] != "" {
				steps.Start -= steps.Interval
			}
			only, needed := r.changedTargets(ctx, query, steps, read)
			if !needed {
				continue
			}
			found, err := read.run(ctx, &r.cfg, query, steps, presence{only: only})
			if err != nil {
				return err
			}
			rows = append(rows, found...)
		}
		return nil
	}
	hadRows := r.hasSignals
	r.hasSignals = map[int]bool{}
	for i, reader := range r.readers {
		var reads []*read
		for _, read := range reader.signals {
			if fields[read.field]&ofHost != 0 {
				ofHosts = append(ofHosts, read)
			} else {
				reads = append(reads, read)
			}
		}
		if len(reads) == 0 || !hadRows[i] && isAbsent(ctx, query, steps, reads) {
			continue
		}
		before := len(rows)
		if err := run(reads); err != nil {
			return nil, err
		}
		r.hasSignals[i] = len(rows) > before
	}
	if len(rows) == 0 {
		return nil, nil
	}
	err := run(ofHosts)
	return rows, err
}

// changedTargets returns a matcher for the targets on which a port's counter has changed, or nil for all. Most never
// change, and finding that out is much cheaper than subtracting. It leaves errors to the read.
func (r *recorder) changedTargets(
	ctx context.Context, query rules.QueryFunc, steps rules.Steps, of *read,
) (_ *labels.Matcher, changed bool) {
	const maxTargets = 500 // It keeps the matcher within the limits of a query.
	if fields[of.field]&isCounter == 0 || of.Function != "" || of.If != "> 0" {
		return nil, true
	}
	expr := fmt.Sprintf("group by (instance) (changes(%s[%s]) > 0)", of.inputs[0], model.Duration(lookback+r.cfg.Interval))
	m, err := query(ctx, rules.Query{Expr: expr, Steps: steps})
	if err != nil || len(m) > maxTargets {
		return nil, true
	}
	var targets []string
	for _, s := range m {
		targets = append(targets, regexp.QuoteMeta(s.Metric.Get(model.InstanceLabel)))
	}
	only, _ := labels.NewMatcher(labels.MatchRegexp, model.InstanceLabel, strings.Join(targets, "|"))
	return only, len(m) > 0
}

// isAbsent finds out with a single query that none of the reads can have a result. It leaves errors to them.
func isAbsent(ctx context.Context, query rules.QueryFunc, steps rules.Steps, reads []*read) bool {
	var names []string
	for _, r := range reads {
		for _, input := range r.inputs {
			names = append(names, input[0].Value)
		}
	}
	expr := fmt.Sprintf("count(last_over_time(%s[%s]))", rules.Named(names...), model.Duration(lookback))
	m, err := query(ctx, rules.Query{Expr: expr, Steps: steps})
	return err == nil && len(m) == 0
}
