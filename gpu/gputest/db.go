package gputest

import (
	"context"
	"math"
	"slices"
	"sort"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/series/seriestest"
)

// Origin is the time at which scenarios begin.
var Origin = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

var (
	testSymbols = seriestest.NewSharedSymbolTable() // A table per series would take gigabytes.
	testEngine  = promql.NewEngine(promql.EngineOpts{MaxSamples: math.MaxInt32, Timeout: time.Hour})
	testNeeds   sync.Map // Caches needsOf.
)

// Minute returns the time n minutes after the origin, in Unix milliseconds.
func Minute(n int) int64 { return Origin.UnixMilli() + int64(n)*60_000 }

// DB is a storage.Queryable that indexes series by metric name and encoded labels.
type DB map[string]map[string]*promql.Series

func (db DB) seriesOf(ls series.LabelBytes) *promql.Series {
	if s := db[string(ls.Get("__name__"))][string(ls)]; s != nil {
		return s
	}
	b := labels.NewScratchBuilderWithSymbolTable(testSymbols, 0)
	s := &promql.Series{Metric: slices.Clone(ls).Labels(&b)}
	name := s.Metric.Get("__name__")
	if db[name] == nil {
		db[name] = map[string]*promql.Series{}
	}
	db[name][string(ls)] = s
	return s
}

// Insert adds samples. Floats may come in any order, but histograms must follow those of the same series.
func (db DB) Insert(m ...promql.Series) {
	for _, in := range m {
		s := db.seriesOf(series.AppendLabels(nil, in.Metric))
		s.Floats = append(s.Floats, in.Floats...)
		s.Histograms = append(s.Histograms, in.Histograms...)
		slices.SortStableFunc(s.Floats, func(a, b promql.FPoint) int { return int(a.T - b.T) })
	}
}

// Write is a WriteFunc.
func (db DB) Write(_ context.Context, m promql.Matrix) error {
	db.Insert(m...)
	return nil
}

// Sample implements fleet.Appender.
func (db DB) Sample(ls series.LabelBytes, t int64, v float64) {
	s := db.seriesOf(ls)
	s.Floats = append(s.Floats, promql.FPoint{T: t, F: v})
}

// Histogram implements fleet.Appender.
func (DB) Histogram(series.LabelBytes, int64, *histogram.Histogram) {}

// Matrix returns the series that match, sorted by their labels.
func (db DB) Matrix(matchers ...*labels.Matcher) (m promql.Matrix) {
	for name, byLabels := range db {
		rejectsName := func(m *labels.Matcher) bool { return m.Name == "__name__" && !m.Matches(name) }
		if !slices.ContainsFunc(matchers, rejectsName) {
			for _, s := range byLabels {
				if rules.Selector(matchers).Matches(s.Metric) {
					m = append(m, *s)
				}
			}
		}
	}
	sort.Sort(m)
	return m
}

// DropStaleMarkers makes the series look like those of a sender that has no stale markers.
func (db DB) DropStaleMarkers() {
	for _, byLabels := range db {
		for _, s := range byLabels {
			s.Floats = slices.DeleteFunc(s.Floats, func(p promql.FPoint) bool { return value.IsStaleNaN(p.F) })
		}
	}
}

// Querier implements storage.Queryable.
func (db DB) Querier(mint, maxt int64) (storage.Querier, error) {
	return &storage.MockQuerier{
		SelectMockFunction: func(_ bool, _ *storage.SelectHints, matchers ...*labels.Matcher) storage.SeriesSet {
			set := &memSet{}
			for _, s := range db.Matrix(matchers...) {
				// Samples after maxt stay in the series, because the engine ignores them.
				from := sort.Search(len(s.Floats), func(i int) bool { return s.Floats[i].T >= mint })
				s.Floats = s.Floats[from:]
				hasFloatsInRange := len(s.Floats) > 0 && s.Floats[0].T <= maxt
				if hasFloatsInRange || len(s.Histograms) > 0 {
					set.m = append(set.m, s)
				}
			}
			return set
		},
	}, nil
}

type memSet struct {
	m    promql.Matrix
	next int
}

func (s *memSet) Next() bool {
	s.next++
	return s.next <= len(s.m)
}

func (s *memSet) At() storage.Series              { return promql.NewStorageSeries(s.m[s.next-1]) }
func (*memSet) Err() error                        { return nil }
func (*memSet) Warnings() annotations.Annotations { return nil }

// Query implements rules.QueryFunc with Prometheus' engine. Like the ruler, it skips the queries for exporters that a
// scenario does not have. Merely parsing those would take a third of the tests' time.
func (db DB) Query(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	present := map[string]bool{}
	for name := range db {
		present[name] = true
	}
	if q.Wrap == nil && !needsOf(q.Expr).AreMet(present) { // Wrap can add series.
		return nil, nil
	}
	return q.Exec(ctx, testEngine, db)
}

// needsOf returns the metrics without which an expression has no result. An invalid expression needs none.
func needsOf(text string) rules.Needs {
	if needs, ok := testNeeds.Load(text); ok {
		return needs.(rules.Needs)
	}
	var needs rules.Needs
	if expr, err := (promparser.Parser{}).ParseExpr(text); err == nil {
		needs = rules.NeedsOf(expr, 24*time.Hour)
	}
	testNeeds.Store(text, needs)
	return needs
}

// MinuteOf converts from Unix seconds.
func MinuteOf(unix float64) int { return int(unix-float64(Origin.Unix())) / 60 }
