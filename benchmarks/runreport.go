package main

import (
	"fmt"
	"io"
	"slices"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// runReport holds the results of the run, site and today commands.
type runReport struct {
	load     *load
	protocol remotewrite.Protocol
	targets  []*target

	repetition int // the current one, from 0

	titles   []string // of the figures, in the order in which they were first recorded
	figures  map[figure]float64
	checkers map[string]*checker
	floods   table
	notes    []string
}

// figure identifies a measured value.
type figure struct {
	title      string
	store      *target
	repetition int
}

func newRunReport(l *load, protocol remotewrite.Protocol, targets []*target) *runReport {
	return &runReport{
		load: l, protocol: protocol, targets: targets, floods: newFloodTable(),
		figures: map[figure]float64{}, checkers: map[string]*checker{},
	}
}

func (r *runReport) add(t *target, title string, value float64) {
	if !slices.Contains(r.titles, title) {
		r.titles = append(r.titles, title)
	}
	r.figures[figure{title: title, store: t, repetition: r.repetition}] = value
}

// cell summarizes a store's values of a figure, and their ratios to the first store's. Each ratio is taken within a
// repetition, where the machine's speed differs least.
func (r *runReport) cell(title string, t *target) string {
	var values, ratios []float64
	for i := range r.repetition + 1 {
		value, ok := r.figures[figure{title: title, store: t, repetition: i}]
		if !ok {
			continue
		}
		values = append(values, value)
		if base := r.figures[figure{title: title, store: r.targets[0], repetition: i}]; base > 0 {
			ratios = append(ratios, value/base)
		}
	}
	if len(values) == 0 {
		return "none"
	}
	cell := formatSpread(values, formatNumber)
	if t == r.targets[0] || len(ratios) < len(values) { // The ratios of only some repetitions would mislead.
		return cell
	}
	return cell + " (×" + formatSpread(ratios, func(v float64) string { return fmt.Sprintf("%.2f", v) }) + ")"
}

// formatSpread formats the median of values and, if there are several, their range.
func formatSpread(values []float64, format func(float64) string) string {
	sorted := slices.Sorted(slices.Values(values))
	n := len(sorted)
	if n == 1 {
		return format(sorted[0])
	}
	median := (sorted[(n-1)/2] + sorted[n/2]) / 2 // Unlike quantile, this does not favor the lower of two runs.
	return fmt.Sprintf("%s [%s to %s]", format(median), format(sorted[0]), format(sorted[n-1]))
}

// check compares a response with those of the other stores.
func (r *runReport) check(t *target, q query, body []byte) error {
	key := q.Name
	if r.load.HA { // Only Varve deduplicates by the replica label, so compare only stores of the same kind.
		key += t.Kind
	}
	return r.compare(key, t, q, body)
}

// compare notes how a response differs from the first one with the same key.
func (r *runReport) compare(key string, t *target, q query, body []byte) error {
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
		l.gpus(), l.series(), l.HA, l.Interval, l.Duration, r.protocol)
	fmt.Fprintf(w, "Tenants: %d, unique labels: %t, native histograms: %t.\n", l.Tenants, l.UniqueLabels, l.Histograms)
	r.writeFigures(w)
}

// writeFigures writes the report without the description of the load.
func (r *runReport) writeFigures(w io.Writer) {
	if r.repetition > 0 {
		fmt.Fprintf(w, "Figures and ratios are the median [minimum to maximum] of %d repetitions.\n", r.repetition+1)
	}
	results := newTable(append([]string{"Figure"}, perStore(r.targets, "")...)...)
	for _, title := range r.titles {
		var cells []any
		for _, t := range r.targets {
			cells = append(cells, r.cell(title, t))
		}
		results.add(append([]any{title}, cells...)...)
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
