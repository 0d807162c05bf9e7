package gpu

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/rules"
)

// A signal is a field that belongs to a port, a coolant loop or a workload instead of a GPU. Rulers divide the GPUs
// into lanes (lane.go). The ruler that has the first lane reads all signals, and records each under its own name. This
// file has the queries: a read supplies one field from one metric, and returns a row for each series.

// The signals that have a meaning to the tracker.
const (
	fieldHostInfo      field = "host_info"
	fieldHostBoot      field = "host_boot_timestamp_seconds"
	fieldPortActive    field = "port_active"
	fieldPortLinkDowns field = "port_link_downs"
	fieldLoss          field = "workload_loss"

	fieldTokens          field = "workload_tokens_per_second"
	fieldPromptTokens    field = "workload_prompt_tokens_per_second"
	fieldRunningRequests field = "workload_running_requests"
	fieldWaitingRequests field = "workload_waiting_requests"
)

// levels are the signals of a port that matter only once they have fallen. The series that is named here then holds
// the level to which the port has yet to return.
var levels = map[field]string{fieldPortActive: metricPortDown, "port_rate_bytes_per_second": metricPortExpectedRate}

const (
	metricPortDown         = reservedPrefix + "port_down"
	metricPortExpectedRate = reservedPrefix + "port_expected_rate_bytes_per_second"
	metricLossNotFinite    = reservedPrefix + "workload_loss_not_finite"
	metricUnmatched        = modelPrefix + "model_unmatched_series"
)

// Ways to combine the series of one subject. The default is the maximum.
const (
	combineSum  = "sum"
	combineMean = "mean"
)

// checkSignal rejects the keys of an entry that do not apply to its field.
func (m metric) checkSignal(f field) error {
	switch {
	case fields[f]&ofWorkload == 0 && (m.Function == histogramMean || m.Function.isPercentile() || m.Combine != ""):
		return fmt.Errorf("field %s: only the fields of workloads have combine and the functions of histograms", f)
	case !slices.Contains([]string{"", "max", combineSum, combineMean}, m.Combine):
		return fmt.Errorf("field %s: unknown combine %q, want max, %s or %s", f, m.Combine, combineSum, combineMean)
	case m.Function == histogramMean && (m.Combine != "" || m.If != ""):
		return fmt.Errorf("field %s: %s allows neither combine nor if", f, histogramMean)
	}
	return nil
}

// signalSchema omits the labels of scrape jobs, so that a series that is scraped twice counts once.
func (s *source) signalSchema(cfg Config) *schema {
	l := &s.Labels
	names := slices.Concat(s.fieldSchema(cfg).names, l.Host, l.Device, l.Port, l.Rack, l.CDU, l.Loop, l.Engine)
	return newSchema(slices.DeleteFunc(names, func(name string) bool {
		namesTeam := slices.Contains(cfg.TeamLabels, name) && !slices.Contains(l.Namespace, name)
		return name == model.JobLabel || namesTeam
	}))
}

// signalReads returns the reads for one entry of a signal.
func (s *source) signalReads(schema *schema, name field, m metric, prefix, suffix string) []*read {
	traits := fields[name]
	if traits&isFault != 0 {
		m.If = cmp.Or(m.If, isPositive)
	}
	sc := scan{inputs: []rules.Selector{m.Selector.renamed(prefix, suffix)}, bits: m.Bits, condition: m.If}
	switch {
	case m.Function == histogramMean:
		// The histogram may be native or classic. Its sum and its count are read separately, so that the mean over
		// several series can be weighted by their counts.
		sc.inputs = append(sc.inputs, m.Selector.renamed(prefix, "_sum"), m.Selector.renamed(prefix, "_count"))
		sc.window = 5 * time.Minute
		if traits&isEvent != 0 { // Observations are rare, and their times matter.
			sc.window = 2 * time.Minute
		}
		sum := s.newRead(name, m, schema, sc)
		weight := s.newRead(name, m, schema, sc)
		sum.scan.function = histogramSum
		weight.scan.function = histogramCount
		weight.Factor = 1 // A count needs no unit conversion.
		weight.weighs = true
		return []*read{sum, weight}
	case m.Function.isPercentile():
		sc.inputs = append(sc.inputs, m.Selector.renamed(prefix, "_bucket"))
		sc.function = m.Function
		sc.window = 5 * time.Minute
	case m.Function != "":
		sc.function = m.Function
		// The function's window outlasts a stale series, whose result would then count for the node's next workload.
		sc.endsWithSeries = true
	case traits&isCounter != 0:
		sc.function = stepIncrease
	case traits&(ofPort|ofHost) != 0:
		sc.function = lastValue
	}
	return []*read{s.newRead(name, m, schema, sc)}
}

// readSignals returns the rows of all signals, with those of each read in the order of their labels.
func (s *scanner) readSignals(ctx context.Context, query rules.QueryFunc, steps rules.Steps) (rows []*row, err error) {
	var ofHosts []*read
	hadRows := s.hasSignals
	s.hasSignals = map[int]bool{}
	for i, reader := range s.readers {
		var reads []*read
		for _, read := range reader.signals {
			if read.traits&ofHost != 0 {
				ofHosts = append(ofHosts, read)
			} else {
				reads = append(reads, read)
			}
		}
		if len(reads) == 0 {
			continue
		}
		// A source that had no rows in the last run is probably absent, which one query can confirm for all its reads.
		if !hadRows[i] && isAbsent(ctx, query, steps, reads) {
			continue
		}
		before := len(rows)
		rows, err = s.appendSignals(ctx, query, steps, rows, reads)
		if err != nil {
			return nil, err
		}
		s.hasSignals[i] = len(rows) > before
	}

	// The descriptions of hosts serve only to locate other signals.
	if len(rows) == 0 {
		return nil, nil
	}
	return s.appendSignals(ctx, query, steps, rows, ofHosts)
}

// appendSignals runs some reads, and appends the rows of each in the order of their labels.
func (s *scanner) appendSignals(
	ctx context.Context, query rules.QueryFunc, steps rules.Steps, rows []*row, reads []*read,
) ([]*row, error) {
	for _, read := range reads {
		readSteps := steps
		if levels[read.field] != "" { // A level is compared with that of the step before.
			readSteps.Start -= steps.Interval
		}
		only, needed := changedTargets(ctx, query, readSteps, read)
		if !needed {
			continue
		}
		found, err := s.read(ctx, query, read, readSteps, only)
		if err != nil {
			return nil, err
		}
		first := len(rows)
		for i := range found {
			rows = append(rows, &found[i])
		}
		slices.SortFunc(rows[first:], func(a, b *row) int { return strings.Compare(a.key, b.key) })
	}
	return rows, nil
}

// changedTargets returns a matcher for the targets on which a port's counter has changed, or nil for all targets. If
// changed is false, the read can be skipped. Most counters never change, and finding that out is much cheaper than
// computing their increase. If the query fails, all targets are read.
func changedTargets(
	ctx context.Context, query rules.QueryFunc, steps rules.Steps, of *read,
) (_ *labels.Matcher, changed bool) {
	const maxTargets = 500 // It keeps the matcher within the limits of a query.
	// Skipping is safe only if the read's condition, "> 0", would drop the zero increase of the other targets anyway.
	if of.scan.function != stepIncrease || of.If != isPositive {
		return nil, true
	}
	// stepIncrease subtracts the last value at the previous step, which can be up to lookback older than that step.
	window := lookback.Milliseconds() + steps.Interval
	expr := fmt.Sprintf("group by (instance) (changes(%s[%dms]) > 0)", of.scan.inputs[0], window)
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

// isAbsent finds out with a single query whether none of the reads can have a result. It is false if the query fails.
func isAbsent(ctx context.Context, query rules.QueryFunc, steps rules.Steps, reads []*read) bool {
	var names []string
	for _, r := range reads {
		for _, input := range r.scan.inputs {
			names = append(names, input[0].Value) // The first matcher is that of the metric name.
		}
	}
	expr := fmt.Sprintf("count(last_over_time(%s[%s]))", rules.Named(names...), model.Duration(lookback))
	m, err := query(ctx, rules.Query{Expr: expr, Steps: steps})
	return err == nil && len(m) == 0
}
