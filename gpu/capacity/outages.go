package capacity

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/failure"
)

// byOutage has the labels that identify an outage.
var byOutage = []string{"since", "cluster", "node"}

// readOutages starts to read the periods in which nodes were out of service.
func (r *Request) readOutages(rd *tally.Reader, d *data) {
	by := strings.Fields("cluster node since step kind reason standing")
	rd.StartInstant(&d.outages, r.Peak(failure.MetricOutages, by), r.End)
	rd.StartInstant(&d.currentOutages, r.Selector(failure.MetricOutages), r.Now)
}

// outageTable lists the outages of a kind.
func (b builder) outageTable(kind, title, note string) *Table {
	by := strings.Fields("from to status cluster node reasons")
	hasHints := kind == failure.OutageUnexplained
	if hasHints {
		by = append(by, "hints")
	}
	hours := map[string]float64{}
	ends := b.outageEnds.Groups(byOutage...)
	current := b.currentOutages.Groups(byOutage...)
	for key, series := range b.outages.Groups(byOutage...) {
		// The latest kind counts, because a reason can become known late.
		latest := slices.MaxFunc(series, func(x, y tally.Amount) int { return cmp.Compare(x.Value, y.Value) })
		t, ok := b.timingOf(ends[key])
		if !ok || latest.Get("kind") != kind {
			continue
		}
		t.ongoing = t.ongoing || len(current[key]) > 0
		reasons := series.Where("kind", kind).Groups("standing")
		row := append(t.cells(), latest.Get("cluster"), latest.Get("node"), reasons[""].List("reason"))
		if hasHints {
			row = append(row, reasons["true"].List("reason"))
		}
		// The ledger books the interval that ends at each step.
		millis, _ := strconv.Atoi(latest.Get("step"))
		step := time.Duration(millis) * time.Millisecond
		booked := tally.Span{Start: t.Start.Add(-step), End: t.End.Add(-step)}
		hours[strings.Join(row, tally.KeySeparator)] = max(0, booked.Overlap(b.Span()).Hours())
	}
	downtime := measure{downtimeColumn(), func(row string) float64 { return hours[row] }}
	t := table(kind, title, by, slices.Collect(maps.Keys(hours)), []measure{downtime}, downtime)
	t.Note = note
	return t
}

func downtimeColumn() Column { return Column{ID: "downtime", Title: "Downtime", Unit: unitDuration} }

func (b builder) unexplained() *Table {
	return b.outageTable(failure.OutageUnexplained, "Out of service for an unknown reason",
		"No new fault or maintenance explains these. Hints are faults that the node had while it was in service, or from "+
			"the start. If one of these outages was a failure, say so with varve gpu verdict.")
}

func (b builder) maintenance() *Table {
	return b.outageTable(failure.OutageMaintenance, "Maintenance",
		"This includes nodes that were powered down on purpose.")
}
