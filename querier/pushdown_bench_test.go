package querier_test

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/pkg/tenant"
)

// BenchmarkLongQueries asks about 30 days of 96 GPUs, on which another pod runs each day, with a
// sample a minute.
func BenchmarkLongQueries(b *testing.B) {
	const days, midnight = 30, base + 2*hour
	s := serve(b, nil)
	for d := range int64(days) {
		from, to := midnight+d*day, midnight+(d+1)*day
		dir := s.Upload(func(app storage.AppenderV2) {
			for gpu := range int64(96) {
				of := []string{"cluster", fmt.Sprint("c", gpu/48), "gpu", fmt.Sprint(gpu), "pod", fmt.Sprint("pod-", d, "-", gpu)}
				util, energy := labels.FromStrings(append(of, "__name__", "util")...), labels.FromStrings(append(of, "__name__", "energy_total")...)
				for at := from + 1; at < to; at += minute {
					check(b, app, util, at, float64(at/minute*(gpu+7)%101))
					check(b, app, energy, at, float64((at-from)*(gpu+400)/1000))
				}
			}
		})
		s.writeDay(from, to, dir)
	}
	ctx := tenant.NewContext(b.Context(), fleet)
	end := time.UnixMilli(midnight + days*day)
	for _, q := range []struct {
		text string
		step time.Duration
	}{
		{"max_over_time(sum by (cluster) (rate(energy_total[5m]))[30d:1h])", 0},
		{"sum by (cluster) (sum_over_time((util < bool 5)[30d:1m]))", 0},
		{"max_over_time(util[30d:1m])", 0},
		{"sum by (cluster) (max_over_time(util[1d:5m]))", 24 * time.Hour},
		{"avg_over_time(util[1d] @ end())", 24 * time.Hour},
		{"sum by (cluster) (avg_over_time(util[30d] @ end()))", 24 * time.Hour},
	} {
		b.Run(q.text, func(b *testing.B) {
			b.ReportAllocs()
			before := cpu(b)
			for b.Loop() {
				query, err := s.Querier.Engine().NewInstantQuery(ctx, s.Querier.Queryable(), nil, q.text, end)
				if q.step > 0 {
					query, err = s.Querier.Engine().NewRangeQuery(ctx, s.Querier.Queryable(), nil, q.text, end.Add(-(days-1)*24*time.Hour), end, q.step)
				}
				if err != nil {
					b.Fatal(err)
				}
				if result := query.Exec(ctx); result.Err != nil || result.Value.String() == "" {
					b.Fatal(result)
				}
				query.Close()
			}
			b.ReportMetric(float64((cpu(b)-before).Milliseconds())/float64(b.N), "cpu-ms/op")
		})
	}
}

func check(b testing.TB, app storage.AppenderV2, ls labels.Labels, at int64, v float64) {
	if _, err := app.Append(0, ls, 0, at, v, nil, nil, storage.AppendV2Options{}); err != nil {
		b.Fatal(err)
	}
}

// cpu returns what the process has used so far.
func cpu(b *testing.B) time.Duration {
	var r syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &r); err != nil {
		b.Fatal(err)
	}
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}

// BenchmarkAnyQuery asks where the engine reads samples itself: a day of 1,500 GPUs.
func BenchmarkAnyQuery(b *testing.B) {
	const midnight = base + 2*hour
	s := serve(b, nil)
	dir := s.Upload(func(app storage.AppenderV2) {
		for gpu := range int64(1500) {
			for metric := range int64(4) {
				ls := labels.FromStrings("__name__", fmt.Sprint("metric_", metric), "cluster", fmt.Sprint("c", gpu/750), "node", fmt.Sprint("n", gpu/8),
					"UUID", fmt.Sprintf("GPU-%x", gpu*7919%1500), "gpu", fmt.Sprint(gpu%8), "pod", fmt.Sprint("pod-", gpu))
				for at := midnight + 1; at < midnight+day; at += minute {
					check(b, app, ls, at, float64(at/minute*(gpu+7)%101))
				}
			}
		}
	})
	s.writeDay(midnight, midnight+day, dir)
	ctx := tenant.NewContext(b.Context(), fleet)
	for _, text := range []string{
		"sum(timestamp(metric_1))", `count({node="n7"})`, `{node="n7"}[1d]`, "sum(increase(metric_1[1d] anchored))",
	} {
		b.Run(text, func(b *testing.B) {
			b.ReportAllocs()
			before := cpu(b)
			for b.Loop() {
				query, err := s.Querier.Engine().NewInstantQuery(ctx, s.Querier.Queryable(), nil, text, time.UnixMilli(midnight+day-1))
				if err != nil {
					b.Fatal(err)
				}
				if result := query.Exec(ctx); result.Err != nil || result.Value.String() == "" {
					b.Fatal(result)
				}
				query.Close()
			}
			b.ReportMetric(float64((cpu(b)-before).Microseconds())/1000/float64(b.N), "cpu-ms/op")
		})
	}
}
