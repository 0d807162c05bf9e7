package gputest

import (
	"fmt"
	"maps"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
)

// states lists the states of the GPUs, as in "n1 0,1: 0-30 busy ml/a; 31- blocked ml/a #1". GPUs of a node with the
// same history share a line.
func (o Outcome) states() (lines []string) {
	type place struct{ node, index string }
	entries := map[place][]string{}
	ids := o.failureIDs()
	for _, s := range o.Recorded.Matrix(rules.Named(ledger.GPUSeconds)...) {
		get := s.Metric.Get
		key := place{get("node"), get("gpu")}
		if entries[key] == nil {
			entries[key] = make([]string, o.last+2)
		}
		text := strings.TrimSpace(get("state") + " " + path.Join(get("team"), get("workload")))
		if i := slices.Index(ids, get("failure")); i >= 0 {
			text += fmt.Sprint(" #", i+1)
		}
		for _, p := range s.Floats {
			entry := &entries[key][MinuteOf(source.Seconds(p.T))]
			if p.F == 60 {
				*entry = strings.TrimPrefix(*entry+" + "+text, " + ")
			} else if p.F > 0 {
				*entry = strings.TrimPrefix(fmt.Sprintf("%s + %.2f %s", *entry, p.F/60, text), " + ")
			}
		}
	}

	indexes := map[[2]string][]string{} // By node and history.
	for key, byMinute := range entries {
		var periods []string
		from := 0
		for m := 0; m <= o.last; m++ {
			if byMinute[m] == byMinute[m+1] {
				continue
			}
			if byMinute[m] != "" {
				periods = append(periods, o.formatSpan(from, m)+" "+byMinute[m])
			}
			from = m + 1
		}
		var wrapped []string
		for some := range slices.Chunk(periods, 4) {
			wrapped = append(wrapped, strings.Join(some, "; "))
		}
		group := [2]string{key.node, strings.Join(wrapped, ";\n  ")}
		indexes[group] = append(indexes[group], key.index)
	}
	for group, list := range indexes {
		slices.Sort(list)
		lines = append(lines, fmt.Sprintf("%s %s: %s", group[0], strings.Join(list, ","), group[1]))
	}
	return slices.Sorted(slices.Values(lines))
}

func (o Outcome) formatSpan(from, to int) string {
	switch to {
	case o.last:
		return fmt.Sprint(from, "-")
	case from:
		return fmt.Sprint(from)
	}
	return fmt.Sprint(from, "-", to)
}

func (o Outcome) failureIDs() []string {
	return slices.Sorted(maps.Keys(o.By(Minute(o.last), "count_over_time("+failure.MetricRecords+"[1y])", "failure")))
}

// describe returns the node, the minutes and the reasons of the series of one failure or outage.
func (o Outcome) describe(selector string) (when, reasons string) {
	found := o.At(Minute(o.last), "max_over_time("+selector+"[1y])")
	distinct := map[string]bool{}
	end := 0
	for _, s := range found {
		reason := s.Metric.Get("reason")
		if s.Metric.Has("standing") {
			reason = "(" + reason + ")"
		}
		distinct[reason] = true
		end = max(end, MinuteOf(s.Floats[0].F))
	}
	since, err := strconv.ParseFloat(found[0].Metric.Get("since"), 64)
	require.NoError(o.T, err)
	when = strings.TrimSpace(found[0].Metric.Get("node") + " " + o.formatSpan(MinuteOf(since), end-1))
	return when, strings.Join(slices.Sorted(maps.Keys(distinct)), ", ")
}

// failures lists the records, as in "failure #1 n1 31-60, 30m down, 1 counted: xid 79".
func (o Outcome) failures() (lines []string) {
	downtime := o.By(Minute(o.last), "sum_over_time("+failure.MetricDowntime+"[1y]) / 60", "failure")
	parts := o.By(Minute(o.last), "sum_over_time("+failure.MetricFailedParts+"[1y])", "failure")
	for i, id := range o.failureIDs() {
		when, reasons := o.describe(fmt.Sprintf("%s{failure=%q}", failure.MetricRecords, id))
		lines = append(lines, fmt.Sprintf("failure #%d %s, %vm down, %v counted: %s",
			i+1, when, downtime[id], parts[id], reasons))
	}
	return lines
}

// Outages lists the outages, as in "outage n1 31-60 unexplained: cordoned".
func (o Outcome) Outages() (lines []string) {
	all := "group by (node, since, kind) (count_over_time(" + failure.MetricOutages + "[1y]))"
	for _, s := range o.At(Minute(o.last), all) {
		when, reasons := o.describe(failure.MetricOutages + s.Metric.String())
		lines = append(lines, fmt.Sprintf("outage %s %s: %s", when, s.Metric.Get("kind"), reasons))
	}
	return slices.Sorted(slices.Values(lines))
}
