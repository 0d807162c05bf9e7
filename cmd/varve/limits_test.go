package main

import (
	"bytes"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/prompb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// limitedServer is a standalone server with a limits file. Its samples are timed in seconds from base.
type limitedServer struct {
	*server
	t    *testing.T
	file string
	base time.Time
}

func startLimited(t *testing.T, tenants string, args ...string) *limitedServer {
	s := &limitedServer{t: t, file: writeConfig(t, "tenants:\n"+tenants+"\n")}
	s.base = time.Now().Add(-time.Hour).Truncate(time.Second)
	s.server, _ = startServer(t, append(args, "--storage.path="+t.TempDir(), "--limits.file="+s.file)...)
	s.waitReady(t, 200, "ready")
	return s
}

func (s *limitedServer) reloadFile(content string) (int, string) {
	require.NoError(s.t, os.WriteFile(s.file, []byte(content), 0o666))
	return s.request(s.t, http.MethodPost, "/-/reload", "")
}

func (s *limitedServer) reload(tenants string) {
	s.t.Helper()
	code, text := s.reloadFile("tenants:\n" + tenants + "\n")
	require.Equal(s.t, 200, code, text)
}

type limitedResponse struct {
	code   int
	text   string
	header http.Header
}

func (s *limitedServer) post(tenant, path string, p remotewrite.Protocol, body []byte) limitedResponse {
	address := "http://" + s.listener.Addr().String() + path
	req, err := http.NewRequestWithContext(s.t.Context(), http.MethodPost, address, bytes.NewReader(body))
	require.NoError(s.t, err)
	remotewrite.SetRequestHeaders(req.Header, p)
	req.Header.Set("X-Scope-OrgID", tenant)
	resp, err := http.DefaultClient.Do(req)
	require.NoError(s.t, err)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	require.NoError(s.t, err)
	return limitedResponse{resp.StatusCode, string(text), resp.Header}
}

// write sends samples in the form "metric id second value". The value may be "stale", and the id "-" for none.
func (s *limitedServer) write(tenant string, samples ...string) limitedResponse {
	e := remotewrite.NewEncoder(remotewrite.Protocol2)
	for _, text := range samples {
		var metric, id string
		var second int64
		v := math.Float64frombits(value.StaleNaN)
		if _, err := fmt.Sscan(text, &metric, &id, &second, &v); !strings.HasSuffix(text, "stale") {
			require.NoError(s.t, err)
		}
		e.Series(series.FromStrings("__name__", metric, "id", strings.TrimPrefix(id, "-")))
		e.Sample(0, s.base.UnixMilli()+1000*second, v)
	}
	return s.post(tenant, "/api/v1/write", remotewrite.Protocol2, e.Snappy())
}

func (s *limitedServer) mustWrite(tenant string, samples ...string) limitedResponse {
	s.t.Helper()
	resp := s.write(tenant, samples...)
	require.Equal(s.t, 204, resp.code, resp.text)
	return resp
}

func (s *limitedServer) get(tenant, path string, pairs ...string) limitedResponse {
	params := url.Values{}
	for i := 0; i < len(pairs); i += 2 {
		params.Set(pairs[i], pairs[i+1])
	}
	return s.post(tenant, "/api/v1/"+path+"?"+params.Encode(), remotewrite.Protocol1, nil)
}

// query returns the response to an instant query at the given second.
func (s *limitedServer) query(tenant, query string, second int64) string {
	return s.get(tenant, "query", "query", query, "time", fmt.Sprint(s.base.Unix()+second)).text
}

func (s *limitedServer) requireMetrics(lines ...string) {
	s.t.Helper()
	_, text := s.request(s.t, http.MethodGet, "/metrics", "")
	for _, line := range lines {
		require.True(s.t, strings.Contains(text, "\n"+line+"\n"), "missing %s", line)
	}
}

func TestReloadSeriesLimit(t *testing.T) {
	t.Parallel()
	s := startLimited(t, " a: {max_series: 2}", "--limits.max-global-series-per-tenant=3")
	s.mustWrite("a", "m 1 0 1", "m 2 0 1")
	s.mustWrite("b", "m 1 0 1", "m 2 0 1", "m 3 0 1")
	require.Contains(t, s.write("a", "m 3 0 1").text, "series limit of 2 exceeded")
	require.Contains(t, s.write("b", "m 4 0 1").text, "series limit of 3 exceeded")

	// A bad file changes nothing, not even its valid part.
	for content, want := range map[string]string{
		"tenants:\n a: {max_series: 9}\n b: {max_series: x}":  "line 3: max_series: expected",
		"tenants:\n a: {max_series: 9}\n b: {retention: [x]}": "line 3: retention: tenant b: rule 1, x",
		"": "the file is empty",
	} {
		code, text := s.reloadFile(content)
		require.Equal(t, 500, code)
		require.Contains(t, text, s.file+": "+want)
		require.Equal(t, 400, s.write("a", "m 3 0 1").code)
		_, err := execute(t, "config", "check", writeConfig(t, "limits: {file: "+s.file+"}"))
		require.ErrorContains(t, err, s.file+": "+want)
	}
	// Tenant a has sent 2 samples that fit, and its third series 4 times: once at first, and after each bad file.
	s.requireMetrics(`varve_config_last_reload_successful{file="limits"} 0`,
		`varve_tenant_limit{limit="max_series",tenant="a"} 2`, `varve_tenant_limit{limit="max_series",tenant="b"} 3`,
		`varve_tenant_series{tenant="a"} 2`, `varve_tenant_received_samples_total{tenant="a"} 6`,
		`varve_tenant_discarded_samples_total{reason="series_limit",tenant="a"} 4`)
	_, info := s.request(t, http.MethodGet, "/api/v1/status/runtimeinfo", "")
	require.Contains(t, info, `"reloadConfigSuccess":false`)

	// 0 means no limit. A lower limit rejects only new series.
	s.reload(" a: {max_series: 0}\n b: {max_series: 1}")
	s.mustWrite("a", "m 3 0 1", "m 4 0 1")
	s.mustWrite("b", "m 1 1 1", "m 2 1 1", "m 3 1 1")
	resp := s.write("b", "m 4 1 1")
	require.Equal(t, 400, resp.code)
	require.Contains(t, resp.text, "series limit of 1 exceeded")
	s.requireMetrics(`varve_config_last_reload_successful{file="limits"} 1`)
}

func TestReloadIngestionRate(t *testing.T) {
	t.Parallel()
	s := startLimited(t, "")
	s.mustWrite("a", "m 1 0 1", "m 2 0 1", "m 3 0 1")

	const limited = " a:\n  ingestion_rate: 0.001\n  ingestion_burst_size: 2\n"
	s.reload(limited)
	// A request may exceed the burst size. The following ones are rejected until the rate has made up for it.
	s.mustWrite("a", "m 1 1 1", "m 2 1 1", "m 3 1 1", "m 4 1 1")
	// A reload must not refill the bucket, not even one that replaces the label cache.
	for _, tenants := range []string{limited, limited + "  metric_relabel_configs: [{action: labeldrop, regex: x}]"} {
		s.reload(tenants)
		resp := s.write("a", "m 1 2 1")
		require.Equal(t, 429, resp.code)
		// The actual wait is far longer, but the distributor caps it at maxRetryAfter.
		require.Equal(t, "60", resp.header.Get("Retry-After"))
		require.Contains(t, resp.text, "ingestion rate limit of 0.001 samples/s")
	}
	s.mustWrite("b", "m 1 2 1")
	s.requireMetrics(`varve_tenant_rate_limited_requests_total{tenant="a"} 2`)

	s.reload("")
	s.mustWrite("a", "m 1 2 1")
}

func TestLabelCacheHoldsNoLabels(t *testing.T) {
	t.Parallel()
	s := startLimited(t, "")
	s.mustWrite("a", "m "+strings.Repeat("x", 8000)+" 0 1")
	_, text := s.request(t, http.MethodGet, "/metrics", "")
	require.Regexp(t, `\nvarve_cache_bytes\{cache="labels"\} 4\d{3}\n`, text, "want one page, not 8,000 bytes")
}

const dropID = " a: {metric_relabel_configs: [{action: labeldrop, regex: id}]}"

func TestReloadRelabeling(t *testing.T) {
	t.Parallel()
	s := startLimited(t, "")
	s.mustWrite("a", "m 1 0 1", "debug 1 0 1")

	const rules = ` a:
  metric_relabel_configs:
  - {action: drop, source_labels: [__name__], regex: debug}
  - {action: labeldrop, regex: id}`
	s.reload(rules)
	// At second 600, the earlier samples are beyond the lookback delta. The long label is dropped before validation, and
	// the dropped sample counts as written.
	resp := s.mustWrite("a", "m 1 600 2", "debug 1 600 2", "long "+strings.Repeat("x", 9000)+" 600 2")
	require.Equal(t, "3", resp.header.Get("X-Prometheus-Remote-Write-Samples-Written"))
	require.Contains(t, s.query("a", "m", 600), `{"__name__":"m"},"value"`)
	require.Contains(t, s.query("a", "long", 600), `{"__name__":"long"},"value"`)
	require.Contains(t, s.query("a", "debug", 600), `"result":[]`)
	s.mustWrite("b", "debug 1 600 2")
	require.Contains(t, s.query("b", "debug", 600), `"id":"1"`)

	// Other changes keep the cache, and cached series are not relabeled again.
	s.reload(rules + "\n  max_series: 100")
	s.mustWrite("a", "m 1 610 2", "debug 1 610 2")
	// The misses are the 2 series before the rules, the 3 after them, and the one of tenant b. Of the 7 samples of
	// tenant a, the 2 that were dropped do not count as received.
	s.requireMetrics(`varve_distributor_label_cache_lookups_total{result="miss"} 6`,
		`varve_tenant_relabel_dropped_samples_total{tenant="a"} 2`, `varve_tenant_received_samples_total{tenant="a"} 5`)

	s.reload(" a: {metric_relabel_configs: [{action: labeldrop, regex: __name__}]}")
	require.Contains(t, s.write("a", "m 1 620 2").text, "missing metric name after relabeling")

	s.reload(" anonymous: {metric_relabel_configs: [{target_label: via, replacement: otlp}]}")
	s.writeSample(t)
	require.Contains(t, s.get("anonymous", "query", "query", "x").text, `"via":"otlp"`)
	s.mustWrite("a", "m 1 1200 3", "debug 1 1200 3")
	require.Contains(t, s.query("a", `count({id="1"})`, 1200), `,"2"]`)
}

// Dropping id gives several series as sent, the origins, the same labels. They collide if they overlap in time or
// alternate, but not if one succeeds the other. See ingester/origins.go.
func TestRelabelingCollisions(t *testing.T) {
	t.Parallel()
	s := startLimited(t, dropID)
	// Each sample is "id second value", and is sent in its own request.
	// A new origin takes over, and the collision shows when the previous one returns without having sent a stale
	// marker. with_unchanged needs a fourth sample, because tracking begins only with the first relabeled one. In
	// delayed_and_resent, samples from before the takeover at second 30 count as those of predecessors.
	for metric, c := range map[string]struct {
		samples  string
		collides bool
	}{
		"same_time":           {"1 0 1, 2 0 2", true},
		"same_time_and_value": {"1 0 1, 2 0 1", true},
		"alternating":         {"1 0 1, 2 7 2, 1 15 1", true},
		"alternating_three":   {"1 0 1, 2 5 2, 3 10 3, 1 15 1", true},
		"with_unchanged":      {"- 0 1, 2 7 2, - 15 1, 2 22 2", true},
		"with_short_lived":    {"1 0 1, 2 5 2, 2 10 stale, 1 15 1", true},
		"successors":          {"1 0 1, 2 15 1, 3 30 1", false},
		"marker_first":        {"1 0 1, 1 15 stale, 2 15 1", false},
		"marker_last":         {"1 0 1, 2 15 1, 1 15 stale", false},
		"returning":           {"1 0 1, 2 15 1, 1 15 stale, 1 30 1, 2 30 stale", false},
		"delayed_and_resent":  {"1 0 1, 3 30 1, 2 15 1, 1 0 1, 3 30 1", false},
	} {
		collided := false
		for sample := range strings.SplitSeq(c.samples, ", ") {
			if resp := s.write("a", metric+" "+sample); resp.code != 204 {
				require.Equal(t, 400, resp.code)
				require.Contains(t, resp.text, "relabel_collision: 1", metric)
				collided = true
			}
		}
		require.Equal(t, c.collides, collided, metric)
		if !c.collides {
			require.Contains(t, s.query("a", "count("+metric+")", 40), `,"1"]`, "%s must not be stale", metric)
		}
	}

	// Once a collision is known, only one origin is stored, and the other takes over when that one ends.
	for second := 0; second < 900; second += 30 {
		s.write("a", fmt.Sprint("m 1 ", second, " 1"), fmt.Sprint("m 2 ", second+15, " 2"))
	}
	// The range omits the first 100 seconds, in which both origins had a sample stored before the collision showed.
	require.Contains(t, s.query("a", "changes(m[800s])", 900), `,"0"]`)
	require.Contains(t, s.write("a", "m 1 900 1", "m 2 915 2").text, "relabel_collision: 1")
	s.mustWrite("a", "m 1 930 stale", "m 2 930 stale")
	require.Contains(t, s.query("a", "m", 930), `"result":[]`)
	s.mustWrite("a", "m 3 945 3")
}

func TestMaxQueryLength(t *testing.T) {
	t.Parallel()
	s := startLimited(t, "")
	twoDays := []string{"query", "m", "start", "0", "end", "172800", "step", "1h"}
	require.Equal(t, 200, s.get("a", "query_range", twoDays...).code) // This must not be served from the cache later.
	s.reload(" a: {max_query_length: 1d}")
	for _, path := range []string{"query_range", "explain"} {
		resp := s.get("a", path, twoDays...)
		require.Equal(t, 400, resp.code)
		require.Contains(t, resp.text, "time range of 2d, but max_query_length of tenant a is 1d")
		require.Equal(t, 200, s.get("b", path, twoDays...).code)
	}

	require.Equal(t, 200, s.get("a", "query", "query", "m", "lookback_delta", "1d").code)
	require.Contains(t, s.get("a", "query", "query", "m", "lookback_delta", "10y").text, "max_query_length")
	// Nested ranges add up, as in 13h + 12h. Offsets do not count.
	for query, want := range map[string]int{
		"m[1d]":                               200,
		"m - m offset 1y":                     200,
		"max_over_time(rate(m[12h])[12h:1h])": 200,
		"m[25h]":                              400,
		"m[1h*25]":                            400,
		"1 + max_over_time(rate(m[13h] @ 0)[12h:1h])": 400,
	} {
		resp := s.get("a", "query", "query", query)
		require.Equal(t, want, resp.code, "%s: %s", query, resp.text)
		require.Equal(t, want == 400, strings.Contains(resp.text, "max_query_length"), resp.text)
	}

	for _, c := range []struct {
		name  string
		query *prompb.Query
		want  int
	}{
		{"one day", &prompb.Query{EndTimestampMs: day.Milliseconds()}, 200},
		{"overflowing range", &prompb.Query{StartTimestampMs: math.MinInt64, EndTimestampMs: math.MaxInt64}, 400},
		{"long range in the hints", &prompb.Query{Hints: &prompb.ReadHints{EndMs: 1e12}}, 400},
	} {
		t.Run("remote read/"+c.name, func(t *testing.T) {
			c.query.Matchers = []*prompb.LabelMatcher{{Name: "__name__", Value: "m"}}
			body, err := (&prompb.ReadRequest{Queries: []*prompb.Query{c.query}}).Marshal()
			require.NoError(t, err)
			resp := s.post("a", "/api/v1/read", remotewrite.Protocol1, snappy.Encode(nil, body))
			require.Equal(t, c.want, resp.code, resp.text)
		})
	}
}
