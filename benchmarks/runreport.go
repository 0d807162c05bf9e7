package main

import (
	"fmt"
	"io"
	"slices"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// runReport holds the results of the run command.
type runReport struct {
	load     *load
	protocol remotewrite.Protocol
	targets  []*target

	titles   []string                       // of the figures, in the order in which they were first recorded
	figures  map[string]map[*target]float64 // by title
	checkers map[string]*checker
	floods   table
	notes    []string
}

func newRunReport(l *load, protocol remotewrite.Protocol, targets []*target) *runReport {
	return &runReport{
		load: l, protocol: protocol, targets: targets, floods: newFloodTable(),
		figures: map[string]map[*target]float64{}, checkers: map[string]*checker{},
	}
}

func (r *runReport) add(t *target, title string, value float64) {
	if r.figures[title] == nil {
		r.titles = append(r.titles, title)
		r.figures[title] = map[*target]float64{}
	}
	r.figures[title][t] = value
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
		l.gpus(), l.series(), l.HA, l.Interval, l.Duration, r.protocol)
	results := newTable(append([]string{"Figure"}, perStore(r.targets, "")...)...)
	for _, title := range r.titles {
		var values []float64
		for _, t := range r.targets {
			values = append(values, r.figures[title][t])
		}
		cells := withRatios(values)
		for i, t := range r.targets {
			if _, ok := r.figures[title][t]; !ok {
				cells[i] = "none"
			}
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
