package main

import (
	"maps"
	"math"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
)

// memSeries is an in-memory float series. Times are Unix milliseconds.
type memSeries struct {
	Labels labels.Labels
	Times  []int64
	Values []float64
}

// memSource provides in-memory series to build.DownsampleFloats.
type memSource struct {
	series map[string][]sourceSeries
	ids    []encoding.ID
	labels []labels.Labels
	buf    downsample.Samples
}

type sourceSeries struct {
	*memSeries
	id encoding.ID
}

func newMemSource(set []memSeries) *memSource {
	c := &memSource{series: map[string][]sourceSeries{}}
	var hasher encoding.Hasher
	byID := map[encoding.ID]labels.Labels{}
	for i := range set {
		s := sourceSeries{&set[i], hasher.ID(set[i].Labels)}
		name := s.Labels.Get(model.MetricNameLabel)
		c.series[name] = append(c.series[name], s)
		byID[s.id] = s.Labels
	}
	c.ids = slices.SortedFunc(maps.Keys(byID), encoding.ID.Compare)
	for _, id := range c.ids {
		c.labels = append(c.labels, byID[id])
	}
	for _, list := range c.series {
		slices.SortFunc(list, func(a, b sourceSeries) int { return a.id.Compare(b.id) })
	}
	return c
}

func (c *memSource) LabelSets() ([]encoding.ID, []labels.Labels) { return c.ids, c.labels }

func (c *memSource) Metrics() []string { return slices.Sorted(maps.Keys(c.series)) }

// EachSeries passes the values of each series as scaled decimals, or as float bits if any value is not a decimal.
func (c *memSource) EachSeries(metric string, f func(id encoding.ID, row uint32, s *downsample.Samples) error) error {
	var probes []float64
	for _, s := range c.series[metric] {
		probes = append(probes, s.Values[len(s.Values)/2])
	}
	scale := encoding.DetectScale(probes)
	for _, s := range c.series[metric] {
		c.buf = downsample.Samples{Times: append(c.buf.Times[:0], s.Times...), Values: c.buf.Values[:0], Scale: scale}
		for _, v := range s.Values {
			d, ok := int64(0), false
			if c.buf.Scale != encoding.FloatScale {
				d, ok = encoding.ToDecimal(v, scale)
			}
			if c.buf.Scale != encoding.FloatScale && value.IsStaleNaN(v) {
				d, ok = downsample.StaleMarker, true
			}
			if !ok {
				downsample.ToFloats(c.buf.Values, c.buf.Scale)
				c.buf.Scale, d = encoding.FloatScale, int64(math.Float64bits(v))
			}
			c.buf.Values = append(c.buf.Values, d)
		}
		row, _ := slices.BinarySearchFunc(c.ids, s.id, encoding.ID.Compare)
		if err := f(s.id, uint32(row), &c.buf); err != nil {
			return err
		}
	}
	return nil
}
