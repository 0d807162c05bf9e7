package gpu

import (
	"context"
	"fmt"
	"maps"
	"math"
	"reflect"
	"slices"
	"sort"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/series/seriestest"
	"github.com/varvedb/varve/simulator/fleet"
)

// origin is the time at which scenarios begin.
var origin = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

var (
	testSymbols = seriestest.NewSharedSymbolTable() // One per series would take gigabytes.
	testEngine  = promql.NewEngine(promql.EngineOpts{MaxSamples: math.MaxInt32, Timeout: time.Hour})
	testNeeds   sync.Map // Caches needsOf.
)

// minute returns the time n minutes after the origin, in Unix milliseconds.
func minute(n int) int64 { return origin.UnixMilli() + int64(n)*60_000 }

// memDB is a storage.Queryable that indexes series by metric name and encoded labels.
type memDB map[string]map[string]*promql.Series

func (db memDB) seriesOf(ls series.LabelBytes) *promql.Series {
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

// insert adds samples. Floats may come in any order, but histograms must follow those of the same series.
func (db memDB) insert(m ...promql.Series) {
	for _, in := range m {
		s := db.seriesOf(series.AppendLabels(nil, in.Metric))
		s.Floats = append(s.Floats, in.Floats...)
		s.Histograms = append(s.Histograms, in.Histograms...)
		slices.SortStableFunc(s.Floats, func(a, b promql.FPoint) int { return int(a.T - b.T) })
	}
}

// write is a WriteFunc.
func (db memDB) write(_ context.Context, m promql.Matrix) error {
	db.insert(m...)
	return nil
}

// Sample implements fleet.Appender.
func (db memDB) Sample(ls series.LabelBytes, t int64, v float64) {
	s := db.seriesOf(ls)
	s.Floats = append(s.Floats, promql.FPoint{T: t, F: v})
}

func (memDB) Histogram(series.LabelBytes, int64, *histogram.Histogram) {}

// matrix returns the series that match, sorted by their labels.
func (db memDB) matrix(matchers ...*labels.Matcher) (m promql.Matrix) {
	for name, byLabels := range db {
		if rules.Selector(matchers).Overlaps(rules.Named(name)) {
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

func (db memDB) dropStaleMarkers() {
	for _, byLabels := range db {
		for _, s := range byLabels {
			s.Floats = slices.DeleteFunc(s.Floats, func(p promql.FPoint) bool { return value.IsStaleNaN(p.F) })
		}
	}
}

func (db memDB) Querier(mint, maxt int64) (storage.Querier, error) {
	return &storage.MockQuerier{
		SelectMockFunction: func(_ bool, _ *storage.SelectHints, matchers ...*labels.Matcher) storage.SeriesSet {
			set := &memSet{}
			for _, s := range db.matrix(matchers...) {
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

// query implements rules.QueryFunc with Prometheus' engine. Like the ruler, it skips the queries for exporters that a
// scenario does not have. Merely parsing those would take a third of the tests' time.
func (db memDB) query(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	present := map[string]bool{}
	for name := range db {
		present[name] = true
	}
	if q.Wrap == nil && !needsOf(q.Expr).AreMet(present) { // Wrap can add series.
		return nil, nil
	}
	return q.Exec(ctx, testEngine, db)
}

// needsOf returns the metrics without which an expression has no result. An invalid one needs none.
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

func realDB(in []realdata.Series) memDB {
	db := memDB{}
	for _, s := range in {
		ls := series.AppendLabels(nil, s.Labels)
		for i, t := range s.Times {
			db.Sample(ls, t, s.Values[i])
		}
	}
	return db
}

// quietFleet configures a fleet that has nothing to alert on.
func quietFleet(convention fleet.Convention, nodes, gpusPerNode int) fleet.Config {
	c := fleet.DefaultConfig()
	c.Convention = convention
	c.Nodes = nodes
	c.GPUsPerNode = gpusPerNode
	c.ScrapeInterval = time.Minute
	c.Failures = 0
	c.Rollouts = 0
	c.Garbage = 0
	c.NoIdleJobs = true
	return c
}

// scrapeFleet scrapes the GPU exporters of a fleet from the origin until a time.
func scrapeFleet(t *testing.T, c fleet.Config, until int64) (*fleet.Fleet, memDB) {
	t.Helper()
	f, err := fleet.New(c)
	require.NoError(t, err)
	db := memDB{}
	for i := range f.Targets() {
		if target := &f.Targets()[i]; target.Kind == fleet.NodeTarget {
			for s := f.NewScraper(target, 0, minute(0)); s.At() <= until; {
				s.Scrape(db)
			}
		}
	}
	return f, db
}

// defaultModel is shared by the tests, as a ruler's model is by its tenants.
var defaultModel = sync.OnceValues(func() (*Model, error) { return New(DefaultConfig()) })

func modelOf(cfg Config) (*Model, error) {
	if reflect.DeepEqual(cfg, DefaultConfig()) {
		return defaultModel()
	}
	return New(cfg)
}

// modelSpec returns the model with the given rule and source files.
func modelSpec(t *testing.T, cfg Config, files ...string) *Spec {
	t.Helper()
	m, err := modelOf(cfg)
	require.NoError(t, err)
	var overrides []*rules.Group
	var sources [][]byte
	for _, file := range files {
		if IsSource([]byte(file)) {
			sources = append(sources, []byte(file))
		}
		groups, err := Parse("test.yml", []byte(file), cfg.Defaults)
		require.NoError(t, err)
		overrides = append(overrides, groups...)
	}
	return m.Spec(overrides, sources)
}

// defaultSpec returns the built-in model. The empty file adds no rule.
func defaultSpec(t *testing.T, interval time.Duration) *Spec {
	t.Helper()
	cfg := DefaultConfig()
	cfg.Interval = interval
	return modelSpec(t, cfg, "")
}

// requireSameMatrix compares two sorted matrices. Formatting them is slow, so it does that only if they may differ.
func requireSameMatrix(t *testing.T, want, got promql.Matrix, msgAndArgs ...any) {
	t.Helper()
	samePoint := func(a, b promql.FPoint) bool { return a.T == b.T && math.Float64bits(a.F) == math.Float64bits(b.F) }
	sameSeries := func(a, b promql.Series) bool {
		return labels.Equal(a.Metric, b.Metric) && slices.EqualFunc(a.Floats, b.Floats, samePoint) &&
			slices.Equal(a.Histograms, b.Histograms)
	}
	if !slices.EqualFunc(want, got, sameSeries) {
		require.Equal(t, want.String(), got.String(), msgAndArgs...)
	}
}

// outcome is what a group has recorded, and when its alerts fired.
type outcome struct {
	t        *testing.T
	recorded memDB
	firings  []rules.Firing
}

func replayModel(t *testing.T, spec *Spec, db memDB, from, to int64) outcome {
	t.Helper()
	o := outcome{t: t, recorded: memDB{}}
	replay := rules.Replay{MinTime: from, MaxTime: to, Query: db.query, Append: o.recorded.write}
	spec.AddTo(&replay)
	var err error
	o.firings, err = rules.Backtest(t.Context(), replay)
	require.NoError(t, err)
	return o
}

// recordMinutes returns the values that a recorder writes from one minute to another, without stale markers.
func recordMinutes(t *testing.T, r *Recorder, query rules.QueryFunc, from, to int) (m promql.Matrix) {
	t.Helper()
	_, err := r.Record(t.Context(), query, rules.StepsIn(minute(from), minute(to), time.Minute), appendTo(&m))
	require.NoError(t, err)
	return filter(m, func(p promql.FPoint) bool { return !value.IsStaleNaN(p.F) })
}

// recordedNames returns the names of all series of a model.
func recordedNames(spec *Spec) []string {
	names := append(trackedMetrics(), metricLostInputs, metricHAPartners)
	for _, r := range spec.Recording().Group.Rules {
		names = append(names, r.Name)
	}
	return sortedSet(names)
}

// at evaluates an expression on the recorded series.
func (o outcome) at(t int64, expr string) promql.Matrix {
	o.t.Helper()
	m, err := o.recorded.query(o.t.Context(), rules.Query{Expr: expr, Steps: rules.At(t)})
	require.NoError(o.t, err)
	return m
}

// by sums the result of an expression by the values of labels, which it joins with slashes.
func (o outcome) by(t int64, expr string, names ...string) map[string]float64 {
	o.t.Helper()
	sums := map[string]float64{}
	for _, s := range o.at(t, expr) {
		var key []string
		for _, name := range names {
			key = append(key, s.Metric.Get(name))
		}
		sums[strings.Join(key, "/")] += s.Floats[0].F
	}
	return sums
}

// spans lists the minutes in which an expression has a result, as in "0-9 20-29".
func (o outcome) spans(expr string) string {
	o.t.Helper()
	afterAllScenarios := minute(366 * 24 * 60)
	// The value of MetricCompletion is the time of a recorded step, in seconds.
	last := o.at(afterAllScenarios, "last_over_time("+output.MetricCompletion+"[2y])")[0].Floats[0].F
	steps := rules.StepsIn(minute(0), source.Millis(last), time.Minute)
	m, err := o.recorded.query(o.t.Context(), rules.Query{Expr: "count(" + expr + ")", Steps: steps})
	require.NoError(o.t, err)
	var spans []string
	for _, s := range m {
		first := 0
		for i, p := range s.Floats {
			if i+1 == len(s.Floats) || s.Floats[i+1].T != p.T+steps.Interval {
				spans = append(spans, fmt.Sprintf("%d-%d", steps.Index(s.Floats[first].T), steps.Index(p.T)))
				first = i + 1
			}
		}
	}
	return strings.Join(spans, " ")
}

// alerts counts the firings, as in "GPULost:critical=1 GPUStraggler:warning=2".
func (o outcome) alerts() string {
	counts := map[string]int{}
	for _, f := range o.firings {
		counts[f.Labels.Get("alertname")+":"+f.Labels.Get("severity")]++
	}
	var list []string
	for _, name := range slices.Sorted(maps.Keys(counts)) {
		list = append(list, fmt.Sprint(name, "=", counts[name]))
	}
	return strings.Join(list, " ")
}
