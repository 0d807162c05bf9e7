package leaves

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

	"github.com/varvedb/varve/blocks/days"
	columns "github.com/varvedb/varve/blocks/encoding"
)

// inMemory are objects by name.
type inMemory map[string][]byte

func (m inMemory) At(_ context.Context, name string, _ int64) io.ReaderAt {
	return bytes.NewReader(m[strings.TrimPrefix(name, days.FolderOf("t")+"/")])
}
func (inMemory) Load(context.Context, string, int64, int64, int64) error { return nil }
func (inMemory) Forget(string, int64)                                    {}

const (
	minute = int64(60_000)
	day    = 24 * 60 * minute
	begin  = int64(1_749_945_600_000)
)

// job is one on a GPU: a series of each metric.
type job struct {
	id       columns.ID
	labels   labels.Labels
	from, to int64
}

// fleet writes so many days of some GPUs, on which jobs of half an hour to some days come and go: the utilisation, and a
// counter of energy, a sample a minute.
func fleet(b testing.TB, gpus, n int) (objects inMemory, all []*days.Manifest) {
	random := rand.New(rand.NewPCG(1, 2))
	var jobs []job
	hasher := columns.Hasher{}
	for gpu := range gpus {
		for at := begin; at < begin+int64(n)*day; {
			to := at + 30*minute + int64(math.Abs(random.NormFloat64())*float64(10*60*minute))
			ls := labels.FromStrings("cluster", fmt.Sprint("c", gpu/48), "node", fmt.Sprint("n", gpu/8), "UUID", fmt.Sprint("GPU-", gpu),
				"namespace", fmt.Sprint("team-", random.IntN(12)), "pod", fmt.Sprint("pod-", len(jobs)))
			jobs = append(jobs, job{hasher.ID(ls), ls, at, to})
			at = to + minute
		}
	}
	slices.SortFunc(jobs, func(a, b job) int { return a.id.Compare(b.id) })
	objects = inMemory{}
	for d := range n {
		from, to := begin+int64(d)*day, begin+int64(d+1)*day
		var ids []columns.ID
		var of []job
		for _, j := range jobs {
			if j.from < to && j.to > from {
				ids, of = append(ids, j.id), append(of, j)
			}
		}
		var table, file bytes.Buffer
		check(b, columns.WriteTable(&table, ids, []string{"cluster", "node", "UUID", "namespace", "pod"}, func(row int) (labels.Labels, error) { return of[row].labels, nil }))
		w := columns.NewWriter(&file, columns.Kind{})
		for _, metric := range []string{"energy", "util"} {
			check(b, w.Begin(metric))
			for row, j := range of {
				var times, values []int64
				v := int64(1e9)
				for at := max(from, j.from); at < min(to, j.to); at += minute {
					if v += 40_000 + random.Int64N(5000); metric == "util" {
						v = random.Int64N(101)
					}
					times, values = append(times, at+int64(j.id.Place&1023)), append(values, v)
				}
				check(b, w.Write(j.id, uint32(row), times, values, nil))
			}
		}
		check(b, w.Close())
		object := func(name string, file []byte, metrics ...string) days.Object {
			sum, err := columns.MetadataSum(bytes.NewReader(file), int64(len(file)))
			check(b, err)
			objects[name] = file
			return days.Object{Name: name, Bytes: int64(len(file)), MetadataSum: sum, Metrics: metrics}
		}
		m := &days.Manifest{From: from, To: to, Table: object(fmt.Sprint(d, "/table"), table.Bytes())}
		m.Data = []days.Object{object(fmt.Sprint(d, "/data"), file.Bytes(), "energy", "util")}
		all = append(all, m)
	}
	return objects, all
}

func check(b testing.TB, err error) {
	b.Helper()
	if err != nil {
		b.Fatal(err)
	}
}

// BenchmarkMoment asks for one moment of a day of 1,500 GPUs.
func BenchmarkMoment(b *testing.B) {
	objects, all := fleet(b, 1500, 1)
	r := days.NewReader(objects, 1<<30, nil)
	at := begin + day/2
	for _, text := range []string{"util", "sum by (cluster) (util)", "sum by (cluster) (avg_over_time(util[1h]))"} {
		b.Run(text, func(b *testing.B) {
			expr, err := parser.NewParser(parser.Options{}).ParseExpr(text)
			check(b, err)
			o := Options{Grid: Grid{at, at, 1}, Lookback: 5 * minute}
			q := Question{Leaves: Find(&expr, o), Tenant: "t", Pieces: days.Wholes(all), MaxSamples: math.MaxInt64}
			used := time.Duration(0)
			for b.Loop() {
				runtime.GC() // twice, as between the queries of a server: pools are empty
				runtime.GC()
				before := cpu(b)
				results, _, err := Evaluate(b.Context(), r, q)
				used += cpu(b) - before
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
	objects, all := fleet(b, 96, n)
	r := days.NewReader(objects, 1<<30, nil)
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
			expr, err := parser.NewParser(parser.Options{}).ParseExpr(c.text)
			check(b, err)
			o := Options{Grid: Grid{begin + day, begin + n*day, c.step}, Lookback: 5 * minute}
			if c.step == 0 {
				o.Grid = Grid{begin + n*day, begin + n*day, 1}
			}
			q := Question{Leaves: Find(&expr, o), Tenant: "t", Pieces: days.Wholes(all), MaxSamples: math.MaxInt64}
			before := cpu(b)
			for b.Loop() {
				results, _, err := Evaluate(b.Context(), r, q)
				check(b, err)
				if len(results[0]) == 0 {
					b.Fatal("no result")
				}
			}
			b.ReportMetric(float64((cpu(b)-before).Milliseconds())/float64(b.N), "cpu-ms/op")
		})
	}
}

// cpu returns what the process has used so far.
func cpu(b *testing.B) time.Duration {
	var r syscall.Rusage
	check(b, syscall.Getrusage(syscall.RUSAGE_SELF, &r))
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}
