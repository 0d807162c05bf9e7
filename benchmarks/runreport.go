package main

import (
	"fmt"
	"io"
	"slices"
	"strings"
)

// The figures that are plotted against the size of the fleet.
const (
	cpuPerSample    = "CPU per sample, µs"
	memoryPerSeries = "Peak RSS per active series, B"
	cpuOfQueries    = "All queries, CPU ms"
)

// runReport holds the results of the run command for one size.
type runReport struct {
	load    *load
	targets []*target

	titles   []string                         // of the figures, in the order in which they were first recorded
	figures  map[string]map[*target][]float64 // by title, one value per repetition
	checkers map[string]*checker
	floods   table
	notes    []string
}

func newRunReport(l *load, targets []*target) *runReport {
	return &runReport{
		load: l, targets: targets, floods: newFloodTable(),
		figures: map[string]map[*target][]float64{}, checkers: map[string]*checker{},
	}
}

func (r *runReport) add(t *target, title string, value float64) {
	if r.figures[title] == nil {
		r.titles = append(r.titles, title)
		r.figures[title] = map[*target][]float64{}
	}
	r.figures[title][t] = append(r.figures[title][t], value)
}

// check compares a response with those of the other stores.
func (r *runReport) check(t *target, q query, body []byte) error {
	key := q.Name
	if r.load.HA { // Only Varve deduplicates by the replica label.
		key += t.Kind
	}
	if r.checkers[key] == nil {
		r.checkers[key] = &checker{}
	}
	notes, err := r.checkers[key].check(t, body)
	for _, note := range notes {
		r.notes = append(r.notes, q.Name+": "+note)
	}
	return err
}

func (r *runReport) write(w io.Writer) {
	l := r.load
	fmt.Fprintf(w, "\n%d GPUs, %d active series (HA pair: %t), scraped every %s for %s, remote write %d.0.\n",
		l.gpus(), l.series(), l.HA, l.Interval, l.Duration, l.Protocol)
	results := newTable(slices.Concat([]string{"Figure"}, perStore(r.targets, ""), []string{"Largest spread, %"})...)
	for _, title := range r.titles {
		var medians []float64
		spread := 0.0 // between the runs of one store, relative to their median
		for _, t := range r.targets {
			values := r.figures[title][t]
			median := quantile(values, 0.5)
			medians = append(medians, median)
			if median > 0 {
				spread = max(spread, (slices.Max(values)-slices.Min(values))/median)
			}
		}
		cells := withRatios(medians)
		for i, t := range r.targets {
			if r.figures[title][t] == nil {
				cells[i] = "none"
			}
		}
		results.add(slices.Concat([]any{title}, cells, []any{int(100 * spread)})...)
	}
	results.write(w)
	r.floods.write(w)
	notes := newTable("Notes")
	slices.Sort(r.notes)
	for _, note := range slices.Compact(r.notes) {
		notes.add(note)
	}
	notes.write(w)
}

// writePlots plots the main figures of several reports as Mermaid charts. Those have no legend, so the title is one.
func writePlots(w io.Writer, reports []*runReport) {
	colors := []string{"blue", "orange", "green", "red", "purple", "gray"}
	if len(reports) < 2 || len(reports[0].targets) > len(colors) {
		return
	}
	list := func(f func(*runReport) float64) string {
		var values []string
		for _, r := range reports {
			values = append(values, formatNumber(f(r)))
		}
		return "[" + strings.Join(values, ", ") + "]"
	}
	for _, title := range []string{cpuPerSample, memoryPerSeries, cpuOfQueries} {
		var legend, lines []string
		var top float64
		for i, t := range reports[0].targets {
			legend = append(legend, t.name+": "+colors[i])
			lines = append(lines, "  line "+list(func(r *runReport) float64 {
				median := quantile(r.figures[title][t], 0.5)
				top = max(top, median)
				return median
			}))
		}
		fmt.Fprintf(w, "\n```mermaid\n%%%%{init: {\"themeVariables\": {\"xyChart\": {\"plotColorPalette\": %q}}}}%%%%\n",
			strings.Join(colors, ","))
		fmt.Fprintf(w, "xychart-beta\n  title %q\n  x-axis GPUs %s\n  y-axis %q 0 --> %s\n%s\n```\n",
			strings.Join(legend, ", "), list(func(r *runReport) float64 { return float64(r.load.gpus()) }),
			title, formatNumber(1.1*top), strings.Join(lines, "\n"))
	}
}
