package report

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/tenant"
)

// The GPU model decides what a failure is. The model writes a record of each failure, and puts the failure's ID on the
// time that was lost to it. This file only lists the records, and adds up that time.

const hasID = `failure!=""`

// lostStates are those in which time can be lost to a failure.
var lostStates = []string{ledger.Unhealthy, ledger.Unknown, ledger.Blocked, ledger.Unavailable}

var byHolder = append(slices.Clip(tally.ByWorkload), "failure")

// failureData holds the results of the queries about the failures in a range.
type failureData struct {
	records tally.Amounts  // One for each reason, with the Unix time of its end.
	losses  tally.Timeline // GPU-seconds by hour, with their prices.
	holders tally.Amounts  // The workloads that held the nodes of the failures that opened in the range.
}

var failureDataOf = shared(func(r *reader) failureData {
	book := r.book
	d := failureData{losses: tally.Timeline{}}
	var withoutID tally.Amounts
	r.run(func(rd *tally.Reader) {
		by := strings.Fields("failure cluster node model since cause reason source gpu")
		rd.StartInstant(&d.records, book.Peak(failure.MetricRecords, by), book.End)
		rd.StartInstant(&d.holders, book.Total(failure.MetricWorkloads, byHolder), book.End)
		rd.StartInstant(&withoutID, book.Total(failure.MetricFailedParts, nil, `failure=""`)+" or "+
			book.Total(ledger.TeamSeconds, nil, `failed_uuid!=""`), book.End)

		// Each state comes from the smallest metric that has the labels for it.
		readLosses := func(metric, by string, matchers ...string) {
			names := strings.Fields("failure cluster namespace model state team " + by)
			expr := book.SumOver(metric, time.Hour, names, matchers...)
			rd.StartTimeline(d.losses, expr, book.Span().EveryHour())
		}
		// The table of GPUs needs all unhealthy time, even without an ID.
		readLosses(ledger.GPUSeconds, "node gpu uuid workload", tally.InState(ledger.Unhealthy))
		readLosses(ledger.GPUSeconds, "node workload", tally.InState(ledger.Unknown), hasID)
		readLosses(ledger.WorkloadSeconds, "failed_node workload", tally.InState(ledger.Blocked), hasID)
		readLosses(ledger.TeamSeconds, "failed_node", tally.InState(ledger.Unavailable), hasID)
	})
	if len(withoutID) > 0 { // Such a failure would seem not to have happened.
		r.refuse("the ledger has failures in an unsupported format; choose a later range, or recompute this one. That "+
			"bills those whole days by today's rules, and needs their raw samples and a server with "+
			"--web.enable-admin-api. Run on one line: %s",
			cliutil.ModelBackfill(book.Tenant, book.Start.Format(time.RFC3339), book.End.Format(time.RFC3339)))
	}
	for hour, seconds := range d.losses {
		book.SetPrices(seconds, time.Unix(hour, 0))
	}
	return d
})

// minNotedExporterOnly is the share of a cluster's GPU time without a scheduler from which a report calls the cluster's
// failures unreliable.
const minNotedExporterOnly = 0.01

var unreliableOf = shared(func(r *reader) []string {
	clusters := chargesOf(r).Used.Groups("cluster")
	return describeUnreliable(r, func(cluster string) bool { return clusters[cluster] != nil })
})

// describeUnreliable returns a note for each visible cluster in which no scheduler has reported the state of the nodes.
func describeUnreliable(r *reader, isVisible func(cluster string) bool) (notes []string) {
	s := r.book.Scope
	// The shares belong to no team, but a team's failures are as unreliable as those of its cluster.
	s.Team = ""
	s.Restrict(tenant.Restriction{})
	rd := tally.NewReader(tenant.Unrestrict(r.ctx), r.query)
	var shares tally.Amounts
	by := []string{"cluster"}
	rd.StartInstant(&shares, s.Total(ledger.ExporterOnlySeconds, by)+" / "+s.Total(ledger.TeamSeconds, by), s.End)
	_, err := rd.Wait() // Ignore the warnings: the queries of the failures have had the same ones.
	r.check(err)
	for _, share := range shares {
		cluster := share.Get("cluster")
		if share.Value < minNotedExporterOnly || !isVisible(cluster) {
			continue
		}
		subject := "The list of failures"
		if cluster != "" {
			subject += fmt.Sprintf(" in cluster %q", cluster)
		}
		part := fmt.Sprintf("%.0f%%", 100*share.Value)
		if s.Restriction != "" { // The share is that of all GPUs in the cluster.
			part = "some"
		}
		notes = append(notes, fmt.Sprintf("%s is unreliable, because no scheduler reported the state of the nodes for "+
			"%s of the GPU time. It lacks the crashes that stopped no job on another node. "+
			"Send the metrics of Kubernetes or Slurm that varve gpu metrics lists.", subject, part))
	}
	slices.Sort(notes)
	return notes
}

// timing says when a failure or an outage began and ended. Both may be outside the range.
type timing struct {
	span    tally.Span
	ongoing bool // At present.
}

// cells returns the values of the columns from, to and status.
func (t timing) cells() []string {
	if t.ongoing {
		return []string{t.span.Start.Format(time.RFC3339), "", "ongoing"}
	}
	return []string{t.span.Start.Format(time.RFC3339), t.span.End.Format(time.RFC3339), ""}
}

// timingOf reads the series of one failure or outage. They have its start in the label "since", and its end as their
// peak value, both in Unix seconds. It returns false for series of another form, because an import can hold anything.
func timingOf(book *billing.Book, series tally.Amounts) (timing, bool) {
	since, err := strconv.ParseInt(series[0].Get("since"), 10, 64)
	s := tally.Span{Start: localTime(book, since), End: localTime(book, int64(series.Peak()))}
	return timing{span: s, ongoing: s.End.After(book.Now)}, err == nil && s.Length() > 0
}

func localTime(book *billing.Book, unix int64) time.Time {
	return time.Unix(unix, 0).In(book.Start.Location())
}

// listedFailure is a failure, with what was lost to it in the range.
type listedFailure struct {
	timing            timing
	id, cluster, node string
	records           tally.Amounts // Empty in a team's view.
	losses, holders   tally.Amounts
	incident          string // See setIncidents.
	// These are the seconds of downtime in the range, and from the failure's start to its end.
	downtime, wholeDowntime float64
}

// listFailures returns the failures in the order of their starts.
func listFailures(book *billing.Book, d failureData) (failures []listedFailure) {
	records := d.records.Groups("failure")
	losses := d.losses.All().Groups("failure")
	holders := d.holders.Groups("failure")
	ids := slices.Concat(keys(records), keys(losses), keys(holders))
	slices.Sort(ids) // An ID begins with the start.
	for _, id := range slices.Compact(ids) {
		f := listedFailure{id: id, records: records[id], losses: losses[id], holders: holders[id]}
		var ok bool
		if len(f.records) > 0 {
			f.timing, ok = timingOf(book, f.records)
		} else {
			f.timing, ok = timingOfLosses(book, f)
		}
		if !ok {
			continue
		}
		first := slices.Concat(f.records, f.losses, f.holders)[0]
		f.cluster = first.Get("cluster")
		f.node = cmp.Or(first.Get("failed_node"), first.Get("node"))
		failures = append(failures, f)
	}
	setIncidents(failures)
	return failures
}

// timingOfLosses serves a team, which sees no records. For a team, a failure ends with the last hour in which the team
// lost time. The result is false if nothing proves a failure: a silent node's time has an ID before the silence counts.
func timingOfLosses(book *billing.Book, f listedFailure) (timing, bool) {
	start, err := failure.StartOf(f.id)
	if err != nil {
		return timing{}, false
	}
	end := start.Unix()
	for _, hour := range f.losses {
		end = max(end, hour.Start+3600)
	}
	s := tally.Span{Start: localTime(book, start.Unix()), End: localTime(book, end)}
	isOnlySilence := len(f.losses.Where("state", ledger.Unknown).Where("team", "")) == len(f.losses)
	return timing{span: s}, len(f.holders) > 0 || !isOnlySilence
}

// workloads returns the amounts whose labels name the workloads that the failure has hit.
func (f listedFailure) workloads() tally.Amounts { return slices.Concat(f.losses, f.holders) }

// isOfWorkload reports whether an operator has declared the failure for a workload, so that no node has failed.
func (f listedFailure) isOfWorkload() bool {
	return f.node == "" && f.records.List("source") == failure.OperatorSource
}

// model returns the model of the node's own GPUs or, for a workload's failure, the model of the blocked GPUs.
func (f listedFailure) model() string {
	first, _, _ := strings.Cut(cmp.Or(f.records.List("model"), f.losses.List("model")), ", ")
	return first
}

// failuresOf returns the failures with their downtime, and with what is known of them from outside the range.
var failuresOf = shared(func(r *reader) []listedFailure {
	book, d := r.book, failureDataOf(r)
	d.records = followToEnd(r, d.records, failure.MetricRecords, "failure")
	failures := listFailures(book, d)
	if len(failures) == 0 {
		return nil
	}

	whole := spanOfFailures(book, failures)
	by := []string{"failure"}
	var open, inRange, total, holders tally.Amounts
	r.run(func(rd *tally.Reader) {
		rd.StartInstant(&open, fmt.Sprintf("group by (failure) (%s or %s)",
			book.Selector(failure.MetricRecords), book.Selector(ledger.TeamSeconds, hasID)), book.Now)
		rd.StartInstant(&inRange, book.Total(failure.MetricDowntime, by), book.End)
		rd.StartInstant(&total, book.SumOver(failure.MetricDowntime, whole.Length(), by), whole.End)
		rd.StartInstant(&holders, book.SumOver(failure.MetricWorkloads, book.End.Sub(whole.Start), byHolder), book.End)
	})
	openByID, holdersByID := open.Groups(by...), holders.Groups(by...)
	downtime, wholeDowntime := valuesBy(inRange, "failure"), valuesBy(total, "failure")
	for i := range failures {
		f := &failures[i]
		f.timing.ongoing = f.timing.ongoing || len(openByID[f.id]) > 0
		f.holders, f.downtime, f.wholeDowntime = holdersByID[f.id], downtime[f.id], wholeDowntime[f.id]
	}
	return failures
})

// spanOfFailures widens the range to the whole of some failures.
func spanOfFailures(book *billing.Book, failures []listedFailure) tally.Span {
	whole := book.Span()
	for _, f := range failures {
		// A failure's first step books the interval before it.
		s := f.timing.span
		whole = whole.Union(tally.Span{Start: s.Start.Add(-time.Second), End: s.End}.WholeHours())
	}
	return whole
}

// followToEnd returns the final ends of some failures or outages, given the peaks of their metric in the range. The
// labels in by identify each. Every pass reads twice as far as the last, so that the report on a month five years ago
// does not read five years.
func followToEnd(r *reader, ends tally.Amounts, metric string, by ...string) tally.Amounts {
	ends = slices.Clone(ends)
	next := r.book.Scope
	for length := 24 * time.Hour; next.End.Before(next.Now); length *= 2 {
		if isAnyOpen := ends.Peak() >= float64(next.End.Unix()); !isAnyOpen {
			break
		}
		next.Start = next.End
		next.End = next.Start.Add(min(length, tally.HourEnd(next.Now).Sub(next.Start)))
		later := r.instant(next.Peak(metric, by), next.End).Groups(by...)
		for i, x := range ends {
			if found := later[x.Key(by...)]; found != nil {
				ends[i].Value = found.Peak()
			}
		}
	}
	return ends
}
