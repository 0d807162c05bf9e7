package querier_test

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/storage/remote"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// A restriction and a list of tenants both define a view of the stored series. The helpers in this file check that
// every endpoint responds as it would for a single tenant that stores exactly the series of the view.
// A restriction is a selector that limits what a credential may read. A layout is a way to store the data, and a mode
// is a way to execute a query; see oracle_test.go.

// view returns a client of s whose requests have a restriction, unless selector is empty, and the given tenants.
func (s *server) view(selector string, tenants ...string) *server {
	var matchers block.Selector
	if selector != "" {
		require.NoError(s.T, matchers.UnmarshalText([]byte(selector)))
	}
	client := s.client()
	web := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx := auth.NewContext(tenant.NewContext(r.Context(), tenants...), &auth.Principal{Matchers: matchers})
		client.API().ServeHTTP(w, r.WithContext(ctx))
	}))
	s.T.Cleanup(web.Close)
	client.URL = web.URL
	return client
}

// client returns a client of the current querier of s, which later calls to Listen do not affect.
func (s *server) client() *server {
	return &server{Server: &queriertest.Server{T: s.T, URL: s.URL, API: s.API, Registry: s.Registry}}
}

// viewData returns a sparser version of the oracle's data, and series with renamed labels and metrics.
func viewData(rng *rand.Rand) []oracleSeries {
	b := &oracleBuilder{rng: rng, series: oracleData(rng)}
	const upgrade = base + 40*hour
	value := func() point { return point{v: float64(rng.IntN(90))} }
	for i := range 4 {
		host := fmt.Sprint("n", i)
		cluster := string(rune('a' + i%2))
		b.add(b.scrapes(base, upgrade, minute), value, temp, "Hostname", host, "cluster", cluster)
		// The upgrade renames Hostname on all hosts, and the metric on n2 and n3.
		b.add(b.scrapes(upgrade, oracleEnd, minute), value, []string{temp, tempCelsius}[i/2],
			"hostname", host, "cluster", cluster)
		b.add(b.scrapes(base, oracleEnd, minute), value, "only_"+host,
			"Hostname", host, "cluster", cluster, "only_"+host, "1")
	}
	for _, cluster := range []string{"a", "b"} { // Reading both makes info() fail.
		b.add(b.scrapes(base, oracleEnd, minute), value, "target_info", "instance", "z", "job", "y", "cluster", cluster)
	}
	b.add(b.scrapes(base, oracleEnd, minute), value, "served_total", "instance", "z", "job", "y", "cluster", "a")

	// Keep only samples that are more than three minutes apart.
	for i, s := range b.series {
		b.series[i].samples = nil
		for _, p := range s.samples {
			if kept := b.series[i].samples; len(kept) == 0 || p.at-kept[len(kept)-1].at > 3*minute {
				b.series[i].samples = append(kept, p)
			}
		}
	}
	return withHAReplicas(b.series)
}

// newLayouts stores the series of each tenant in every layout, and returns the queriers of each. Unless allModes is
// set, it omits the oracleModes other than the default.
func newLayouts(t *testing.T, byTenant map[string][]oracleSeries, allModes bool) []oracleLayout {
	m := &oracleMatrix{t: t}
	for _, layout := range []string{"head", "uncompacted", "compacted"} {
		s := newServer(t, nil)
		s.Ingester.Others = map[string]*tsdb.DB{}
		for name, data := range byTenant {
			db := s.Ingester.DB
			headFrom := int64(0)
			if name != testTenant {
				db = queriertest.OpenDB(t, chunkenc.EncXOR2)
				s.Ingester.Others[name] = db
			}
			for to := midnight; layout != "head" && to <= lastMidnight; to += day {
				dir := blocktest.Write(t, func(app storage.AppenderV2) {
					appendOracle(t, app, data, func(p sample) bool { return p.at >= to-day && p.at < to })
				})
				buildtest.Upload(t, s.Bucket, name, dir, querier.DefaultConfig().ReplicaLabels...)
				headFrom = to
			}
			queriertest.Fill(t, db, func(app storage.AppenderV2) {
				appendOracle(t, app, data, func(p sample) bool { return p.at >= headFrom })
			})
			queriertest.Fill(t, db, func(app storage.AppenderV2) { appendExemplars(t, app, data) })
		}
		if layout == "compacted" {
			runCompactor(t)(s.Bucket)
		}
		if allModes {
			m.addLayout(layout, s)
		} else {
			m.layouts = append(m.layouts, oracleLayout{layout, map[string]*server{}})
		}
		queriers := m.layouts[len(m.layouts)-1].queriers
		queriers["default"] = s.client()
		// Federation returns only current samples, so it needs a querier whose clock is at the end of the data.
		s.Listen(func(_ *querier.Config, o *querier.Options) {
			o.Registerer = nil
			o.Now = func() time.Time { return time.UnixMilli(oracleEnd) }
		})
		if !testing.Short() || layout == "compacted" {
			queriers["federate"] = s.client()
		}
		if layout == "compacted" {
			s.setRetention(10, downsampledOnly)
			m.layouts = append(m.layouts, oracleLayout{"expired", map[string]*server{"default": s}})
		}
	}
	return m.layouts
}

// appendExemplars appends a last sample with an exemplar to each series of util.
func appendExemplars(t *testing.T, app storage.AppenderV2, data []oracleSeries) {
	for _, s := range data {
		if s.labels.Get("__name__") == "util" {
			e := exemplar.Exemplar{Labels: labels.FromStrings("trace", s.labels.Get("gpu")), Ts: oracleEnd + hour, HasTs: true}
			opts := storage.AppendV2Options{Exemplars: []exemplar.Exemplar{e}}
			_, err := app.Append(0, s.labels, 0, e.Ts, 1, nil, nil, opts)
			require.NoError(t, err)
		}
	}
}

// viewQueries returns random queries, and each of texts at times that read aggregates, raw samples and the head.
func viewQueries(t *testing.T, rng *rand.Rand, data []oracleSeries, texts ...string) []oracleQuery {
	gen := queryGenerator{rng}
	queries := append(gen.functionQueries(t), gen.listedQueries(t)...)
	rng.Shuffle(len(queries), func(i, j int) { queries[i], queries[j] = queries[j], queries[i] })
	queries = append(queries[:size(15, 150)], gen.randomQueries(data, size(5, 50))...)
	var listed []oracleQuery
	for _, text := range append(texts,
		`count by (__name__) ({__name__=~".+"})`, `util`, `util{cluster="b"}`, `absent(util{cluster="b"})`, `absent(nothing)`,
		`sum by (prometheus_replica) (util)`, `info(served_total{instance="z"})`,
		`sum(avg_over_time(util[1h]))`, `util / power_watts`, `sum(util) / on () group_right util`, `rate(native_int[1h])`,
		`sum_over_time((util > bool 50)[1d:1m])`, `quantile_over_time(time() % 7200 / 7200, util[1h])`,
		`rate(energy_total[1h] anchored)`, `util and on (gpu) power_watts{gpu="1"} @ end()`,
		temp, tempCelsius, temp+`{Hostname="n2"}`, temp+`{hostname!="n0"}`, `max by (hostname) (`+temp+`)`,
	) {
		listed = append(listed, oracleQuery{text, midnight, oracleEnd, time.Hour},
			oracleQuery{text: text, start: base + 41*hour + 7*minute})
	}
	return append(queries, subset(rng, listed, 2)...)
}

// requireSameView compares a view of stored with the layouts of reference, which store only the series of that view.
func requireSameView(
	t *testing.T, reference, stored []oracleLayout, view func(*server) *server, queries []oracleQuery, selectors ...string,
) {
	for i, layout := range stored {
		want := reference[i].queriers["default"]
		results := 0
		modes := slices.DeleteFunc(slices.Clone(oracleModes), func(mode string) bool { return layout.queriers[mode] == nil })
		if testing.Short() && layout.name != "expired" { // Each mode runs on one layout.
			// By layout: head, uncompacted and compacted.
			modes = [][]string{{"remote"}, {"default", "cache"}, {"default", "parts", "split"}}[i]
		}
		views := map[string]*server{}
		for mode, s := range layout.queriers {
			views[mode] = view(s)
		}
		for k, q := range queries {
			mode := modes[(k+i)%len(modes)]
			if mode == "cache" { // Cache the results with and without the view.
				layout.queriers[mode].execute(q)
				views[mode].execute(q)
			}
			w, g := want.execute(q), views[mode].execute(q)
			if cutsQueries(mode) {
				g = withPositionsOf(w, g)
			}
			if w.hasResult() {
				results++
			}
			if isDuplicateError(w) && isDuplicateError(g) { // Which duplicate is found first depends on the order of series.
				continue
			}
			if dependsOnRounding(q) {
				w.Data = g.Data
			}
			if strings.Contains(q.text, "info(") { // It returns series in the order of a map.
				w, g = sortedByLabels(w), sortedByLabels(g)
			}
			assert.Empty(t, diffResponses(w, g), "%s, %s: %s", layout.name, mode, q)
		}
		// Guard against comparing only errors and empty results.
		require.Greater(t, results, len(queries)/4)
		for _, mode := range []string{"default", "remote"} {
			if slices.Contains(modes, mode) {
				requireSameLookups(t, layout.name+", "+mode, want, views[mode], selectors)
			}
		}
		if s := views["federate"]; s != nil {
			form := url.Values{"match[]": append(selectors, `{gpu="0"}`, temp)}
			w := reference[i].queriers["federate"].Get("/federate", form)
			require.Contains(t, w.Body, "util{")
			assert.Equal(t, w.Body, s.Get("/federate", form).Body)
		}
	}
	total := func(mode, metric, label string) (n float64) {
		for _, layout := range stored {
			if s := layout.queriers[mode]; s != nil {
				n += counterValue(t, s.Registry, metric, label)
			}
		}
		return n
	}
	require.Positive(t, total("cache", "varve_query_cache_requests_total", "hit"))
	require.Positive(t, total("parts", "varve_query_scans_total", "raw"))
	require.Positive(t, total("parts", "varve_query_scans_total", "downsampled"))
}

// requireSameLookups compares the responses of the endpoints other than PromQL and federation.
func requireSameLookups(t *testing.T, where string, want, got *server, selectors []string) {
	paths := []string{"labels", "series", "search/metric_names", "search/label_names", "search/label_values"}
	for _, name := range []string{
		"__name__", "cluster", "Hostname", "hostname", "prometheus_replica", "only_n1",
		tenant.Label, "original_" + tenant.Label,
	} {
		paths = append(paths, "label/"+name+"/values")
	}
	for k, selector := range append(selectors, "", `util{prometheus_replica!="a"}`, `{cluster="b"}`, `{hostname="n2"}`) {
		for i, variant := range []struct {
			start  int64
			params []string
		}{
			{},
			{start: lastMidnight - day, params: []string{"dedup", "false", "aliases", "false"}},
			{params: []string{"limit", "2"}},
		} {
			if testing.Short() && i != k%3 {
				continue
			}
			form := queriertest.RangeParams(variant.start, oracleEnd+day, variant.params...)
			// All endpoints get the same form. label is for search/label_values, and query is for exemplars.
			form.Set("label", "cluster")
			form.Set("query", cmp.Or(selector, "util"))
			if selector != "" {
				form.Set("match[]", selector)
			}
			for _, path := range paths {
				w, g := want.Get("/api/v1/"+path, form), got.Get("/api/v1/"+path, form)
				if form.Has("limit") && path == "label/__name__/values" { // TSDB returns any of the values.
					w.Body, g.Body = fmt.Sprint(len(w.Strings(t))), fmt.Sprint(len(g.Strings(t)))
				} else if len(w.Warnings) > 1 { // Their order is random.
					w.Body, g.Body = string(w.Data), string(g.Data)
				}
				assert.ElementsMatch(t, w.Warnings, g.Warnings, "%s: %s?%s", where, path, form.Encode())
				assert.Equal(t, w.Body, g.Body, "%s: %s?%s", where, path, form.Encode())
			}
			assert.ElementsMatch(t, want.exemplars(form), got.exemplars(form), "%s: %s", where, form.Encode())
		}
	}
	require.NotEmpty(t, want.exemplars(url.Values{"query": {"util"}}))
	for _, kind := range queriertest.ReadResponseTypes {
		for _, dedup := range []string{"true", "false"} {
			w := want.readCounts(kind, "dedup", dedup, "allow_expired", "true")
			require.NotEmpty(t, w)
			assert.Equal(t, w, got.readCounts(kind, "dedup", dedup, "allow_expired", "true"), "%s: %s, %s", where, kind, dedup)
		}
	}
}

// exemplars returns the JSON of each series with exemplars.
func (s *server) exemplars(form url.Values) (series []string) {
	resp := s.Get("/api/v1/query_exemplars", form)
	require.Equal(s.T, http.StatusOK, resp.Code, resp.Body)
	var results []json.RawMessage
	require.NoError(s.T, json.Unmarshal(resp.Data, &results), resp.Body)
	for _, r := range results {
		series = append(series, string(r))
	}
	return series
}

// readCounts returns the labels and the number of samples of each series in a remote read across the last midnight.
func (s *server) readCounts(kind prompb.ReadRequest_ResponseType, params ...string) (series []string) {
	resp, body := s.RemoteRead(lastMidnight-hour, lastMidnight+hour, kind, params...)
	require.Equal(s.T, http.StatusOK, resp.StatusCode, string(body))
	if kind == prompb.ReadRequest_SAMPLES {
		decoded, err := snappy.Decode(nil, body)
		require.NoError(s.T, err)
		var response prompb.ReadResponse
		require.NoError(s.T, response.Unmarshal(decoded))
		for _, ts := range response.Results[0].Timeseries {
			series = append(series, fmt.Sprint(ts.Labels, len(ts.Samples)+len(ts.Histograms)))
		}
		return series
	}
	reader := remote.NewChunkedReader(bytes.NewReader(body), 1<<30, nil)
	set := remote.NewChunkedSeriesSet(reader, io.NopCloser(nil), lastMidnight-hour, lastMidnight+hour, func(error) {})
	for set.Next() {
		n := 0
		for it := set.At().Iterator(nil); it.Next() != chunkenc.ValNone; {
			n++
		}
		series = append(series, fmt.Sprint(set.At().Labels(), n))
	}
	require.NoError(s.T, set.Err())
	return series
}
