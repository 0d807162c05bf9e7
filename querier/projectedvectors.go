package querier

import (
	"context"
	"fmt"
	"sort"
	"sync"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/vector"
)

// projectionError is a failure to read the projection of a block.
type projectionError struct {
	error
	manifest string
}

func (e projectionError) Unwrap() error { return e.error }

// MaxRows implements exec.Projection.
func (p *projectedScan) MaxRows() (rows int) {
	for _, d := range p.periods {
		rows = max(rows, d.Block.LabelSets)
	}
	if !p.sel.read.IsInstant() {
		rows *= rowsPerWindowSeries
	}
	return rows
}

var vectorBuffers = sync.Pool{New: func() any { return new(vector.Vector) }}

// Open implements exec.Projection. steps lies within one of p.periods, because plan.Vectorize only intersects them.
func (p *projectedScan) Open(
	ctx context.Context, steps plan.Segment, reserve func(int),
) (_ vector.Operand, done func(), _ error) {
	index := sort.Search(len(p.periods), func(i int) bool { return p.periods[i].steps.To > steps.From })
	d := p.periods[index]
	fail := func(err error) error {
		p.noteUnreadable(ctx, err)
		return projectionError{error: fmt.Errorf("read projection: %w", err), manifest: d.Block.Name()}
	}
	blockCtx, cancel := p.sel.newBlockContext(ctx)
	context.AfterFunc(ctx, cancel)

	// If the metric is stored under several names, the table has the series of one name after those of the other. With
	// 100 series under the first name, row 0 of the second is row 100 of the table.
	var byName []vectorSource
	var table *vector.Table
	for _, name := range d.names {
		v, err := p.openName(blockCtx, d, name, steps)
		if err != nil {
			return vector.Operand{}, nil, fail(err)
		}
		reserve(v.SelectionSize())
		byName = append(byName, v)
		own := p.table(d, v, reserve, fail)
		if table == nil {
			table = own
		} else {
			table = vector.Concat(table, own)
		}
	}
	if !p.sel.read.Traits().KeepsName {
		table = table.WithoutName()
	}
	stats := querystats.FromContext(ctx)
	stats.Series.Add(int64(table.Len))

	out := vectorBuffers.Get().(*vector.Vector)
	done = func() {
		for _, v := range byName {
			v.Close()
		}
		vectorBuffers.Put(out)
	}
	at := func(step int) (_ vector.Vector, err error) {
		*out = out.Truncate(0)
		var firstRow uint32
		for _, v := range byName {
			start := len(out.Rows)
			if err := v.appendStep(step, out); err != nil {
				return *out, fail(err)
			}
			if firstRow > 0 {
				for k := start; k < len(out.Rows); k++ {
					out.Rows[k] += firstRow
				}
			}
			firstRow += uint32(v.Len())
		}
		stats.Samples.Add(int64(len(out.Rows)))
		return *out, nil
	}
	return vector.Operand{Table: respell(table, p.sel.read.Spellings), At: at}, done, nil
}

// vectorSource reads the series that are stored under one name, for the steps of a segment.
type vectorSource interface {
	// These methods are those of scan.Vectors.
	Len() int
	Column(name string) (values []string, index []uint32, err error)
	Identities() ([]uint32, error)
	SelectionSize() int
	Close()

	// appendStep appends the results at a step to out, in the unit of the scan's metric.
	appendStep(step int, out *vector.Vector) error
}

func (p *projectedScan) openName(
	ctx context.Context, d *projectedPeriod, name *projectedName, steps plan.Segment,
) (vectorSource, error) {
	if !p.sel.read.IsInstant() {
		return p.openWindows(ctx, d, name, steps)
	}
	v, err := p.sel.stores.bucket.Reader().Vectors(ctx, d.request(name))
	return &instantSource{Vectors: v, scan: p, period: d, name: name}, err
}

// instantSource is the vectorSource of an instant selector.
type instantSource struct {
	*scan.Vectors
	scan   *projectedScan
	period *projectedPeriod
	name   *projectedName
}

func (s *instantSource) appendStep(step int, out *vector.Vector) (err error) {
	start := len(out.Rows)
	out.Rows, out.Values, err = s.Append(s.scan.instant(s.period, step), out.Rows, out.Values)
	if err != nil {
		return err
	}
	s.name.convert(out.Values[start:])
	return nil
}

// table returns the labels of the series of v, under the scan's metric name. fail wraps the errors of reading them.
// The table loads its columns lazily and cannot return errors, so it panics with them, and the executor recovers.
func (p *projectedScan) table(
	d *projectedPeriod, v vectorSource, reserve func(int), fail func(error) error,
) *vector.Table {
	names := plan.Subtract(d.labels, p.sel.read.ReplicaLabels)
	// Tables with the same Scheme agree on their IDs, so metrics of the same blocks are joined without their labels.
	t := &vector.Table{Len: v.Len(), Names: names, Reserve: reserve}
	for _, read := range d.withNeighbors() {
		t.Scheme += read.Block.Name()
	}
	t.Load = func(name string) vector.Column {
		if name == model.MetricNameLabel {
			return vector.Constant(p.sel.read.Metric)
		}
		values, index, err := v.Column(name)
		if err != nil {
			panic(fail(err))
		}
		reserve(4*len(index) + int(encoding.LabelValues(values).MemorySize()))
		return vector.Column{Values: values, Index: index}
	}
	t.IDs = func() []uint32 {
		ids, err := v.Identities()
		if err != nil {
			panic(fail(err))
		}
		return ids
	}
	return t
}
