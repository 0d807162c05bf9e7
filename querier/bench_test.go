package querier_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// fillPower appends 1,000 series from a single HA replica, with a sample every 15 s in [from, to).
func fillPower(app storage.AppenderV2, from, to int64) {
	for i := range 1000 {
		ls := labels.FromStrings("__name__", "power", "cluster", fmt.Sprint(i%10), "gpu", fmt.Sprint(i%8),
			"node", fmt.Sprintf("node-%04d", i/8), "prometheus_replica", "a")
		var ref storage.SeriesRef
		for at := from; at < to; at += 15_000 {
			ref, _ = app.Append(ref, ls, 0, at, float64(at/15_000%97)+float64(i), nil, nil, storage.AppendV2Options{})
		}
	}
}

// discard is an http.ResponseWriter that drops the body.
type discard struct {
	header http.Header
	code   int
}

func (d *discard) Header() http.Header         { return d.header }
func (d *discard) WriteHeader(code int)        { d.code = code }
func (d *discard) Write(p []byte) (int, error) { return len(p), nil }

// BenchmarkQuery compares the engine over a plain TSDB, the engine over the querier (the same TSDB and an empty
// bucket), and the full HTTP path.
func BenchmarkQuery(b *testing.B) {
	s := newServer(b, nil)
	queriertest.Fill(b, s.Ingester.DB, func(app storage.AppenderV2) { fillPower(app, base, base+hour) })
	ctx := tenant.NewContext(context.Background(), testTenant)
	queries := []struct{ name, text string }{
		{"select", "power"},
		{"rate", "sum by (cluster) (rate(power[5m]))"},
	}
	kinds := []struct {
		name string
		step time.Duration
	}{{"instant", 0}, {"range", 30 * time.Second}}
	start, end := time.UnixMilli(base+hour/2), time.UnixMilli(base+hour-1)
	for _, q := range queries {
		for _, k := range kinds {
			run := func(b *testing.B, store storage.Queryable) {
				b.ReportAllocs()
				for b.Loop() {
					var query promql.Query
					var err error
					if k.step == 0 {
						query, err = s.Querier.Engine().NewInstantQuery(ctx, store, nil, q.text, end)
					} else {
						query, err = s.Querier.Engine().NewRangeQuery(ctx, store, nil, q.text, start, end, k.step)
					}
					if err != nil {
						b.Fatal(err)
					}
					if result := query.Exec(ctx); result.Err != nil {
						b.Fatal(result.Err)
					}
					query.Close()
				}
			}
			name := q.name + "/" + k.name
			b.Run(name+"/engine over TSDB", func(b *testing.B) { run(b, s.Ingester.DB) })
			b.Run(name+"/engine over querier", func(b *testing.B) { run(b, s.Querier.Queryable()) })
			b.Run(name+"/HTTP over querier", func(b *testing.B) {
				form := url.Values{"query": {q.text}, "time": {queriertest.Seconds(end.UnixMilli())}}
				path := "/api/v1/query?"
				if k.step > 0 {
					form = queriertest.RangeParams(start.UnixMilli(), end.UnixMilli(), "query", q.text, "step", "30")
					path = "/api/v1/query_range?"
				}
				r := httptest.NewRequest(http.MethodGet, path+form.Encode(), nil)
				b.ReportAllocs()
				for b.Loop() {
					w := &discard{header: http.Header{}}
					s.Handler.ServeHTTP(w, r)
					if w.code != http.StatusOK {
						b.Fatal(w.code)
					}
				}
			})
		}
	}
}

// BenchmarkQueryHeadAndBucket queries a range that is split between the head and a block in the bucket.
func BenchmarkQueryHeadAndBucket(b *testing.B) {
	s := newServer(b, nil)
	s.Upload(func(app storage.AppenderV2) { fillPower(app, base, base+hour/2) })
	queriertest.Fill(b, s.Ingester.DB, func(app storage.AppenderV2) {
		fillPower(app, base+hour/2-10*60_000, base+hour)
	})
	ctx := tenant.NewContext(context.Background(), testTenant)
	b.ReportAllocs()
	for b.Loop() {
		query, err := s.Querier.Engine().NewRangeQuery(ctx, s.Querier.Queryable(), nil,
			"sum by (cluster) (rate(power[5m]))", time.UnixMilli(base), time.UnixMilli(base+hour), time.Minute)
		if err != nil {
			b.Fatal(err)
		}
		if result := query.Exec(ctx); result.Err != nil {
			b.Fatal(result.Err)
		}
		query.Close()
	}
}

// BenchmarkLabelValues fetches the 500 values of a label across 250,000 series, as a Grafana variable would.
func BenchmarkLabelValues(b *testing.B) {
	s := newServer(b, nil)
	queriertest.Fill(b, s.Ingester.DB, func(app storage.AppenderV2) {
		for i := range 250_000 {
			ls := labels.FromStrings("__name__", "power", "gpu", fmt.Sprint(i), "node", fmt.Sprint(i%500))
			mustAppend(b, app, ls, base, 1)
		}
	})
	for name, form := range map[string]url.Values{
		"matcher":           {"match[]": {"power"}},
		"matcher and range": queriertest.RangeParams(base, base+hour, "match[]", "power"),
		"matcher and limit": {"match[]": {"power"}, "limit": {"100"}},
	} {
		b.Run(name, func(b *testing.B) {
			r := httptest.NewRequest(http.MethodGet, "/api/v1/label/node/values?"+form.Encode(), nil)
			for b.Loop() {
				w := &discard{header: http.Header{}}
				s.Handler.ServeHTTP(w, r)
				if w.code != http.StatusOK {
					b.Fatal(w.code)
				}
			}
		})
	}
}
