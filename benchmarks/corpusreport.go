package main

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"time"
)

// notableRatio is how far apart the CPU times of a query must be for the report to list it.
const notableRatio = 1.5

// corpusReport collects the results on one data set. Slices that have an element per store follow targets.
type corpusReport struct {
	targets  []*target
	loads    []loaded
	outcomes []outcome
}

// outcome is the result of running one query on all stores.
type outcome struct {
	query
	rangeName string
	runs      []queryRun
	notes     []string // failures, fallbacks and suspicious results
}

type queryRun struct {
	cost
	memory   int64 // growth of the peak RSS in bytes, which is meaningful only with --cold
	requests int   // to MinIO, which is also meaningful only with --cold
	failed   bool

	leastCPU, mostCPU time.Duration // of all repetitions
}

// ratio returns the CPU time of the ith store relative to the first.
func (o outcome) ratio(i int) float64 { return o.runs[i].cpu.Seconds() / o.runs[0].cpu.Seconds() }

func (o outcome) notable() bool {
	for i := range o.runs {
		if o.ratio(i) > notableRatio || o.ratio(i) < 1/notableRatio {
			return true
		}
	}
	return len(o.notes) > 0
}

func (r *corpusReport) write(w io.Writer, all, withMemory bool) {
	r.totals(withMemory).write(w)
	header := slices.Concat([]string{"Query", "Range"}, perStore(r.targets, ", CPU ms"))
	if withMemory {
		header = append(header, perStore(r.targets, ", MB")...)
	}
	details := newTable(append(header, "Notes")...)
	for _, o := range r.outcomes {
		if !all && !o.notable() {
			continue
		}
		var cpu []float64
		var rest []any
		for _, run := range o.runs {
			cpu = append(cpu, milliseconds(run.cpu))
			if withMemory {
				rest = append(rest, megabytes(run.memory))
			}
		}
		cells := withRatios(cpu)
		for i, run := range o.runs {
			if run.leastCPU < run.mostCPU {
				cells[i] = fmt.Sprintf("%s [%s to %s]",
					cells[i], formatNumber(milliseconds(run.leastCPU)), formatNumber(milliseconds(run.mostCPU)))
			}
		}
		rest = append(rest, strings.Join(o.notes, "; "))
		details.add(slices.Concat([]any{o.Name, o.rangeName}, cells, rest)...)
	}
	details.write(w)
}

// loadCosts returns what the whole days have cost each store, when it loaded them.
func (r *corpusReport) loadCosts() table {
	costs := newTable("Whole days", "Import or writes, CPU s", "Compaction, CPU s", "Raw, MB", "5m, MB", "1h, MB",
		"Total, MB")
	for i, l := range r.loads {
		t := r.targets[i]
		if t.Kind != varveKind {
			costs.add(t.name, l.WriteCPU.Seconds(), "", "", "", "", megabytes(l.Bytes))
			continue
		}
		size := func(width time.Duration) float64 { return megabytes(l.BytesByResolution[width]) }
		costs.add(t.name, l.WriteCPU.Seconds(), l.CompactCPU.Seconds(), size(rawResolution), size(5*time.Minute),
			size(time.Hour), megabytes(l.Bytes))
	}
	return costs
}

// waits returns the wall time and the bucket requests of each query.
func (r *corpusReport) waits() table {
	waits := newTable("Query", "Range", "Store", "Wall, ms", "Bucket requests")
	for _, o := range r.outcomes {
		for i, run := range o.runs {
			waits.add(o.Name, o.rangeName, r.targets[i].name, milliseconds(run.wall), run.requests)
		}
	}
	return waits
}

// totals returns one row for each set, range and store. A query that fails counts with the time that it took.
func (r *corpusReport) totals(withMemory bool) table {
	header := []string{
		"Set", "Range", "Store", "Queries", "Failed", "CPU, s", "Ratio", "Median ratio", "Worst ratio",
		"Busiest process, %", "Median wall, ms", "Slowest, ms",
	}
	if withMemory {
		header = append(header, "Most memory, MB")
	}
	totals := newTable(header...)
	// The outcomes of a range are adjacent and ordered by set.
	for rest := r.outcomes; len(rest) > 0; {
		n := 1
		for n < len(rest) && rest[n].set == rest[0].set && rest[n].rangeName == rest[0].rangeName {
			n++
		}
		for i, t := range r.targets {
			row := append([]any{rest[0].set, rest[0].rangeName, t.name}, summarize(rest[:n], i)...)
			totals.add(row[:len(header)]...) // This drops the last figure, the memory, unless it has a column.
		}
		rest = rest[n:]
	}
	return totals
}

// summarize returns the figures of the ith store for a row of totals.
func summarize(outcomes []outcome, i int) []any {
	var total, first cost
	var ratios []float64
	var walls []time.Duration
	var memory int64
	failed := 0
	for _, o := range outcomes {
		run := o.runs[i]
		total.add(run.cost)
		first.add(o.runs[0].cost)
		ratios = append(ratios, o.ratio(i))
		walls = append(walls, run.wall)
		memory = max(memory, run.memory)
		if run.failed {
			failed++
		}
	}
	cpu := total.cpu.Seconds()
	return []any{
		len(outcomes), failed, cpu, cpu / first.cpu.Seconds(), quantile(ratios, 0.5), slices.Max(ratios),
		100 * total.busiest.Seconds() / cpu, milliseconds(quantile(walls, 0.5)), milliseconds(slices.Max(walls)),
		megabytes(memory),
	}
}
