package source

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// The signals that have a meaning to the model.
const (
	fieldHostInfo      Field = "host_info"
	FieldHostBoot      Field = "host_boot_timestamp_seconds"
	FieldPortActive    Field = "port_active"
	FieldPortLinkDowns Field = "port_link_downs"
	FieldLoss          Field = "workload_loss"

	FieldTokens          Field = "workload_tokens_per_second"
	FieldPromptTokens    Field = "workload_prompt_tokens_per_second"
	FieldRunningRequests Field = "workload_running_requests"
	FieldWaitingRequests Field = "workload_waiting_requests"

	// The counters of an inference engine.
	FieldGeneratedTotal Field = "workload_generated_tokens_total"
	FieldPromptTotal    Field = "workload_prompt_tokens_total"
	FieldRequestsTotal  Field = "workload_requests_total"

	FieldGlobalStep  Field = "workload_global_step"
	FieldSteps       Field = "workload_steps_total"
	FieldCheckpoints Field = "workload_checkpoints_total"
)

// Levels are the signals of a port that matter only once they have fallen. The series that is named here then holds
// the level to which the port has yet to return.
var Levels = map[Field]string{
	FieldPortActive:              ReservedPrefix + "port_down",
	"port_rate_bytes_per_second": ReservedPrefix + "port_expected_rate_bytes_per_second",
}

// Ways to combine the series of one subject. The default is the maximum.
const (
	combineSum  = "sum"
	CombineMean = "mean"
)

// checkSignal rejects the keys of an entry that do not apply to its field.
func (m metric) checkSignal(f Field) error {
	switch {
	case Traits[f]&OfWorkload == 0 && (m.Function.isOfHistogram() || m.Combine != ""):
		return fmt.Errorf("field %s: only the fields of workloads have combine and the functions of histograms", f)
	case !slices.Contains([]string{"", "max", combineSum, CombineMean}, m.Combine):
		return fmt.Errorf("field %s: unknown combine %q, want max, %s or %s", f, m.Combine, combineSum, CombineMean)
	case m.Function == HistogramMean && (m.Combine != "" || m.If != ""):
		return fmt.Errorf("field %s: %s allows neither combine nor if", f, HistogramMean)
	}
	return nil
}

// signalSchema omits the labels of scrape jobs, so that a series that is scraped twice counts once.
func (s *Source) signalSchema(cfg Config) *Schema {
	l := &s.Labels
	names := slices.Concat(s.labelNames(cfg), l.Host, l.Device, l.Port, l.Rack, l.CDU, l.Loop, l.Engine, l.ServedModel)
	return newSchema(slices.DeleteFunc(names, func(name string) bool {
		namesTeam := slices.Contains(cfg.TeamLabels, name) && !slices.Contains(l.Namespace, name)
		return name == model.JobLabel || namesTeam
	}))
}

// signalReads returns the reads for one entry of a signal.
func (s *Source) signalReads(schema *Schema, name Field, m metric, prefix, suffix string) []*Read {
	traits := Traits[name]
	if traits&IsFault != 0 {
		m.If = cmp.Or(m.If, isPositive)
	}
	sc := Scan{Inputs: []rules.Selector{m.Selector.renamed(prefix, suffix)}, bits: m.Bits, condition: m.If}
	switch {
	case m.Function == HistogramMean:
		// The histogram may be native or classic. Its sum and its count are read separately, so that the mean over
		// several series can be weighted by their counts.
		sc.Inputs = append(sc.Inputs, m.Selector.renamed(prefix, "_sum"), m.Selector.renamed(prefix, "_count"))
		sc.window = 5 * time.Minute
		if traits&isEvent != 0 { // Observations are rare, and their times matter.
			sc.window = 2 * time.Minute
		}
		sum := s.newRead(name, m, schema, sc)
		weight := s.newRead(name, m, schema, sc)
		sum.Scan.function = sumRate
		weight.Scan.function = countRate
		weight.Factor = 1 // A count needs no unit conversion.
		weight.Weighs = true
		return []*Read{sum, weight}
	case m.Function.isPercentile():
		sc.Inputs = append(sc.Inputs, m.Selector.renamed(prefix, "_bucket"))
		sc.function = m.Function
		sc.window = 5 * time.Minute
	case m.Function == histogramCount, m.Function == histogramSum:
		sc.Inputs = append(sc.Inputs, m.Selector.renamed(prefix, strings.TrimPrefix(string(m.Function), "histogram")))
		sc.function = m.Function
	case m.Function != "":
		sc.function = m.Function
		// The function's window outlasts a stale series, whose result would then count for the node's next workload.
		sc.endsWithSeries = true
	case traits&isCounter != 0:
		sc.function = stepIncrease
	case traits&(ofPort|OfHost) != 0:
		sc.function = lastValue
	}
	return []*Read{s.newRead(name, m, schema, sc)}
}

// ReadSignals returns the rows of all signals, with the rows of each read in the order of their labels.
func (s *Scanner) ReadSignals(ctx context.Context, query rules.QueryFunc, steps rules.Steps) (rows []*Row, err error) {
	var ofHosts []*Read
	hadRows := s.hasSignals
	s.hasSignals = map[int]bool{}
	for i, reader := range s.readers {
		var reads []*Read
		for _, read := range reader.signals {
			if read.Traits&OfHost != 0 {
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
func (s *Scanner) appendSignals(
	ctx context.Context, query rules.QueryFunc, steps rules.Steps, rows []*Row, reads []*Read,
) ([]*Row, error) {
	tables, err := s.readEach(ctx, reads, func(ctx context.Context, read *Read) ([]Row, error) {
		readSteps := steps
		if Levels[read.Field] != "" || read.Traits&(CountsProgress|CountsServing) != 0 {
			readSteps.Start -= steps.Interval // These are compared with the step before.
		}
		only, needed := changedTargets(ctx, query, readSteps, read)
		if !needed {
			return nil, nil
		}
		return s.read(ctx, query, read, readSteps, only)
	})
	if err != nil {
		return nil, err
	}
	for _, found := range tables {
		first := len(rows)
		for i := range found {
			rows = append(rows, &found[i])
		}
		slices.SortFunc(rows[first:], byLabels)
	}
	return rows, nil
}

// changedTargets returns a matcher for the targets on which a port's counter has changed, or nil for all targets. If
// changed is false, the read can be skipped. Most counters never change, and finding that out is much cheaper than
// computing their increase. If the query fails, all targets are read.
func changedTargets(
	ctx context.Context, query rules.QueryFunc, steps rules.Steps, of *Read,
) (_ *labels.Matcher, changed bool) {
	// Skipping is safe only if the read's condition, "> 0", would drop the zero increase of the other targets anyway.
	if of.Scan.function != stepIncrease || of.If != isPositive {
		return nil, true
	}
	// stepIncrease subtracts the last value at the previous step, which can be up to Lookback older than that step.
	window := Lookback.Milliseconds() + steps.Interval
	expr := fmt.Sprintf("group by (instance) (changes(%s[%dms]) > 0)", of.Scan.Inputs[0], window)
	m, err := query(ctx, rules.Query{Expr: expr, Steps: steps})
	if err != nil || len(m) > maxNamed {
		return nil, true
	}
	var targets []string
	for _, s := range m {
		targets = append(targets, s.Metric.Get(model.InstanceLabel))
	}
	only, _ := labels.NewMatcher(labels.MatchRegexp, model.InstanceLabel, series.AnyOf(targets))
	return only, len(m) > 0
}

// isAbsent finds out with a single query whether none of the reads can have a result. It is false if the query fails.
func isAbsent(ctx context.Context, query rules.QueryFunc, steps rules.Steps, reads []*Read) bool {
	var names []string
	for _, r := range reads {
		for _, input := range r.Scan.Inputs {
			names = append(names, input[0].Value) // The first matcher is that of the metric name.
		}
	}
	expr := fmt.Sprintf("count(last_over_time(%s[%s]))", rules.Named(names...), model.Duration(Lookback))
	m, err := query(ctx, rules.Query{Expr: expr, Steps: steps})
	return err == nil && len(m) == 0
}
