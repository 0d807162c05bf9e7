package querier_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/pkg/tenant"
)

// BenchmarkLongQueries queries 30 days of 96 GPUs with one sample per minute. The pod label changes daily.
func BenchmarkLongQueries(b *testing.B) {
	const days = 30
	s := newServer(b, nil)
	for d := range int64(days) {
		from, to := midnight+d*day, midnight+(d+1)*day
		dir := s.Upload(func(app storage.AppenderV2) {
			for gpu := range int64(96) {
				pairs := []string{
					"cluster", fmt.Sprint("c", gpu/48), "gpu", fmt.Sprint(gpu), "pod", fmt.Sprint("pod-", d, "-", gpu),
				}
				util := labels.FromStrings(append(pairs, "__name__", "util")...)
				energy := labels.FromStrings(append(pairs, "__name__", "energy_total")...)
				for at := from + 1; at < to; at += minute {
					mustAppend(b, app, util, at, float64(at/minute*(gpu+7)%101))
					mustAppend(b, app, energy, at, float64((at-from)*(gpu+400)/1000))
				}
			}
		})
		s.writeBlock(from, to, dir)
	}
	ctx := tenant.NewContext(b.Context(), testTenant)
	end := time.UnixMilli(midnight + days*day)
	for _, q := range []struct {
		text string
		step time.Duration // 0 for an instant query.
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
			before := cpuTime(b)
			for b.Loop() {
				query, err := s.Querier.Engine().NewInstantQuery(ctx, s.Querier.Queryable(), nil, q.text, end)
				if q.step > 0 {
					query, err = s.Querier.Engine().NewRangeQuery(ctx, s.Querier.Queryable(), nil,
						q.text, end.Add(-(days-1)*24*time.Hour), end, q.step)
				}
				if err != nil {
					b.Fatal(err)
				}
				if result := query.Exec(ctx); result.Err != nil || result.Value.String() == "" {
					b.Fatal(result)
				}
				query.Close()
			}
			b.ReportMetric(float64((cpuTime(b)-before).Milliseconds())/float64(b.N), "cpu-ms/op")
		})
	}
}

// BenchmarkExpiredQueries queries 12 days of 16 GPUs, scraped every 15 seconds, of which only aggregates remain.
func BenchmarkExpiredQueries(b *testing.B) {
	const days = 12
	s := newServer(b, nil)
	for from := midnight; from < midnight+days*day; from += day {
		s.writeBlock(from, from+day, s.Upload(func(app storage.AppenderV2) {
			for gpu := range int64(16) {
				ls := labels.FromStrings("__name__", "util", "gpu", fmt.Sprint(gpu))
				for at := from + 1; at < from+day; at += 15 * second {
					mustAppend(b, app, ls, at, float64(at/second*(gpu+7)%101))
				}
			}
		}))
	}
	s.downsampleAll()
	s.compactMonth()
	s.setRetention(30, downsampledOnly)
	ctx := tenant.NewContext(b.Context(), testTenant)
	end := time.UnixMilli(midnight + days*day)
	for _, text := range []string{
		"sum(sum_over_time((util < bool 5)[12d:1m]))", "sum(sum_over_time((util < bool 5)[11d:1m] offset 7m))",
		"sum(quantile_over_time(0.95, util[12d]))", "sum(max_over_time(avg_over_time(util[1h])[12d:1h]))",
		"sum(avg_over_time(util[11d] offset 7m))", "sum(max_over_time(rate(util[5m])[12d:1h]))",
		"sum(max_over_time(util[12d:1m]))", "sum(stddev_over_time(util[12d])) or vector(0)",
	} {
		b.Run(text, func(b *testing.B) {
			before := cpuTime(b)
			for b.Loop() {
				query, err := s.Querier.Engine().NewInstantQuery(ctx, s.Querier.Queryable(), nil, text, end)
				if err != nil {
					b.Fatal(err)
				}
				if result := query.Exec(ctx); result.Err != nil || result.Value.String() == "" {
					b.Fatal(result)
				}
				query.Close()
			}
			b.ReportMetric(float64((cpuTime(b)-before).Microseconds())/1000/float64(b.N), "cpu-ms/op")
		})
	}
}

// BenchmarkEngineOverBlocks runs queries that need every raw sample, over one day of 1,500 GPUs.
func BenchmarkEngineOverBlocks(b *testing.B) {
	s := newServer(b, nil)
	dir := s.Upload(func(app storage.AppenderV2) {
		for gpu := range int64(1500) {
			for metric := range int64(4) {
				ls := labels.FromStrings("__name__", fmt.Sprint("metric_", metric), "cluster", fmt.Sprint("c", gpu/750),
					"node", fmt.Sprint("n", gpu/8), "UUID", fmt.Sprintf("GPU-%x", gpu*7919%1500),
					"gpu", fmt.Sprint(gpu%8), "pod", fmt.Sprint("pod-", gpu))
				for at := midnight + 1; at < midnight+day; at += minute {
					mustAppend(b, app, ls, at, float64(at/minute*(gpu+7)%101))
				}
			}
		}
	})
	s.writeBlock(midnight, midnight+day, dir)
	ctx := tenant.NewContext(b.Context(), testTenant)
	for _, text := range []string{
		"sum(timestamp(metric_1))", `count({node="n7"})`, `{node="n7"}[1d]`, "sum(increase(metric_1[1d] anchored))",
	} {
		b.Run(text, func(b *testing.B) {
			b.ReportAllocs()
			before := cpuTime(b)
			for b.Loop() {
				query, err := s.Querier.Engine().NewInstantQuery(ctx, s.Querier.Queryable(), nil,
					text, time.UnixMilli(midnight+day-1))
				if err != nil {
					b.Fatal(err)
				}
				if result := query.Exec(ctx); result.Err != nil || result.Value.String() == "" {
					b.Fatal(result)
				}
				query.Close()
			}
			b.ReportMetric(float64((cpuTime(b)-before).Microseconds())/1000/float64(b.N), "cpu-ms/op")
		})
	}
}
