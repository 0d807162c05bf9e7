package sitetest

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/simulator/site"
)

// siteConfig returns a site with all that a scheduler can have, in the first days of March 2026.
func siteConfig(scheduler site.Scheduler, seed uint64, days int) site.Config {
	from := time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)
	return site.Config{
		Seed: seed, Scheduler: scheduler, Nodes: 6, From: from, To: from.AddDate(0, 0, days),
		Operations: site.Operations(scheduler), TargetLabels: true, DRA: scheduler == site.Kubernetes,
	}
}

// simulate returns a site, and what the GPU model has recorded of it under a prefix of metric names.
func simulate(t *testing.T, cfg site.Config, see view, prefix string) (*site.Site, *store) {
	scraped := newStore()
	truth := scraped.scrape(t, cfg, see)
	return truth, scraped.record(t, cfg, prefix)
}

// scrape simulates a site, and adds its series.
func (s *store) scrape(t *testing.T, cfg site.Config, see view) *site.Site {
	truth, err := site.New(cfg)
	require.NoError(t, err)
	for series := range truth.Scrape {
		seen, err := see(truth, series)
		require.NoError(t, err)
		ls, seen := underOldName(series.Labels, seen)
		stored := s.seriesOf(ls)
		require.Zero(t, stored.floats.Len(), "two targets have %s", series.Labels)
		stored.floats = seen
	}
	return truth
}

var renames = alias.DCGM()

// underOldName does what a querier's aliases do for the model, which asks for the names of dcgm-exporter 4.8.
func underOldName(ls labels.Labels, f samples.Floats) (labels.Labels, samples.Floats) {
	i := slices.IndexFunc(renames, func(p alias.Pair) bool {
		return p.Name == ls.Get("__name__") && strings.HasPrefix(p.Alias, "DCGM_")
	})
	if i < 0 {
		return ls, f
	}
	var converted samples.Floats
	for k, at := range f.Times {
		converted.Add(at, alias.Multiply(f.At(k), 1/renames[i].Factor), 0)
	}
	return labels.NewBuilder(ls).Set("__name__", renames[i].Alias).Labels(), converted
}

// record returns what the GPU model records under a prefix of metric names, during the time of a site.
func (s *store) record(t *testing.T, cfg site.Config, prefix string) *store {
	model, err := gpu.New(gpu.DefaultConfig())
	require.NoError(t, err)
	spec := model.Spec(nil, nil).Recording()
	spec.Group.Rules = slices.DeleteFunc(spec.Group.Rules, func(r *rules.Rule) bool {
		return !strings.HasPrefix(r.Name, prefix)
	})
	recorded := newStore()
	replay := rules.Replay{MinTime: cfg.From.UnixMilli() + 1, MaxTime: cfg.To.UnixMilli(), Query: s.query}
	replay.Append = func(_ context.Context, m promql.Matrix) error {
		for _, series := range m {
			if strings.HasPrefix(series.Metric.Get("__name__"), prefix) {
				recorded.append(series)
			}
		}
		return nil
	}
	spec.AddTo(&replay)
	_, err = replay.Run(t.Context())
	require.NoError(t, err)
	return recorded
}

// store holds uncompressed samples for Prometheus' engine.
type store struct {
	engine   *promql.Engine
	byLabels map[string]*storedSeries
	byMetric map[string][]*storedSeries
}

func newStore() *store {
	engine := promql.NewEngine(promql.EngineOpts{MaxSamples: 1e9, Timeout: time.Hour, EnableAtModifier: true})
	return &store{engine: engine, byLabels: map[string]*storedSeries{}, byMetric: map[string][]*storedSeries{}}
}

func (s *store) seriesOf(ls labels.Labels) *storedSeries {
	key := ls.String()
	if s.byLabels[key] == nil {
		s.byLabels[key] = &storedSeries{labels: ls}
		metric := ls.Get("__name__")
		s.byMetric[metric] = append(s.byMetric[metric], s.byLabels[key])
	}
	return s.byLabels[key]
}

func (s *store) append(series promql.Series) {
	stored := s.seriesOf(series.Metric)
	for _, p := range series.Floats {
		stored.floats.Add(p.T, p.F, 0)
	}
}

func (s *store) query(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	return q.Exec(ctx, s.engine, s)
}

func (s *store) Querier(mint, maxt int64) (storage.Querier, error) {
	selectSeries := func(_ bool, _ *storage.SelectHints, matchers ...*labels.Matcher) storage.SeriesSet {
		return &seriesSet{rest: s.find(matchers, mint, maxt)}
	}
	return &storage.MockQuerier{SelectMockFunction: selectSeries}, nil
}

func (s *store) find(selector rules.Selector, mint, maxt int64) (found []*storedSeries) {
	for metric, all := range s.byMetric {
		excludesMetric := func(m *labels.Matcher) bool { return m.Name == "__name__" && !m.Matches(metric) }
		if slices.ContainsFunc(selector, excludesMetric) {
			continue
		}
		for _, series := range all {
			if inRange := slice(&series.floats, mint, maxt); inRange.Len() > 0 && selector.Matches(series.labels) {
				found = append(found, &storedSeries{series.labels, inRange})
			}
		}
	}
	slices.SortFunc(found, func(a, b *storedSeries) int { return labels.Compare(a.labels, b.labels) })
	return found
}

// slice returns the samples in [mint, maxt] without copying them.
func slice(f *samples.Floats, mint, maxt int64) samples.Floats {
	i, end := f.Between(0, f.Len(), mint, maxt)
	return samples.Floats{Times: f.Times[i:end], Values: f.Values[i:end]}
}

// storedSeries implements storage.Series and samples.Reader.
type storedSeries struct {
	labels labels.Labels
	floats samples.Floats
}

func (s *storedSeries) Labels() labels.Labels { return s.labels }
func (*storedSeries) HasHistograms() bool     { return false }

func (s *storedSeries) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	return &samples.Iterator{Floats: s.floats}
}

func (s *storedSeries) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	i, end := s.floats.Between(0, s.floats.Len(), mint, maxt)
	dst.AppendRange(&s.floats, i, i+min(end-i, limit))
	return nil
}

type seriesSet struct {
	current *storedSeries
	rest    []*storedSeries
}

func (s *seriesSet) Next() bool {
	if len(s.rest) == 0 {
		return false
	}
	s.current = s.rest[0]
	s.rest = s.rest[1:]
	return true
}

func (s *seriesSet) At() storage.Series              { return s.current }
func (*seriesSet) Err() error                        { return nil }
func (*seriesSet) Warnings() annotations.Annotations { return nil }
