package e2e

import (
	"bufio"
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/stretchr/testify/require"
)

// TestEndToEndPrometheus has two Prometheus servers scrape a simulated fleet and write to separate Varve tenants:
// Debian's 2.x with remote write 1.0, and the current version with 2.0. Varve is killed and restarted halfway. It must
// end up with every sample they have, and return the same results as the current Prometheus for the query corpus.
func TestEndToEndPrometheus(t *testing.T) {
	t.Parallel()
	old := toolPath(t, "prometheus-2")
	current := toolPath(t, "prometheus-3")
	scrapeFor := 5 * time.Minute
	if testing.Short() {
		scrapeFor = 10 * time.Second
	}

	fleetAddr := freeAddress(t)
	fleet := startProcess(t, filepath.Join(binDir, "fleetgen"), "serve", "--listen="+fleetAddr,
		"--nodes=3", "--gpus-per-node=4",
		"--garbage=0", // Varve would divert out-of-range readings to another metric, unlike Prometheus.
		"--collect=2s", "--interval=1s", "--mig=0.3", "--inference=0.5", "--churn=200")
	varveAddr := freeAddress(t)
	dir := t.TempDir()
	varve := startVarveAt(t, varveAddr, dir)

	// Prometheus 2.42 does not send the configured headers, so it writes to the default tenant.
	trainer := startTrainer(t)
	prom2 := startPrometheus(t, old, fleetAddr, trainer, varveAddr, "anonymous", "", "",
		"--enable-feature=exemplar-storage,native-histograms")
	prom3 := startPrometheus(t, current, fleetAddr, trainer, varveAddr, "current",
		"protobuf_message: io.prometheus.write.v2.Request", "scrape_native_histograms: true",
		"--enable-feature=promql-experimental-functions,promql-binop-fill-modifiers",
		"--enable-feature=metadata-wal-records,exemplar-storage")

	scrape := func(d time.Duration) { // On a busy machine, targets start late and scrapes time out.
		from := time.Now()
		time.Sleep(d)
		for _, p := range []*server{prom2, prom3} {
			waitFor(t, "all targets have been scraped three times", func() bool {
				const query = `min(sum_over_time(up[%dms])) >= 3 and count(up{job="dcgm-exporter"})`
				return len(p.instant(fmt.Sprintf(query, time.Since(from).Milliseconds()+1), time.Now())) > 0
			})
		}
	}
	scrape(0)
	start := time.Now()
	scrape(scrapeFor / 2)
	varve.kill()
	varve = startVarveAt(t, varveAddr, dir)
	scrape(scrapeFor / 2)
	end := time.Now().Truncate(time.Second).Add(-500 * time.Millisecond)
	window := int(end.Sub(start).Seconds()) + 10
	instantParams := func(query string) url.Values { return url.Values{"query": {query}, "time": {formatTime(end)}} }
	rangeParams := func(params url.Values) url.Values {
		params.Set("start", formatTime(start))
		params.Set("end", formatTime(end))
		return params
	}

	for _, side := range []struct {
		reference *server
		tenant    string
	}{{prom2, "anonymous"}, {prom3, "current"}} {
		reference := side.reference
		actual := varve.withTenant(side.tenant)
		waitFor(t, "all scrapes in the compared range complete", func() bool {
			return len(reference.instant("up", time.Now())) > 0 &&
				len(reference.instant("timestamp(up) <= "+formatTime(end), time.Now())) == 0
		})
		raw := fmt.Sprintf(`{__name__=~".+"}[%ds]`, window)
		want := countSamples(reference.instant(raw, end))
		waitFor(t, fmt.Sprintf("all %d samples of tenant %s arrive", want, side.tenant), func() bool {
			return countSamples(actual.instant(raw, end)) >= want
		})
		compareResponses(t, reference, actual, "/api/v1/query", instantParams(raw))
		for _, path := range []string{"/api/v1/labels", "/api/v1/label/__name__/values", "/api/v1/label/UUID/values"} {
			compareResponses(t, reference, actual, path, rangeParams(url.Values{}))
		}
		matchers := url.Values{"match[]": {`{__name__=~"DCGM_FI_DEV_(GPU_TEMP|POWER_USAGE)"}`, "up"}}
		compareResponses(t, reference, actual, "/api/v1/series", rangeParams(matchers))
		t.Logf("%s: compared %d samples", side.tenant, want)
		histograms := actual.instant(fmt.Sprintf(`step_seconds[%ds]`, window), end)
		require.NotZero(t, countHistograms(histograms), "no native histograms were stored")

		exemplars := rangeParams(url.Values{"query": {"steps_total"}})
		waitFor(t, "the exemplars of tenant "+side.tenant+" arrive", func() bool {
			want := countExemplars(t, reference.get("/api/v1/query_exemplars", exemplars))
			got := countExemplars(t, actual.get("/api/v1/query_exemplars", exemplars))
			return want > 0 && got >= want
		})
		compareResponses(t, reference, actual, "/api/v1/query_exemplars", exemplars)
	}

	// Some queries read samples after their evaluation time: a smoothed range looks for the next sample of a series, and
	// the series of an idle GPU can return at any time. Both servers have the same ones only once the fleet is silent.
	fleet.kill()
	for _, s := range []*server{prom3, varve.withTenant("current")} {
		waitFor(t, "the last scrapes of the fleet arrive", func() bool {
			return len(s.instant(`max(up{job="dcgm-exporter"}) == 0`, time.Now())) > 0
		})
	}

	queries := corpus(t)
	nonEmpty := 0
	for _, query := range queries {
		// Prometheus breaks ties by the order in which series were created, so compare only what ties cannot affect.
		if strings.HasPrefix(query.text, "topk") || strings.HasPrefix(query.text, "bottomk") {
			query.text = fmt.Sprintf(`count_values("value", %s)`, query.text)
		} else if strings.HasPrefix(query.text, "limitk") {
			query.text = fmt.Sprintf("count(%s)", query.text)
		}
		n := compareResponses(t, prom3, varve.withTenant("current"), "/api/v1/query", instantParams(query.text))
		if !query.instant {
			params := rangeParams(url.Values{"query": {query.text}, "step": {"3"}})
			n += compareResponses(t, prom3, varve.withTenant("current"), "/api/v1/query_range", params)
		}
		if n > 0 {
			nonEmpty++
		}
	}
	t.Logf("compared %d queries, %d with results", len(queries), nonEmpty)
	require.Greater(t, len(queries), 120)
	require.Greater(t, nonEmpty, 120, "too few queries returned data")

	for _, tenant := range []string{"anonymous", "current"} {
		var metadata map[string][]map[string]string
		waitFor(t, "the metadata of tenant "+tenant+" arrives", func() bool {
			resp := varve.withTenant(tenant).get("/api/v1/metadata", url.Values{"metric": {"DCGM_FI_DEV_GPU_TEMP"}})
			mustUnmarshal(t, resp.Data, &metadata)
			return len(metadata["DCGM_FI_DEV_GPU_TEMP"]) > 0
		})
		require.Equal(t, "gauge", metadata["DCGM_FI_DEV_GPU_TEMP"][0]["type"], tenant)
	}
	varve.interrupt()
}

// startTrainer simulates a training job. It exposes a native histogram and a counter with exemplars, which the fleet's
// exporters do not have.
func startTrainer(t *testing.T) (addr string) {
	registry := prometheus.NewRegistry()
	steps := promauto.With(registry).NewCounter(prometheus.CounterOpts{Name: "steps_total"})
	seconds := promauto.With(registry).NewHistogram(prometheus.HistogramOpts{
		Name: "step_seconds", NativeHistogramBucketFactor: 1.1,
	})
	handler := promhttp.HandlerFor(registry, promhttp.HandlerOpts{EnableOpenMetrics: true})
	var scrapes atomic.Int64
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		n := scrapes.Add(1)
		steps.(prometheus.ExemplarAdder).AddWithExemplar(1, prometheus.Labels{"trace_id": fmt.Sprint(n)})
		seconds.Observe(float64(n))
		handler.ServeHTTP(w, r)
	}))
	t.Cleanup(s.Close)
	return s.Listener.Addr().String()
}

// startPrometheus starts a Prometheus that scrapes the fleet and the trainer and writes to Varve. write and scrape are
// additional YAML lines for the remote write configuration and the trainer's scrape job, respectively.
// A nonempty write is taken to select remote write 2.0, and so turns off the separate metadata requests of 1.0.
func startPrometheus(
	t *testing.T, binary, fleetAddr, trainerAddr, varveAddr, tenant, write, scrape string, args ...string,
) *server {
	t.Helper()
	config := fmt.Sprintf(`
global: {scrape_interval: 1s, scrape_timeout: 900ms}
scrape_configs:
  - job_name: dcgm-exporter
    http_sd_configs: [{url: "http://%s/sd", refresh_interval: 1s}]
  - job_name: trainer
    static_configs: [{targets: [%q]}]
    %s
remote_write:
  - url: http://%s/api/v1/write
    headers: {X-Scope-OrgID: %s}
    send_exemplars: true
    send_native_histograms: true
    queue_config: {batch_send_deadline: 200ms, max_backoff: 500ms, max_shards: 1}
    metadata_config: {send: %v, send_interval: 2s}
    %s
`, fleetAddr, trainerAddr, scrape, varveAddr, tenant, write == "", write)
	return startPrometheusWith(t, binary, config, args...)
}

// startPrometheusWith starts a Prometheus with the given configuration, and waits until it is ready.
func startPrometheusWith(t *testing.T, binary, config string, args ...string) *server {
	t.Helper()
	dir := t.TempDir()
	file := filepath.Join(dir, "prometheus.yml")
	require.NoError(t, os.WriteFile(file, []byte(config), 0o666))
	addr := freeAddress(t)
	s := &server{url: "http://" + addr}
	s.process = startProcess(t, binary, append([]string{
		"--config.file=" + file, "--storage.tsdb.path=" + filepath.Join(dir, "data"), "--web.listen-address=" + addr,
	}, args...)...)
	s.waitReady()
	return s
}

// compareResponses sends a request to both servers and reports a test error if the data, error or annotations differ.
// It returns the number of results.
func compareResponses(t *testing.T, reference, actual *server, path string, params url.Values) int {
	t.Helper()
	want, got := reference.get(path, params), actual.get(path, params)
	// The series named in an error depend on the order in which they were read.
	wantError, _, _ := strings.Cut(want.Error, "{")
	gotError, _, _ := strings.Cut(got.Error, "{")
	if want.Status != got.Status || want.ErrorType != got.ErrorType || wantError != gotError {
		t.Errorf("%s %s: got %s %s %s, want %s %s %s", path, params.Get("query"),
			got.Status, got.ErrorType, got.Error, want.Status, want.ErrorType, want.Error)
		return 0
	}
	if want.Status != "success" {
		return 0 // Both returned the same error.
	}
	ordered := strings.HasPrefix(params.Get("query"), "sort")
	wantList, n := canonicalResults(t, want.Data, ordered)
	gotList, _ := canonicalResults(t, got.Data, ordered)
	if !slices.EqualFunc(wantList, gotList, nearlyEqual) {
		i := 0
		for i < min(len(wantList), len(gotList)) && nearlyEqual(wantList[i], gotList[i]) {
			i++
		}
		t.Errorf("%s %s: got %d results, want %d; first difference at %d:\ngot  %s\nwant %s",
			path, params.Encode(), len(gotList), len(wantList), i, element(gotList, i), element(wantList, i))
	}
	require.ElementsMatch(t, want.Warnings, got.Warnings, "%s %s: warnings", path, params.Get("query"))
	for _, infos := range [][]string{want.Infos, got.Infos} {
		for i := range infos {
			infos[i] = monotonicityCount.ReplaceAllString(infos[i], "")
		}
	}
	require.ElementsMatch(t, want.Infos, got.Infos, "%s %s: infos", path, params.Get("query"))
	return n
}

// monotonicityCount matches the number of samples in the annotation about nonmonotonic buckets, which Prometheus counts
// several times.
var monotonicityCount = regexp.MustCompile(`, over -?\d+ samples`)

// quotedNumber matches a sample value in a JSON response.
var quotedNumber = regexp.MustCompile(`"[-+]?[0-9]+(\.[0-9]+)?(e[-+]?[0-9]+)?"`)

// nearlyEqual reports whether two JSON results are equal, allowing for rounding errors from the order of summation.
func nearlyEqual(a, b string) bool {
	if a == b {
		return true
	}
	if quotedNumber.ReplaceAllString(a, "") != quotedNumber.ReplaceAllString(b, "") {
		return false
	}
	as, bs := quotedNumber.FindAllString(a, -1), quotedNumber.FindAllString(b, -1)
	return slices.EqualFunc(as, bs, func(a, b string) bool {
		x, errX := strconv.ParseFloat(strings.Trim(a, `"`), 64)
		y, errY := strconv.ParseFloat(strings.Trim(b, `"`), 64)
		return errX == nil && errY == nil && math.Abs(x-y) <= 1e-9*max(math.Abs(x), math.Abs(y), 1e-3)
	})
}

func element(list []string, i int) string {
	if i >= len(list) {
		return "<none>"
	}
	return list[i][:min(len(list[i]), 400)]
}

// canonicalResults converts response data to a comparable list with one string per result, and returns the number of
// results. The list is sorted unless ordered is set.
func canonicalResults(t *testing.T, data json.RawMessage, ordered bool) (list []string, n int) {
	t.Helper()
	var results []json.RawMessage
	if json.Unmarshal(data, &results) != nil { // Queries return an object, and the other endpoints a list.
		var typed struct {
			Type   string          `json:"resultType"`
			Result json.RawMessage `json:"result"`
		}
		mustUnmarshal(t, data, &typed)
		if typed.Type == "scalar" || typed.Type == "string" {
			return []string{typed.Type, string(typed.Result)}, 1
		}
		mustUnmarshal(t, typed.Result, &results)
		list = append(list, "type "+typed.Type)
	}
	start := len(list)
	for i, r := range results {
		// Series with equal values may appear in any order.
		if ordered && i > 0 && vectorValue(t, r) != vectorValue(t, results[i-1]) {
			slices.Sort(list[start:])
			start = len(list)
		}
		list = append(list, string(r))
	}
	slices.Sort(list[start:])
	return list, len(results)
}

// vectorValue returns the value of one element of an instant vector.
func vectorValue(t *testing.T, result json.RawMessage) string {
	var one struct{ Value [2]json.RawMessage }
	mustUnmarshal(t, result, &one)
	return string(one.Value[1])
}

type corpusQuery struct {
	text    string
	instant bool // Whether to run it only as an instant query.
}

// corpus returns the PromQL queries in querier/testdata/queries.txt.
func corpus(t *testing.T) []corpusQuery {
	t.Helper()
	f, err := os.Open(filepath.Join("..", "querier", "testdata", "queries.txt"))
	require.NoError(t, err)
	defer f.Close()
	var queries []corpusQuery
	lines := bufio.NewScanner(f)
	for lines.Scan() {
		line := strings.TrimSpace(lines.Text())
		if line == "" || strings.HasPrefix(line, "#") {
			continue
		}
		query, instant := strings.CutPrefix(line, "instant ")
		queries = append(queries, corpusQuery{text: query, instant: instant})
	}
	require.NoError(t, lines.Err())
	return queries
}

func countSamples(matrix []resultSeries) int {
	n := countHistograms(matrix)
	for _, p := range matrix {
		n += len(p.Values)
	}
	return n
}

func countHistograms(matrix []resultSeries) (n int) {
	for _, p := range matrix {
		n += len(p.Histograms)
	}
	return n
}

func countExemplars(t *testing.T, resp apiResponse) (n int) {
	t.Helper()
	var list []struct{ Exemplars []json.RawMessage }
	mustUnmarshal(t, resp.Data, &list)
	for _, s := range list {
		n += len(s.Exemplars)
	}
	return n
}

// formatTime formats a timestamp for the HTTP API, with millisecond precision.
func formatTime(at time.Time) string { return fmt.Sprintf("%.3f", float64(at.UnixMilli())/1000) }
