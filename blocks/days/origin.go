package days

import (
	"context"
	"errors"
	"io"
	"math"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"
)

// origin is something that a day is written from. It names its series by numbers of its own.
type origin interface {
	// each calls f for all series, or label sets, with samples of [from, to), in Unix ms. f must not keep the labels. It
	// returns the key of the series.
	each(ctx context.Context, from, to int64, f func(ref uint64, ls labels.Labels) key) error
	// labels returns those of a series that each has named. They are valid until the next call.
	labels(ref uint64) (labels.Labels, error)
	// metrics returns the names of all metrics, after each. Series without one have an empty name.
	metrics(ctx context.Context) ([]string, error)
	// metric calls f for all series of a metric, whose numbers are valid until its next call, with the keys that keyOf
	// gives them.
	metric(ctx context.Context, name string, keyOf func(labels.Labels) key, f func(ref uint64, k key)) error
	// chunks returns the chunks of a series that metric has named, as far as they have samples between from and to. The
	// Ref of a chunk is its weight.
	chunks(ref uint64, from, to int64) ([]chunks.Meta, error)
	close() error
}

// blockOrigin is a block.
type blockOrigin struct {
	ix   tsdb.IndexReader
	data tsdb.ChunkReader

	nameless bool // it has series without the name of a metric
	builder  labels.ScratchBuilder
	metas    []chunks.Meta
}

func openBlock(b tsdb.BlockReader) (origin, error) {
	ix, err := b.Index()
	if err != nil {
		return nil, err
	}
	data, err := b.Chunks()
	if err != nil {
		return nil, errors.Join(err, ix.Close())
	}
	return &blockOrigin{ix: ix, data: data}, nil
}

func (b *blockOrigin) close() error { return errors.Join(b.ix.Close(), b.data.Close()) }

func (b *blockOrigin) each(ctx context.Context, from, to int64, f func(uint64, labels.Labels) key) error {
	name, value := index.AllPostingsKey()
	return b.series(ctx, name, value, func(ref uint64, ls labels.Labels) {
		b.nameless = b.nameless || !ls.Has(labels.MetricName)
		if slices.ContainsFunc(b.metas, func(m chunks.Meta) bool { return m.MinTime < to && m.MaxTime >= from }) {
			f(ref, ls)
		}
	})
}

func (b *blockOrigin) metric(
	ctx context.Context, name string, keyOf func(labels.Labels) key, f func(uint64, key),
) error {
	label, value := labels.MetricName, name
	if name == "" { // the index knows no series by what they lack
		label, value = index.AllPostingsKey()
	}
	return b.series(ctx, label, value, func(ref uint64, ls labels.Labels) {
		if name != "" || !ls.Has(labels.MetricName) {
			f(ref, keyOf(ls))
		}
	})
}

// series calls f for all series with a label. Their chunks are in b.metas.
func (b *blockOrigin) series(ctx context.Context, name, value string, f func(uint64, labels.Labels)) error {
	p, err := b.ix.Postings(ctx, name, value)
	if err != nil {
		return err
	}
	for p.Next() {
		ls, err := b.labels(uint64(p.At()))
		if err != nil {
			return err
		}
		f(uint64(p.At()), ls)
	}
	return errors.Join(p.Err(), ctx.Err())
}

func (b *blockOrigin) labels(ref uint64) (labels.Labels, error) {
	if err := b.ix.Series(storage.SeriesRef(ref), &b.builder, &b.metas); err != nil {
		return labels.EmptyLabels(), err
	}
	return b.builder.Labels(), nil
}

func (b *blockOrigin) metrics(ctx context.Context) (all []string, err error) {
	names, err := b.ix.LabelValues(ctx, labels.MetricName, nil)
	for _, name := range names {
		all = append(all, strings.Clone(name))
	}
	if b.nameless {
		all = append(all, "")
	}
	return all, err
}

func (b *blockOrigin) chunks(ref uint64, from, to int64) ([]chunks.Meta, error) {
	if err := b.ix.Series(storage.SeriesRef(ref), &b.builder, &b.metas); err != nil {
		return nil, err
	}
	read := make([]chunks.Meta, 0, len(b.metas))
	for _, m := range b.metas {
		if m.MinTime > to || m.MaxTime < from {
			continue
		}
		c, _, err := b.data.ChunkOrIterable(m)
		if err != nil {
			return nil, err
		}
		m.Chunk, m.Ref = c, 1
		read = append(read, m)
	}
	return read, nil
}

// dayOrigin is a day that is there as columns.
type dayOrigin struct {
	Day
	q *Querier

	keys     []key // by row of the table of label sets
	rows     *rows // while such a table is written
	builder  labels.ScratchBuilder
	built    int        // label sets by the builder, which keeps their text
	selected *selection // the series of the last metric
}

func (d *dayOrigin) close() error { return d.q.Close() }

func (d *dayOrigin) each(ctx context.Context, from, to int64, f func(uint64, labels.Labels) key) error {
	if d.From >= to || d.To <= from {
		return nil
	}
	t, err := d.Reader.table(ctx, d.Tenant, d.Manifest)
	if err != nil {
		return err
	}
	all, err := t.rows(ctx)
	if err != nil {
		return err
	}
	var used []bool // nil: all
	if len(d.Expired)+len(d.deletions) > 0 || d.InMonth() {
		if used, err = t.used(ctx, nil, math.MinInt64, latest); err != nil {
			return err
		}
	}
	d.rows, d.keys = &all, make([]key, len(t.IDs))
	for row := range d.keys {
		if used == nil || used[row] {
			ls, _ := d.labels(uint64(row))
			d.keys[row] = f(uint64(row), ls)
		}
	}
	return ctx.Err()
}

func (d *dayOrigin) labels(ref uint64) (labels.Labels, error) {
	if d.built%10_000 == 0 {
		d.builder = labels.NewScratchBuilder(32)
	}
	d.built++
	return d.rows.labels(&d.builder, "", uint32(ref)), nil
}

func (d *dayOrigin) metrics(context.Context) (all []string, err error) {
	for _, o := range d.Data {
		all = append(all, o.Metrics...)
	}
	return all, nil
}

func (d *dayOrigin) metric(
	ctx context.Context, name string, keyOf func(labels.Labels) key, f func(uint64, key),
) error {
	if d.keys == nil { // it is beside the day that is written
		err := d.each(ctx, d.From, d.To, func(_ uint64, ls labels.Labels) key { return keyOf(ls) })
		if err != nil {
			return err
		}
	}
	d.rows = nil // the table is written
	if err := d.q.Close(); err != nil {
		return err
	}
	var err error
	if d.selected, err = d.q.ofMetric(ctx, name); err != nil {
		return err
	}
	for i, s := range d.selected.all {
		f(uint64(i), d.keys[s.parts[0].Row])
	}
	return nil
}

func (d *dayOrigin) chunks(ref uint64, from, to int64) (all []chunks.Meta, err error) {
	for _, m := range d.selected.metas(d.selected.all[ref]) {
		if m.MinTime <= to && m.MaxTime >= from {
			all = append(all, m)
		}
	}
	return all, nil
}

// Folder are objects in a folder, by their last name: the files that Write has made, or that were fetched.
type Folder string

// At implements Objects.
func (f Folder) At(_ context.Context, name string, _ int64) io.ReaderAt {
	return fileAt(filepath.Join(string(f), path.Base(name)))
}

// Load implements Objects: all is near.
func (Folder) Load(context.Context, string, int64, int64, int64) error { return nil }

// Forget implements Objects: nothing is kept.
func (Folder) Forget(string, int64) {}

// fileAt is a file that is open while it is read.
type fileAt string

// ReadAt implements io.ReaderAt.
func (f fileAt) ReadAt(p []byte, off int64) (int, error) {
	file, err := os.Open(string(f))
	if err != nil {
		return 0, err
	}
	defer file.Close()
	return file.ReadAt(p, off)
}
