// Package tally reads sums of the GPU ledger for bills, runs and reports. A Scope writes the PromQL for a part of the
// ledger, a Reader runs the queries, and Amounts hold the results. The package knows neither price lists nor tables.
package tally

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/series"
)

// Scope is the part of a tenant's ledger that a request covers.
type Scope struct {
	// Start and End are whole hours in their location, which is the request's time zone.
	Start, End time.Time
	Now        time.Time
	// EvaluationGaps are the ranges in which the ledger has yet to be recomputed.
	EvaluationGaps []block.TimeRange
	Omissions      []Omission
	// AsOf is the time of the forecasts and of the GPUs' status: the end if the request names one, and otherwise Now.
	AsOf    time.Time
	Cluster string // Empty for all.
	Team    string // Empty for all.
	// Department is empty for all. The ledger has no departments, so only billing.Book.Parts applies it, by setting Teams.
	Department string
	Teams      string // Further matchers on the team.
	Tenant     string
	// Restriction is the selector to which the credential is restricted, if any.
	Restriction string
	// PerGPU selects the series of GPUs in place of their sums by team or workload; see Restrict.
	PerGPU bool

	matchers []*labels.Matcher // Those of the credential.
}

const (
	// MaxLength limits the range of a Scope.
	MaxLength = 10 * 366 * 24 * time.Hour
	// historyDays is how far before AsOf forecasts and CheckNames look.
	historyDays = 182
	// QueuedMetric has the GPUs that wait in a queue, in the state "queued".
	QueuedMetric = "varve:scheduler_gpus"
)

// Sets of the ledger's states.
var (
	// ChargedStates are those that teams pay for.
	ChargedStates   = []string{ledger.Busy, ledger.Idle, ledger.Stalled}
	AllocatedStates = append(slices.Clip(ChargedStates), ledger.Blocked)
	HealthyStates   = append(slices.Clip(AllocatedStates), ledger.Free)
	ObservedStates  = append(slices.Clip(HealthyStates), ledger.Unavailable, ledger.Unhealthy)
)

// ByWorkload has the labels that identify a workload in every table.
var ByWorkload = []string{"cluster", "namespace", "team", "workload"}

// Span returns the range.
func (s *Scope) Span() Span { return Span{s.Start, s.End} }

// SeesSubset reports whether the request sees only some of the fleet.
func (s *Scope) SeesSubset() bool { return s.Restriction != "" || s.Team != "" || s.Department != "" }

// HistoryEnd is the end of the last whole day.
func (s *Scope) HistoryEnd() time.Time { return PeriodStart(s.AsOf, "day") }

// HistoryStart is the start of the first day of the history.
func (s *Scope) HistoryStart() time.Time {
	// Aim for noon, so that daylight saving time cannot change the day.
	return PeriodStart(s.HistoryEnd().Add(-historyDays*24*time.Hour+12*time.Hour), "day")
}

// WithHistory returns the span of the range and the forecast's history.
func (s *Scope) WithHistory() Span {
	start := s.Start
	if history := s.HistoryStart(); history.Before(start) {
		start = history
	}
	return Span{Start: start, End: HourEnd(s.AsOf)}
}

// SumOver returns PromQL for the sum of a ledger metric over a duration.
func (s *Scope) SumOver(metric string, d time.Duration, by []string, matchers ...string) string {
	return fmt.Sprintf("sum%s(sum_over_time(%s[%s]))", Grouping(by), s.Selector(metric, matchers...), model.Duration(d))
}

// Total is SumOver for the report's range.
func (s *Scope) Total(metric string, by []string, matchers ...string) string {
	return s.SumOver(metric, s.End.Sub(s.Start), by, matchers...)
}

// QueuedSeconds returns PromQL for the GPU-seconds that each cluster's queue has waited for: the queued GPUs, summed
// over the steps of the model, times the mean length of a step, which is the value of ledger.RecordedSeconds.
// Averaging the queue instead would be wrong, because a step with an empty queue has no sample.
func (s *Scope) QueuedSeconds(d time.Duration) string {
	return fmt.Sprintf("%s * scalar(avg(avg_over_time(%s[%s])))",
		s.SumOver(QueuedMetric, d, []string{"cluster"}, `state="queued"`), ledger.RecordedSeconds, model.Duration(d))
}

// Peak returns PromQL for the largest sample in the report's range.
func (s *Scope) Peak(metric string, by []string, matchers ...string) string {
	return fmt.Sprintf("max%s(max_over_time(%s[%s]))",
		Grouping(by), s.Selector(metric, matchers...), model.Duration(s.Span().Length()))
}

// Selector returns PromQL for the series of a metric in the request's cluster and team.
func (s *Scope) Selector(metric string, matchers ...string) string {
	// ledger.RecordedSeconds has neither label, so a matcher would hide it.
	if s.Cluster != "" && metric != ledger.RecordedSeconds {
		matchers = append(slices.Clip(matchers), fmt.Sprintf("cluster=%q", s.Cluster))
	}
	if s.Team != "" && metric != ledger.RecordedSeconds {
		matchers = append(slices.Clip(matchers), fmt.Sprintf("team=%q", s.Team))
	}
	if s.Teams != "" && metric != ledger.RecordedSeconds {
		matchers = append(slices.Clip(matchers), s.Teams)
	}
	metric = s.Metric(metric)
	if len(matchers) == 0 {
		return metric
	}
	return metric + "{" + strings.Join(matchers, ", ") + "}"
}

// Metric returns the metric that the request reads in place of the given one.
func (s *Scope) Metric(name string) string {
	// The credential is restricted by a label that the recorded sums may lack, such as user; see Restrict.
	if s.PerGPU {
		return finestMetric.Replace(name)
	}
	return name
}

// finestMetric replaces the name of a sum by that of the metric with the most labels.
var finestMetric = strings.NewReplacer(
	"ledger_team_", "ledger_gpu_", "ledger_workload_", "ledger_gpu_", "usage_team_", "usage_workload_",
	"run_team_", "run_")

// Grouping returns the by clause of an aggregation, or "" for no labels.
func Grouping(by []string) string {
	if len(by) == 0 {
		return ""
	}
	return " by (" + strings.Join(by, ", ") + ") "
}

// InState returns a matcher for some of the ledger's states.
func InState(states ...string) string {
	if len(states) == 1 {
		return fmt.Sprintf("state=%q", states[0])
	}
	return fmt.Sprintf("state=~%q", strings.Join(states, "|"))
}

// NamesPerQuery limits the length of a matcher from IsOneOf.
const NamesPerQuery = 1000

// IsOneOf returns a matcher for some values of a label.
func IsOneOf(label string, values []string) string {
	return fmt.Sprintf("%s=~%q", label, series.AnyOf(values))
}

// FirstProvisional returns the first time from start to end that is in the report and in one of its evaluation gaps, or
// zero.
func (s *Scope) FirstProvisional(start, end time.Time) (first time.Time) {
	for _, gap := range s.EvaluationGaps {
		from := max(gap.From, start.UnixMilli(), s.Start.UnixMilli())
		to := min(gap.To, end.UnixMilli(), s.End.UnixMilli())
		isEarliest := first.IsZero() || from < first.UnixMilli()
		if from < to && isEarliest {
			first = time.UnixMilli(from).In(s.Start.Location())
		}
	}
	return first
}

// DescribeProvisional returns a note, unless from is zero.
func DescribeProvisional(from time.Time) []string {
	if from.IsZero() {
		return nil
	}
	return []string{fmt.Sprintf(
		"Hours from %s on are provisional: some have yet to be recomputed after an import, late samples, a verdict "+
			"or an outage.",
		from.Format(TimeFormat))}
}
