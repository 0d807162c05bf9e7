package querier_test

import (
	"context"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// writeBlock compacts the previously uploaded TSDB blocks in dirs into one fully compacted block for [from, to).
func (s *server) writeBlock(from, to int64, dirs ...string) {
	s.T.Helper()
	replica := querier.DefaultConfig().ReplicaLabels
	in := build.Input{From: from, To: to, KeepReplicaLabels: replica, Now: to + 24*hour}
	for _, dir := range dirs {
		b, err := tsdb.OpenBlock(nil, dir, nil, nil)
		if err != nil {
			s.T.Fatal(err)
		}
		defer b.Close()
		in.TSDBBlocks = append(in.TSDBBlocks, b)
		in.Sources = append(in.Sources, b.Meta().Compaction.Sources...)
	}
	// write uploads a block, and makes it the input of the next call, which deduplicates it if necessary.
	write := func() *block.Manifest {
		outDir := s.T.TempDir()
		m, err := build.Write(s.T.Context(), build.Output{Dir: outDir}, in)
		if err != nil {
			s.T.Fatal(err)
		}
		if err := catalogtest.Upload(s.T.Context(), s.Bucket, testTenant, outDir, m); err != nil {
			s.T.Fatal(err)
		}
		reader := scan.NewReader(scan.Dir(outDir), 1<<20, nil)
		in.TSDBBlocks = nil
		in.Blocks = []build.Block{{Manifest: m, Reader: reader, Tenant: testTenant}}
		return m
	}
	if m := write(); !m.IsDeduplicatedBy(replica) {
		in.ReplicaLabels = replica
		in.KeepReplicaLabels = nil
		write()
	}
	if err := s.Store.Sync(context.Background(), testTenant); err != nil {
		s.T.Fatal(err)
	}
}

// The bucket holds two 2h blocks, of which one or both are fully compacted. The remaining samples are in the head.
func TestScansMatchReference(t *testing.T) {
	data := fleetData()
	reference, db := newReference(t, data)
	rng := rand.New(rand.NewPCG(testSeed(t), 0))
	for _, c := range []struct {
		name        string
		compacted   []int64
		head        int64 // start of the head, relative to base
		evaluations []evaluation
	}{
		{"both blocks", []int64{0, 1}, 4 * hour, evaluations},
		// evaluations[2] is the range query that spans both blocks and the head.
		{"first block", []int64{0}, 4 * hour, evaluations[2:3]},
		{"second block", []int64{1}, 4 * hour, evaluations[2:3]},
		{"head overlaps second block", []int64{0, 1}, 4*hour - 10*60_000, evaluations[2:3]},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newServer(t, nil)
			reg := prometheus.NewRegistry()
			s.Listen(func(_ *querier.Config, o *querier.Options) {
				o.Registerer = reg
			})
			for part := range int64(2) {
				dir := s.Upload(func(app storage.AppenderV2) {
					appendFleet(t, app, data, part*2*hour, (part+1)*2*hour)
				})
				if slices.Contains(c.compacted, part) {
					s.writeBlock(base+part*2*hour, base+(part+1)*2*hour, dir)
				}
			}
			queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
				appendFleet(t, app, data, c.head, fleetDuration)
			})
			ctx := tenant.NewContext(t.Context(), testTenant)
			// With -short, a case with more evaluations gets fewer queries, so that each case does about the same work.
			for _, q := range subset(rng, corpus(t), 4*len(c.evaluations)) {
				for _, e := range c.evaluations {
					if q.instantOnly && e.step > 0 {
						continue
					}
					want := evalFlat(ctx, t, reference, db, q, e)
					got := evalFlat(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), q, e)
					if diff := diffFlat(want, got); diff != "" {
						t.Errorf("testdata/queries.txt:%d: %s, %s: %s", q.line, q.text, e.name, diff)
					}
				}
			}
			// This loose bound, which is lower with -short, only shows that the compacted blocks were used.
			if n := scanCount(t, reg, "raw"); n < size[float64](25, 100) {
				t.Errorf("got %v scans of compacted blocks, want more", n)
			}
		})
	}
}

// Compaction must not change the label values of any time range.
func TestLabelValuesFromBlocks(t *testing.T) {
	data := fleetData()
	s := newServer(t, nil)
	var dirs []string
	for part := range int64(2) {
		dirs = append(dirs, s.Upload(func(app storage.AppenderV2) {
			appendFleet(t, app, data, part*2*hour, (part+1)*2*hour)
		}))
	}
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) { appendFleet(t, app, data, 4*hour, fleetDuration) })
	get := func(from, to int64) (all []string) {
		for _, label := range []string{"gpu", "cluster", "pod", "nosuch", "__name__", "prometheus_replica"} {
			for _, selector := range []string{
				"DCGM_FI_DEV_GPU_TEMP", `DCGM_FI_DEV_GPU_TEMP{cluster="b"}`, "native_int", `{cluster="a"}`, "nosuch",
			} {
				form := queriertest.RangeParams(base+from, base+to, "match[]", selector, "limit", "7")
				all = append(all, s.Get("/api/v1/label/"+label+"/values", form).Body)
			}
		}
		return all
	}
	ranges := [][2]int64{{-hour, fleetDuration}, {hour, fleetDuration}, {0, 4*hour - 1}, {0, hour}}
	var want [][]string
	for _, r := range ranges {
		want = append(want, get(r[0], r[1]))
	}
	for part, dir := range dirs {
		s.writeBlock(base+int64(part)*2*hour, base+int64(part+1)*2*hour, dir)
	}
	for i, r := range ranges {
		if got := get(r[0], r[1]); !slices.Equal(got, want[i]) {
			t.Errorf("from %d to %d: got\n%s\nwant\n%s", r[0], r[1], got, want[i])
		}
	}
	if s.Objects.Opens.Load() == 0 {
		t.Error("no object in the bucket was opened")
	}
}

// scanCount returns the value of varve_query_scans_total for a source.
func scanCount(t testing.TB, reg prometheus.Gatherer, source string) float64 {
	t.Helper()
	return counterValue(t, reg, "varve_query_scans_total", source)
}

// counterValue returns the value of a counter with one label, or with none if label is empty.
func counterValue(t testing.TB, reg prometheus.Gatherer, name, label string) float64 {
	t.Helper()
	families, err := reg.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range families {
		for _, m := range f.Metric {
			if f.GetName() == name && (label == "" || m.Label[0].GetValue() == label) {
				return m.Counter.GetValue()
			}
		}
	}
	return 0
}

// flatResult is a query result with its values separated out, so that they can be compared with a tolerance.
type flatResult struct {
	keys        []string // series, timestamp and histogram bucket of each value
	values      []float64
	annotations []string
	err         string
}

func evalFlat(
	ctx context.Context, t testing.TB, engine promql.QueryEngine, q storage.Queryable, c corpusQuery, e evaluation,
) (r flatResult) {
	t.Helper()
	query, err := newQuery(ctx, engine, q, c, e)
	if err != nil {
		return flatResult{err: err.Error()}
	}
	defer query.Close()
	ordered := isOrdered(query.Statement().(*parser.EvalStmt).Expr)
	return flatten(query.Exec(ctx), ordered)
}

// flatten converts a result. Unless ordered is set, it sorts the samples of a vector.
func flatten(res *promql.Result, ordered bool) (r flatResult) {
	r.annotations = slices.Sorted(maps.Keys(res.Warnings))
	if res.Err != nil {
		r.err = res.Err.Error()
		return r
	}
	type point struct {
		key   string
		value float64
	}
	var points []point
	add := func(name string, at int64, v float64, h *histogram.FloatHistogram) {
		key := name + " @" + strconv.FormatInt(at, 10)
		if h == nil {
			points = append(points, point{key, v})
			return
		}
		points = append(points, point{key + " count", h.Count}, point{key + " sum", h.Sum})
		for it := h.AllBucketIterator(); it.Next(); {
			if b := it.At(); b.Count != 0 {
				points = append(points, point{fmt.Sprint(key, " bucket ", b.Lower, b.Upper), b.Count})
			}
		}
	}
	switch v := res.Value.(type) {
	case promql.Vector:
		for _, s := range v {
			add(s.Metric.String(), s.T, s.F, s.H)
		}
	case promql.Matrix:
		for _, s := range v {
			name := s.Metric.String()
			for _, p := range s.Floats {
				add(name, p.T, p.F, nil)
			}
			for _, p := range s.Histograms {
				add(name, p.T, 0, p.H)
			}
		}
	case promql.Scalar:
		add("scalar", v.T, v.V, nil)
	case promql.String:
		add(v.V, v.T, 0, nil)
	}
	if _, vector := res.Value.(promql.Vector); vector && !ordered {
		slices.SortFunc(points, func(a, b point) int { return strings.Compare(a.key, b.key) })
	}
	for _, p := range points {
		r.keys = append(r.keys, p.key)
		r.values = append(r.values, p.value)
	}
	return r
}

// diffFlat describes the first difference beyond rounding error, or returns "" if there is none.
func diffFlat(want, got flatResult) string {
	switch {
	case want.err != got.err:
		return fmt.Sprintf("got error %q, want %q", got.err, want.err)
	case !slices.Equal(want.annotations, got.annotations):
		return fmt.Sprintf("got annotations %q, want %q", got.annotations, want.annotations)
	}
	for i := range min(len(want.keys), len(got.keys)) {
		a, b := want.values[i], got.values[i]
		equal := a == b || math.IsNaN(a) && math.IsNaN(b)
		// The smaller magnitude sets the tolerance, which a single infinity would otherwise make infinite.
		withinRounding := math.Abs(a-b) <= 1e-9*min(math.Abs(a), math.Abs(b), math.MaxFloat64)
		near := equal || withinRounding
		if want.keys[i] != got.keys[i] || !near {
			return fmt.Sprintf("point %d: got %s %v, want %s %v", i, got.keys[i], b, want.keys[i], a)
		}
	}
	if len(want.keys) != len(got.keys) {
		return fmt.Sprintf("got %d points, want %d", len(got.keys), len(want.keys))
	}
	return ""
}
