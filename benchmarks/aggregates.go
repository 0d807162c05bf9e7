package main

import (
	"context"
	"errors"
	"maps"
	"math"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/tenant"
)

// writeDownsampled uploads a day whose raw samples have expired: a block at 1h resolution, and an empty raw block.
// It uses the production writer without ever storing the raw samples, so the blocks have the format of this commit.
func writeDownsampled(ctx context.Context, bkt *bucket.Client, tr block.TimeRange, shards ...build.FloatSource) error {
	return withTempDir(func(dir string) error {
		source := ulid.MustNew(uint64(tr.From), nil)
		m, err := build.DownsampleFloats(ctx, dir, tr, source, downsample.Coarsest(), shards...)
		if err != nil {
			return err
		}
		expired, err := build.Write(ctx, build.Output{Dir: dir}, build.Input{From: tr.From, To: tr.To, Sources: m.Sources})
		if err != nil {
			return err
		}
		// A filter without a selector marks all series as expired.
		return errors.Join(catalog.Upload(ctx, bkt, tenant.Default, dir, m),
			catalog.Upload(ctx, bkt, tenant.Default, dir, expired.Without(block.Filter{{Hidden: true}})))
	})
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
	src := &memSource{series: map[string][]sourceSeries{}}
	var hasher encoding.Hasher
	byID := map[encoding.ID]labels.Labels{}
	for i := range set {
		s := sourceSeries{&set[i], hasher.ID(set[i].Labels)}
		name := s.Labels.Get(model.MetricNameLabel)
		src.series[name] = append(src.series[name], s)
		byID[s.id] = s.Labels
	}
	src.ids = slices.SortedFunc(maps.Keys(byID), encoding.ID.Compare)
	for _, id := range src.ids {
		src.labels = append(src.labels, byID[id])
	}
	for _, list := range src.series {
		slices.SortFunc(list, func(a, b sourceSeries) int { return a.id.Compare(b.id) })
	}
	return src
}

func (src *memSource) LabelSets() ([]encoding.ID, []labels.Labels) { return src.ids, src.labels }

func (src *memSource) Metrics() []string { return slices.Sorted(maps.Keys(src.series)) }

// EachSeries calls f for each series of metric. Values are passed as integers at the metric's decimal scale, or as
// float64 bits if any value of the series does not fit that scale. row is the series' index in LabelSets.
func (src *memSource) EachSeries(metric string, f func(id encoding.ID, row uint32, s *downsample.Samples) error) error {
	var probes []float64
	for _, s := range src.series[metric] {
		probes = append(probes, s.Values[len(s.Values)/2])
	}
	scale := encoding.DetectScale(probes)
	for _, s := range src.series[metric] {
		src.buf = downsample.Samples{Times: append(src.buf.Times[:0], s.Times...), Values: src.buf.Values[:0], Scale: scale}
		for _, v := range s.Values {
			d, ok := int64(0), false
			if src.buf.Scale != encoding.FloatScale {
				d, ok = encoding.ToDecimal(v, scale)
			}
			if src.buf.Scale != encoding.FloatScale && value.IsStaleNaN(v) {
				d, ok = downsample.StaleMarker, true
			}
			if !ok {
				downsample.ToFloats(src.buf.Values, src.buf.Scale)
				src.buf.Scale, d = encoding.FloatScale, int64(math.Float64bits(v))
			}
			src.buf.Values = append(src.buf.Values, d)
		}
		row, _ := slices.BinarySearchFunc(src.ids, s.id, encoding.ID.Compare)
		if err := f(s.id, uint32(row), &src.buf); err != nil {
			return err
		}
	}
	return nil
}
