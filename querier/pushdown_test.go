package querier_test

import (
	"context"
	"fmt"
	"maps"
	"math"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// writeDay makes a day of the blocks in these folders, which were uploaded.
func (s *server) writeDay(from, to int64, dirs ...string) {
	s.T.Helper()
	replica := querier.DefaultConfig().ReplicaLabels
	in := build.Input{From: from, To: to, KeepReplicaLabels: replica, Now: to + 24*hour}
	for _, dir := range dirs {
		b, err := tsdb.OpenBlock(nil, dir, nil, nil)
		if err != nil {
			s.T.Fatal(err)
		}
		defer b.Close()
		in.TSDBBlocks, in.Sources = append(in.TSDBBlocks, b), append(in.Sources, b.Meta().Compaction.Sources...)
	}
	write := func() *block.Manifest {
		made := s.T.TempDir()
		m, err := build.Write(s.T.Context(), made, in)
		if err != nil {
			s.T.Fatal(err)
		}
		if err := catalog.Upload(s.T.Context(), s.Bucket, fleet, made, m); err != nil {
			s.T.Fatal(err)
		}
		in.TSDBBlocks, in.Blocks = nil, []build.Block{{Manifest: m, Reader: scan.NewReader(scan.Dir(made), 1<<20, nil), Tenant: fleet}}
		return m
	}
	if m := write(); !m.Deduplicated(replica) {
		in.ReplicaLabels, in.KeepReplicaLabels = replica, nil
		write()
	}
	if err := s.Store.Sync(context.Background(), fleet); err != nil {
		s.T.Fatal(err)
	}
}

// The bucket has two "days" of two hours each, of which some are there as columns. The rest is in the head.
func TestColumnsAgreeWithOneEngineOverOneTSDB(t *testing.T) {
	data := fleetData()
	reference, db := plain(t, data)
	for _, c := range []struct {
		name        string
		columns     []int64
		head        int64 // where it begins
		evaluations []evaluation
	}{
		{"both days", []int64{0, 1}, 4 * hour, evaluations},
		{"the first day", []int64{0}, 4 * hour, evaluations[2:3]},
		{"the second day", []int64{1}, 4 * hour, evaluations[2:3]},
		{"both days, and ingesters have some of the second", []int64{0, 1}, 4*hour - 10*60_000, evaluations[2:3]},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := serve(t, nil)
			reg := prometheus.NewRegistry()
			s.Listen(func(_ *querier.Config, o *querier.Options) {
				o.Registerer = reg
			})
			for part := range int64(2) {
				dir := s.Upload(func(app storage.AppenderV2) { appendFleet(t, app, data, part*2*hour, (part+1)*2*hour) })
				if slices.Contains(c.columns, part) {
					s.writeDay(base+part*2*hour, base+(part+1)*2*hour, dir)
				}
			}
			queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { appendFleet(t, app, data, c.head, fleetSpan) })
			ctx := tenant.NewContext(t.Context(), fleet)
			for _, q := range corpus(t) {
				for _, e := range c.evaluations {
					if q.instant && e.step > 0 {
						continue
					}
					want := values(ctx, t, reference, db, q, e)
					got := values(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), q, e)
					if diff := unlike(want, got); diff != "" {
						t.Errorf("testdata/queries.txt:%d: %s, %s: %s", q.line, q.text, e.name, diff)
					}
				}
			}
			if n := leavesFrom(t, reg, "raw"); n < 100 {
				t.Errorf("%v leaves were evaluated on columns, %v by the engine", n, leavesFrom(t, reg, "engine"))
			}
		})
	}
}

// A group of an instant query is one sample, whoever evaluates it. The limit of samples counts it once.
func TestGroupsInColumnsCountAsSamples(t *testing.T) {
	const series = 100
	s := serve(t, nil)
	reg := prometheus.NewRegistry()
	s.Listen(func(c *querier.Config, o *querier.Options) {
		c.MaxSamples = 4 * series
		o.Registerer = reg
	})
	s.writeDay(base, base+2*hour, s.Upload(func(app storage.AppenderV2) {
		for i := range series {
			ls := labels.FromStrings("__name__", "x", "i", fmt.Sprint(i))
			if _, err := app.Append(0, ls, 0, base+hour, 1, nil, nil, storage.AppendV2Options{}); err != nil {
				t.Fatal(err)
			}
		}
	}))
	ctx := tenant.NewContext(t.Context(), fleet)
	got := values(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), corpusQuery{text: "sum by (i) (x)"}, evaluation{start: hour})
	if got.err != "" || len(got.keys) != series || leavesFrom(t, reg, "raw") != 1 {
		t.Errorf("got %d groups, error %q, and %v leaves from columns", len(got.keys), got.err, leavesFrom(t, reg, "raw"))
	}
}

// Columns never make a query fail that the engine has enough memory for: it forgets one side before it reads the other.
// Where one series at a time is enough, the limit does not matter.
func TestTooManyValuesInColumns(t *testing.T) {
	const series = 100
	s := serve(t, nil)
	reg := prometheus.NewRegistry()
	s.Listen(func(c *querier.Config, o *querier.Options) {
		c.MaxSamples = 3 * series
		o.Registerer = reg
	})
	s.writeDay(base, base+2*hour, s.Upload(func(app storage.AppenderV2) {
		for at := base + 1; at < base+2*hour; at += minute {
			for i := range series {
				ls := labels.FromStrings("__name__", "x", "i", fmt.Sprint(i))
				if _, err := app.Append(0, ls, 0, at, 1, nil, nil, storage.AppendV2Options{}); err != nil {
					t.Fatal(err)
				}
			}
		}
	}))
	ctx := tenant.NewContext(t.Context(), fleet)
	for _, c := range []struct {
		text string
		want float64
		from string
	}{
		{strings.Repeat("stddev(last_over_time(x[1h])) + ", 4) + "4", 4, "engine"},
		{"sum(sum_over_time((x > bool 0)[90m:1m]))", 90 * series, "raw"},
	} {
		before := leavesFrom(t, reg, c.from)
		got := values(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), corpusQuery{text: c.text}, evaluation{start: 2*hour - 1})
		more := leavesFrom(t, reg, c.from) - before
		if got.err != "" || !slices.Equal(got.values, []float64{c.want}) || more == 0 {
			t.Errorf("%s: got %v, error %q, and %v leaves from %s", c.text, got.values, got.err, more, c.from)
		}
	}
}

// Of whole days the values of labels come from columns, too. They are the same as without columns.
func TestLabelValuesFromColumns(t *testing.T) {
	data := fleetData()
	s := serve(t, nil)
	var dirs []string
	for part := range int64(2) {
		dirs = append(dirs, s.Upload(func(app storage.AppenderV2) { appendFleet(t, app, data, part*2*hour, (part+1)*2*hour) }))
	}
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { appendFleet(t, app, data, 4*hour, fleetSpan) })
	ask := func(from, to int64) (all []string) {
		for _, label := range []string{"gpu", "cluster", "pod", "nosuch", "__name__", "prometheus_replica"} {
			for _, selector := range []string{"DCGM_FI_DEV_GPU_TEMP", `DCGM_FI_DEV_GPU_TEMP{cluster="b"}`, "native_int", `{cluster="a"}`, "nosuch"} {
				form := url.Values{"match[]": {selector}, "start": {queriertest.Seconds(base + from)}, "end": {queriertest.Seconds(base + to)}, "limit": {"7"}}
				all = append(all, s.Get("/api/v1/label/"+label+"/values", form).Body)
			}
		}
		return all
	}
	ranges := [][2]int64{{-hour, fleetSpan}, {hour, fleetSpan}, {0, 4*hour - 1}, {0, hour}}
	var want [][]string
	for _, r := range ranges {
		want = append(want, ask(r[0], r[1]))
	}
	for part, dir := range dirs {
		s.writeDay(base+int64(part)*2*hour, base+int64(part+1)*2*hour, dir)
	}
	for i, r := range ranges {
		if got := ask(r[0], r[1]); !slices.Equal(got, want[i]) {
			t.Errorf("from %d to %d: got\n%s\nwant\n%s", r[0], r[1], got, want[i])
		}
	}
	if s.Objects.Opens.Load() == 0 {
		t.Error("nothing was read from columns")
	}
}

// leavesFrom returns how many leaves were read from there.
func leavesFrom(t testing.TB, reg prometheus.Gatherer, from string) float64 {
	t.Helper()
	families, err := reg.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range families {
		for _, m := range f.Metric {
			if f.GetName() == "varve_query_pushdowns_total" && m.Label[0].GetValue() == from {
				return m.Counter.GetValue()
			}
		}
	}
	return 0
}

// result is one of a query, with all that may differ by rounding apart.
type result struct {
	keys   []string // series, times, and buckets of histograms
	values []float64
	notes  []string
	err    string
}

func values(ctx context.Context, t testing.TB, engine promql.QueryEngine, q storage.Queryable, c corpusQuery, e evaluation) (r result) {
	t.Helper()
	query, err := newQuery(ctx, engine, q, c, e)
	if err != nil {
		return result{err: err.Error()}
	}
	defer query.Close()
	ordered := ordered(query.Statement().(*parser.EvalStmt).Expr)
	answer := query.Exec(ctx)
	r.notes = slices.Sorted(maps.Keys(answer.Warnings))
	if answer.Err != nil {
		r.err = answer.Err.Error()
		return r
	}
	type point struct {
		key   string
		value float64
	}
	var all []point
	add := func(name string, at int64, v float64, h *histogram.FloatHistogram) {
		key := fmt.Sprintf("%s @%d", name, at)
		if h == nil {
			all = append(all, point{key, v})
			return
		}
		all = append(all, point{key + " count", h.Count}, point{key + " sum", h.Sum})
		for it := h.AllBucketIterator(); it.Next(); {
			if b := it.At(); b.Count != 0 {
				all = append(all, point{fmt.Sprint(key, " bucket ", b.Lower, b.Upper), b.Count})
			}
		}
	}
	switch v := answer.Value.(type) {
	case promql.Vector:
		for _, s := range v {
			add(s.Metric.String(), s.T, s.F, s.H)
		}
	case promql.Matrix:
		for _, s := range v {
			for _, p := range s.Floats {
				add(s.Metric.String(), p.T, p.F, nil)
			}
			for _, p := range s.Histograms {
				add(s.Metric.String(), p.T, 0, p.H)
			}
		}
	case promql.Scalar:
		add("scalar", v.T, v.V, nil)
	case promql.String:
		add(v.V, v.T, 0, nil)
	}
	if _, vector := answer.Value.(promql.Vector); vector && !ordered {
		slices.SortFunc(all, func(a, b point) int { return strings.Compare(a.key, b.key) })
	}
	for _, p := range all {
		r.keys, r.values = append(r.keys, p.key), append(r.values, p.value)
	}
	return r
}

func unlike(want, got result) string {
	switch {
	case want.err != got.err:
		return fmt.Sprintf("got error %q, want %q", got.err, want.err)
	case !slices.Equal(want.notes, got.notes):
		return fmt.Sprintf("got annotations %q, want %q", got.notes, want.notes)
	}
	for i := range min(len(want.keys), len(got.keys)) {
		a, b := want.values[i], got.values[i]
		near := a == b || a != a && b != b || math.Abs(a-b) <= 1e-9*max(math.Abs(a), math.Abs(b))
		if want.keys[i] != got.keys[i] || !near {
			return fmt.Sprintf("point %d: got %s %v, want %s %v", i, got.keys[i], b, want.keys[i], a)
		}
	}
	if len(want.keys) != len(got.keys) {
		return fmt.Sprintf("got %d points, want %d", len(got.keys), len(want.keys))
	}
	return ""
}
