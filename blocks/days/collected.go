package days

import (
	"context"
	"errors"
	"io"
	"math"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"

	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
)

// Collected is a series in memory: Unix ms, and values.
type Collected struct {
	Labels labels.Labels
	Times  []int64
	Values []float64
}

// WriteCollected writes a level of a day of which there are no samples in any bucket, as benchmarks do for the years
// before their samples. All else is as in WriteLevel.
func WriteCollected(
	ctx context.Context, dir string, of Span, source ulid.ULID, all []Collected, l levels.Level,
) (*Manifest, error) {
	m := &Manifest{From: of.From, To: of.To, Window: l.Width, Sources: []ulid.ULID{source}, Limits: levels.DefaultTable()}
	return writeLevel(ctx, dir, collect(all), m)
}

// collected are the series of a day by metric, and its label sets by ID.
type collected struct {
	series map[string][]collectedSeries
	ids    []columns.ID
	labels []labels.Labels
	own    levels.Samples
}

type collectedSeries struct {
	*Collected
	id columns.ID
}

func collect(all []Collected) *collected {
	c := &collected{series: map[string][]collectedSeries{}}
	var hasher columns.Hasher
	sets := map[columns.ID]labels.Labels{}
	for i := range all {
		s := collectedSeries{&all[i], hasher.ID(all[i].Labels)}
		name := s.Labels.Get(labels.MetricName)
		c.series[name] = append(c.series[name], s)
		sets[s.id] = s.Labels
	}
	for id := range sets {
		c.ids = append(c.ids, id)
	}
	slices.SortFunc(c.ids, columns.ID.Compare)
	for _, id := range c.ids {
		c.labels = append(c.labels, sets[id])
	}
	for _, of := range c.series {
		slices.SortFunc(of, func(a, b collectedSeries) int { return a.id.Compare(b.id) })
	}
	return c
}

func (c *collected) table(_ context.Context, w *writer) error {
	names := map[string]bool{}
	for _, ls := range c.labels {
		ls.Range(func(l labels.Label) { names[l.Name] = true })
	}
	delete(names, labels.MetricName)
	for name := range names {
		w.m.Labels = append(w.m.Labels, name)
	}
	slices.Sort(w.m.Labels)
	w.m.Series = len(c.ids)
	f, err := w.create()
	if err != nil {
		return err
	}
	err = columns.WriteTable(f, c.ids, w.m.Labels, func(row int) (labels.Labels, error) { return c.labels[row], nil })
	if err == nil {
		w.m.Table, err = f.finish(w.name, func(io.ReaderAt, int64) error { return nil })
	}
	return errors.Join(err, f.Close())
}

func (c *collected) metrics() (all []string) {
	for name := range c.series {
		all = append(all, name)
	}
	slices.Sort(all)
	return all
}

func (c *collected) each(
	_ context.Context, metric string, f func(id columns.ID, row uint32, s *levels.Samples) error,
) (bool, error) {
	var some []float64
	for _, s := range c.series[metric] {
		some = append(some, s.Values[len(s.Values)/2])
	}
	scale := columns.ScaleOf(some)
	for _, s := range c.series[metric] {
		c.own = levels.Samples{Times: append(c.own.Times[:0], s.Times...), Values: c.own.Values[:0], Scale: scale}
		for _, v := range s.Values {
			d, ok := int64(0), false
			if c.own.Scale != columns.Floats {
				d, ok = columns.ToDecimal(v, scale)
			}
			if c.own.Scale != columns.Floats && value.IsStaleNaN(v) {
				d, ok = levels.Marker, true
			}
			if !ok {
				levels.ToFloats(c.own.Values, c.own.Scale)
				c.own.Scale, d = columns.Floats, int64(math.Float64bits(v))
			}
			c.own.Values = append(c.own.Values, d)
		}
		row, _ := slices.BinarySearchFunc(c.ids, s.id, columns.ID.Compare)
		if err := f(s.id, uint32(row), &c.own); err != nil {
			return false, err
		}
	}
	return true, nil
}

func (*collected) eachHistogram(context.Context, string, func(columns.ID, uint32, []levels.Point) error) error {
	return nil // there are floats only
}
