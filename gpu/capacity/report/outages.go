package report

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/failure"
)

// byOutage has the labels that identify an outage.
var byOutage = []string{"since", "cluster", "node"}

var outageTables = []*Definition{
	defineOutages(failure.OutageUnexplained, "Out of service for an unknown reason",
		"No new fault or maintenance explains these. Hints are faults that the node had while it was in service, or from "+
			"the start. If one of these outages was a failure, say so with varve gpu verdict."),
	defineOutages(failure.OutageMaintenance, "Maintenance", "This includes nodes that were powered down on purpose."),
}

func defineOutages(kind, title, note string) *Definition {
	build := func(r *reader) *table.Table { return listOutages(r, kind, title, note) }
	return &Definition{ID: kind, params: ofList, build: build, notes: rangeNotes}
}

// outages has the series of the periods in which nodes were out of service, by their keys for byOutage: those of the
// range, the same with their final ends, and those of the present.
type outages struct{ inRange, ends, current map[string]tally.Amounts }

var outagesOf = shared(func(r *reader) outages {
	inRange := r.peak(failure.MetricOutages, strings.Fields("cluster node since step kind reason standing"))
	return outages{
		inRange: inRange.Groups(byOutage...),
		ends:    followToEnd(r, inRange, failure.MetricOutages, byOutage...).Groups(byOutage...),
		current: r.instant(r.book.Selector(failure.MetricOutages), r.book.Now).Groups(byOutage...),
	}
})

// listOutages lists the outages of a kind.
func listOutages(r *reader, kind, title, note string) *table.Table {
	by := strings.Fields("from to status cluster node reasons")
	hasHints := kind == failure.OutageUnexplained
	if hasHints {
		by = append(by, "hints")
	}
	hours := map[string]float64{}
	all := outagesOf(r)
	for key, series := range all.inRange {
		// The latest kind counts, because a reason can become known late.
		latest := slices.MaxFunc(series, func(x, y tally.Amount) int { return cmp.Compare(x.Value, y.Value) })
		t, ok := timingOf(r.book, all.ends[key])
		if !ok || latest.Get("kind") != kind {
			continue
		}
		t.ongoing = t.ongoing || len(all.current[key]) > 0
		reasons := series.Where("kind", kind).Groups("standing")
		row := append(t.cells(), latest.Get("cluster"), latest.Get("node"), reasons[""].List("reason"))
		if hasHints {
			row = append(row, reasons["true"].List("reason"))
		}
		// The ledger books the interval that ends at each step.
		millis, _ := strconv.Atoi(latest.Get("step"))
		step := time.Duration(millis) * time.Millisecond
		booked := tally.Span{Start: t.span.Start.Add(-step), End: t.span.End.Add(-step)}
		hours[strings.Join(row, tally.KeySeparator)] = max(0, booked.Overlap(r.book.Span()).Hours())
	}
	downtime := downtimeOf(func(row string) float64 { return hours[row] })
	t := newTable(title, by, keys(hours), []measure{downtime}, downtime)
	t.Note = note
	return t
}

func downtimeOf(hours func(key string) float64) measure {
	return newMeasure("downtime", "Downtime", unitDuration, hours)
}
