package days

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"

	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
)

// CopyLevel writes a level of a day anew, into dir, of manifests that have windows of that day: without what they hide.
// If there are several, the first one is made of the samples that are left, and the others add what has expired.
func CopyLevel(ctx context.Context, dir string, all ...Day) (*Manifest, error) {
	m := describeCopy(all)
	if len(all) > 1 {
		m.Lacks = nil
		for _, d := range all[1:] {
			m.Lacks = unite(m.Lacks, slices.Concat(d.Lacks, d.Expired))
		}
	}
	m.Version, m.Window = version, all[0].Window
	in := Input{Days: all, LargeFile: largeFile}
	for _, d := range all { // a series without a twin in one of them may be the other twin in the next one
		in.ReplicaLabels = union(in.ReplicaLabels, d.Unpaired)
	}
	in.ReplicaLabels = droppable(in.ReplicaLabels, all)
	return m, copyLevel(ctx, dir, m, in)
}

// droppable returns the replica labels that tell no series of these days apart. The setting may be wrong, and windows
// that became one could not be taken apart again.
func droppable(replicaLabels []string, all []Day) []string {
	return slices.DeleteFunc(replicaLabels, func(name string) bool {
		return slices.ContainsFunc(all, func(d Day) bool { return d.Apart([]string{name}) })
	})
}

// Files of a month are cut so that a large metric has its own, with one row group for up to some 15,000 GPUs.
const (
	largeFileOfMonth = 4 << 20
	groupRowsOfMonth = 12 << 20
)

// WriteMonth writes days of a level into one set of files in dir, without what they hide. The days lie in one month,
// are sorted by time, and have one reader. HA twins are one series in all of them, or in none.
func WriteMonth(ctx context.Context, dir string, all []Day) (*Manifest, error) {
	of := MonthOf(all[0].From)
	m := &Manifest{Version: version, From: of.From, To: of.To, Window: all[0].Window, Forms: all[0].forms()}
	in := Input{LargeFile: largeFileOfMonth}
	var read []*Manifest
	for _, d := range all {
		own := describeCopy([]Day{d})
		own.ReplicaLabels = union(d.ReplicaLabels, d.Unpaired) // on the next day the other twin may be the only one
		own.Forms = changedForms(m.Forms, own.Forms)
		m.Days, m.Revision = append(m.Days, own), max(m.Revision, d.Revision+1)
		in.ReplicaLabels, read = union(in.ReplicaLabels, d.Unpaired), append(read, d.Manifest)
	}
	in.ReplicaLabels = droppable(in.ReplicaLabels, all)
	for _, d := range joinAll(read) {
		in.Days = append(in.Days, Day{d, all[0].Reader, all[0].Tenant})
	}
	return m, copyLevel(ctx, dir, m, in)
}

// describeCopy returns what a manifest says that is made of levels of one day, apart from files.
func describeCopy(all []Day) *Manifest {
	first := all[0]
	m := &Manifest{
		From: first.From, To: first.To, Limits: first.Limits,
		Forms: map[string]Form{}, Impossible: map[string]int64{},
	}
	for _, d := range all { // one may know a deletion that is forgotten since: without that, the copy would not replace it
		m.Sources = append(m.Sources, d.Sources...)
	}
	m.inherit(all, true)
	for _, d := range all {
		for metric, form := range d.forms() {
			if known := m.Forms[metric]; known == Counted || known == Rounded {
				m.Forms[metric] = form
			}
		}
		maps.Copy(m.Impossible, d.Impossible)
		m.Unlimited = union(m.Unlimited, d.Unlimited)
	}
	return m
}

// union returns the texts of both lists, sorted.
func union(a, b []string) []string {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(a, b))))
}

// copyLevel writes the files of a manifest, and completes the manifest.
func copyLevel(ctx context.Context, dir string, m *Manifest, in Input) (err error) {
	in.From, in.To = m.From, m.To
	w := &levelCopier{writer: newWriter(dir, m, in)}
	defer func() { err = errors.Join(err, w.close()) }()
	metrics, err := w.begin(ctx)
	if err != nil {
		return err
	}
	for _, o := range w.origins {
		o.(*dayOrigin).rows = nil // the table is written
	}
	return w.writeAll(ctx, metrics, w.metric)
}

type levelCopier struct {
	*writer
	gathered []*gathered // of one series
}

// gathered are the rows that a series has in files of one kind.
type gathered struct {
	kind    columns.Kind
	numbers [][]int64 // by column
}

// rowsToCopy are those of a series in one file.
type rowsToCopy struct {
	*Stretch
	day    int // its number among the input
	cursor *Cursor
}

func (w *levelCopier) metric(ctx context.Context, metric string) error {
	var all []rowsToCopy
	for i, d := range w.in.Days {
		pieces := Wholes([]*Manifest{d.Manifest})
		sources, err := d.Reader.Sources(ctx, d.Tenant, named(metric), pieces, math.MinInt64, latest, true)
		if err != nil {
			return err
		}
		for _, from := range sources {
			cursor := from.Cursor(ctx)
			defer cursor.Close()
			for k := range from.Found {
				s := &from.Found[k]
				s.ID = w.origins[i].(*dayOrigin).keys[s.Row].id
				all = append(all, rowsToCopy{s, i, cursor})
			}
		}
	}
	slices.SortFunc(all, func(a, b rowsToCopy) int {
		return cmp.Or(a.ID.Compare(b.ID), cmp.Compare(a.day, b.day), cmp.Compare(a.Source, b.Source))
	})
	if len(w.m.Days) == 0 && len(w.in.Days) > 1 {
		var err error
		if all, err = w.versionsThatCount(ctx, metric, all); err != nil {
			return err
		}
	}
	part := parts{w: w.writer, metric: metric}
	for len(all) > 0 && ctx.Err() == nil {
		n := 1
		for n < len(all) && all[n].ID == all[0].ID {
			n++
		}
		if err := w.series(&part, all[:n]); err != nil {
			return err
		}
		all = all[n:]
	}
	return errors.Join(part.end(), ctx.Err())
}

// series copies the rows of a series.
func (w *levelCopier) series(part *parts, all []rowsToCopy) (err error) {
	id := all[0].ID
	other := func(of rowsToCopy) bool { return of.day != all[0].day }
	if len(w.m.Days) == 0 && slices.ContainsFunc(all, other) {
		err = w.joinVersions(part, all)
	} else {
		err = w.copyRows(part, all)
	}
	if err != nil {
		return fmt.Errorf("copy series %x: %w", id.Bytes(), err)
	}
	for _, g := range w.gathered {
		if err := part.rows(g.kind, id, w.rows[id], g.numbers...); err != nil {
			return err
		}
		if g.kind.Rows == columns.Windows {
			for _, n := range g.counts() {
				w.m.Samples += n
			}
		}
		for i := range g.numbers {
			g.numbers[i] = g.numbers[i][:0]
		}
	}
	return nil
}

// copyRows writes histograms, and gathers all other rows.
func (w *levelCopier) copyRows(part *parts, all []rowsToCopy) (err error) {
	for _, of := range all {
		var points []levels.Point
		if kind := of.cursor.of.Kind; kind.Scale == columns.Chunks {
			points, err = of.cursor.Histograms(*of.Stretch, nil)
		} else {
			err = w.gatheredOf(kind).read(of)
		}
		if err == nil && len(points) > 0 {
			err = part.points(of.ID, w.rows[of.ID], points)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (w *levelCopier) gatheredOf(kind columns.Kind) *gathered {
	at := slices.IndexFunc(w.gathered, func(g *gathered) bool { return g.kind == kind })
	if at < 0 {
		at, w.gathered = len(w.gathered), append(w.gathered, newGathered(kind))
	}
	return w.gathered[at]
}

func newGathered(kind columns.Kind) *gathered {
	return &gathered{kind, make([][]int64, len(kind.Columns()))}
}

// counts returns for how many samples each window, or each value of a day, stands.
func (g *gathered) counts() []int64 { return g.numbers[slices.Index(g.kind.Columns(), columns.Count)] }

// read appends rows, but those that are deleted.
func (g *gathered) read(of rowsToCopy) (err error) {
	c, begin := of.cursor, len(g.numbers[0])
	g.numbers[0], err = c.timesOf(*of.Stretch, math.MinInt64, latest, g.numbers[0])
	for i, column := range g.kind.Columns() {
		if i > 0 && err == nil {
			g.numbers[i], err = c.Read(column, g.numbers[i], c.first, c.n)
		}
	}
	if err == nil {
		c.of.dropErased(of.Row, begin, g.numbers)
	}
	return err
}
