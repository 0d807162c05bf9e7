package pushdown

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/querier/plan"
)

// memObjects is an in-memory scan.ObjectReader.
type memObjects map[string][]byte

func (m memObjects) At(_ context.Context, name string, _ int64) io.ReaderAt {
	return bytes.NewReader(m[strings.TrimPrefix(name, block.TenantPrefix("t")+"/")])
}
func (memObjects) Prefetch(context.Context, string, int64, int64, int64) error { return nil }
func (memObjects) Evict(string, int64)                                         {}

const (
	minute   = int64(60_000)
	day      = 24 * 60 * minute
	baseTime = int64(1_749_945_600_000)
)

// job is a GPU job, with one series per metric.
type job struct {
	id       encoding.ID
	labels   labels.Labels
	from, to int64
}

// buildBlocks returns n daily blocks with a utilization gauge and an energy counter sampled every minute. Each GPU runs
// consecutive jobs that last from 30 minutes to a few days.
func buildBlocks(b testing.TB, gpus, n int) (objects memObjects, blocks []*block.Manifest) {
	random := rand.New(rand.NewPCG(1, 2))
	var jobs []job
	hasher := encoding.Hasher{}
	for gpu := range gpus {
		for at := baseTime; at < baseTime+int64(n)*day; {
			to := at + 30*minute + int64(math.Abs(random.NormFloat64())*float64(10*60*minute))
			ls := labels.FromStrings("cluster", fmt.Sprint("c", gpu/48), "node", fmt.Sprint("n", gpu/8),
				"UUID", fmt.Sprint("GPU-", gpu),
				"namespace", fmt.Sprint("team-", random.IntN(12)), "pod", fmt.Sprint("pod-", len(jobs)))
			jobs = append(jobs, job{hasher.ID(ls), ls, at, to})
			at = to + minute
		}
	}
	slices.SortFunc(jobs, func(a, b job) int { return a.id.Compare(b.id) })
	objects = memObjects{}
	for d := range n {
		from, to := baseTime+int64(d)*day, baseTime+int64(d+1)*day
		var ids []encoding.ID
		var active []job
		for _, j := range jobs {
			if j.from < to && j.to > from {
				ids, active = append(ids, j.id), append(active, j)
			}
		}
		var table, file bytes.Buffer
		names := []string{"cluster", "node", "UUID", "namespace", "pod"}
		labelsAt := func(row int) (labels.Labels, error) { return active[row].labels, nil }
		check(b, encoding.WriteTable(&table, ids, names, labelsAt))
		w := encoding.NewWriter(&file, encoding.Kind{})
		for _, metric := range []string{"energy", "util"} {
			check(b, w.Begin(metric))
			for row, j := range active {
				var times, values []int64
				v := int64(1e9)
				for at := max(from, j.from); at < min(to, j.to); at += minute {
					if v += 40_000 + random.Int64N(5000); metric == "util" {
						v = random.Int64N(101)
					}
					times, values = append(times, at+int64(j.id.Locality&1023)), append(values, v)
				}
				check(b, w.Write(j.id, uint32(row), times, values, nil))
			}
		}
		check(b, w.Close())
		object := func(name string, file []byte, metrics ...string) block.File {
			sum, err := encoding.MetadataChecksum(bytes.NewReader(file), int64(len(file)))
			check(b, err)
			objects[name] = file
			return block.File{Name: name, Bytes: int64(len(file)), MetadataChecksum: sum, Metrics: metrics}
		}
		m := &block.Manifest{From: from, To: to, SeriesTable: object(fmt.Sprint(d, "/table"), table.Bytes())}
		m.Data = []block.File{object(fmt.Sprint(d, "/data"), file.Bytes(), "energy", "util")}
		blocks = append(blocks, m)
	}
	return objects, blocks
}

func check(b testing.TB, err error) {
	b.Helper()
	if err != nil {
		b.Fatal(err)
	}
}

// newRequest plans a query over all of blocks.
func newRequest(t testing.TB, query string, steps plan.Steps, blocks []*block.Manifest) plan.Request {
	expr, err := parser.NewParser(parser.Options{}).ParseExpr(query)
	check(t, err)
	scans := plan.Find(&expr, plan.Options{Steps: steps, Lookback: 5 * minute})
	return plan.Request{Scans: scans, Tenant: "t", Ranges: scan.FullRanges(blocks), MaxSamples: math.MaxInt64}
}

func BenchmarkInstantQuery(b *testing.B) {
	objects, blocks := buildBlocks(b, 1500, 1)
	r := scan.NewReader(objects, 1<<30, nil)
	at := baseTime + day/2
	for _, text := range []string{"util", "sum by (cluster) (util)", "sum by (cluster) (avg_over_time(util[1h]))"} {
		b.Run(text, func(b *testing.B) {
			req := newRequest(b, text, plan.Steps{Start: at, End: at, Step: 1}, blocks)
			used := time.Duration(0)
			for b.Loop() {
				runtime.GC() // two cycles empty the sync.Pools, as between queries on a server
				runtime.GC()
				before := cpuTime(b)
				results, _, err := Evaluate(b.Context(), r, req)
				used += cpuTime(b) - before
				check(b, err)
				if len(results[0]) == 0 {
					b.Fatal("no result")
				}
			}
			b.ReportMetric(float64(used.Microseconds())/1000/float64(b.N), "cpu-ms/op")
		})
	}
}

func BenchmarkEvaluate(b *testing.B) {
	const n = 90
	objects, blocks := buildBlocks(b, 96, n)
	r := scan.NewReader(objects, 1<<30, nil)
	for _, c := range []struct {
		text string
		step int64
	}{
		{"sum by (cluster) (sum_over_time(util[2h]))", 120 * minute},
		{"sum by (cluster) (sum_over_time(util[2h])) / sum by (cluster) (count_over_time(util[2h]))", 120 * minute},
		{"sum by (cluster) (sum_over_time(util[30m]))", 30 * minute},
		{"sum by (cluster) (sum_over_time(util[1d]))", 30 * minute},
		{"sum by (cluster) (util)", 30 * minute},
		{"sum by (namespace) (increase(energy[30m]))", 30 * minute},
		{"sum by (namespace) (increase(energy[1d]))", 30 * minute},
		{"sum by (namespace) (increase(energy[90d]))", 0},
		{"quantile_over_time(0.95, util[2h])", 120 * minute},
		{"max by (cluster) (max_over_time(util[1d]))", 30 * minute},
		{`avg_over_time(util{node="n1"}[1d])`, day},
		{`{node="n1"}`, 60 * minute},
		{"sum by (cluster) (sum_over_time((util < bool 5)[90d:1m]))", 0},
	} {
		b.Run(fmt.Sprintf("%s step %dm", c.text, c.step/minute), func(b *testing.B) {
			steps := plan.Steps{Start: baseTime + day, End: baseTime + n*day, Step: c.step}
			if c.step == 0 {
				steps.Start, steps.Step = steps.End, 1
			}
			req := newRequest(b, c.text, steps, blocks)
			before := cpuTime(b)
			for b.Loop() {
				results, _, err := Evaluate(b.Context(), r, req)
				check(b, err)
				if len(results[0]) == 0 {
					b.Fatal("no result")
				}
			}
			b.ReportMetric(float64((cpuTime(b)-before).Milliseconds())/float64(b.N), "cpu-ms/op")
		})
	}
}

func cpuTime(b *testing.B) time.Duration {
	var r syscall.Rusage
	check(b, syscall.Getrusage(syscall.RUSAGE_SELF, &r))
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}
