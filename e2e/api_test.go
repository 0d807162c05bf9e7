package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	"github.com/stretchr/testify/require"
)

// encodeV1 encodes an uncompressed remote write 1.0 request without sorting or validating labels.
func encodeV1(t *testing.T, list ...prompb.TimeSeries) []byte {
	t.Helper()
	body, err := (&prompb.WriteRequest{Timeseries: list}).Marshal()
	require.NoError(t, err)
	return body
}

// newSeries returns a series with one sample and the given label name-value pairs, in order.
func newSeries(at time.Time, v float64, pairs ...string) prompb.TimeSeries {
	s := prompb.TimeSeries{Samples: []prompb.Sample{{Timestamp: at.UnixMilli(), Value: v}}}
	for i := 0; i < len(pairs); i += 2 {
		s.Labels = append(s.Labels, prompb.Label{Name: pairs[i], Value: pairs[i+1]})
	}
	return s
}

// encodeV2 encodes an uncompressed remote write 2.0 request.
func encodeV2(t *testing.T, symbols []string, list ...writev2.TimeSeries) []byte {
	t.Helper()
	body, err := (&writev2.Request{Symbols: symbols, Timeseries: list}).Marshal()
	require.NoError(t, err)
	return body
}

// Content types of remote write 1.0 and 2.0.
const (
	contentTypeV1 = "application/x-protobuf"
	contentTypeV2 = "application/x-protobuf;proto=io.prometheus.write.v2.Request"
)

// write sends the series in a remote write 1.0 request and returns the response status and body.
func (s *server) write(list ...prompb.TimeSeries) (int, string) {
	s.t.Helper()
	code, text, _ := s.sendProto(contentTypeV1, encodeV1(s.t, list...))
	return code, text
}

// sendProto compresses a protobuf message and sends it to the remote write endpoint.
func (s *server) sendProto(contentType string, message []byte) (int, string, http.Header) {
	s.t.Helper()
	body := snappy.Encode(nil, message)
	return s.send("/api/v1/write", body, "Content-Type", contentType, "Content-Encoding", "snappy")
}

// send posts body with the given header name-value pairs and returns the response status, body and headers.
func (s *server) send(path string, body []byte, headers ...string) (int, string, http.Header) {
	s.t.Helper()
	req, err := http.NewRequest(http.MethodPost, s.url+path, bytes.NewReader(body))
	require.NoError(s.t, err)
	if s.tenant != "" {
		req.Header.Set("X-Scope-OrgID", s.tenant)
	}
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}
	resp, err := http.DefaultClient.Do(req)
	require.NoError(s.t, err)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	require.NoError(s.t, err)
	return resp.StatusCode, string(text), resp.Header
}

// TestInvalidWrites checks that each kind of invalid remote write input is rejected with the right status and message,
// and that valid series in the same request are stored.
func TestInvalidWrites(t *testing.T) {
	t.Parallel()
	varve := startVarve(t, t.TempDir())
	now := time.Now().Add(-time.Minute).Truncate(time.Second)
	const v1, v2 = contentTypeV1, contentTypeV2
	good := func(id string) prompb.TimeSeries { return newSeries(now, 1, "__name__", "good", "case", id) }
	bad := func(pairs ...string) prompb.TimeSeries {
		return newSeries(now, 1, append([]string{"__name__", "bad"}, pairs...)...)
	}
	badAt := func(timestamp int64) prompb.TimeSeries {
		s := bad()
		s.Samples[0].Timestamp = timestamp
		return s
	}
	var manyLabels []string
	for i := range 300 {
		manyLabels = append(manyLabels, fmt.Sprint("l", i), "x")
	}

	for i, c := range []struct {
		name    string
		bad     prompb.TimeSeries
		reason  string
		message string
	}{
		{"duplicate label name", bad("z", "a", "z", "b"), "duplicate_label_name", "bad"},
		{"non-adjacent duplicate label name", bad("b", "1", "a", "2", "b", "3"), "duplicate_label_name", "bad"},
		{"sample 8d old", badAt(now.AddDate(0, 0, -8).UnixMilli()), "too_old", "window of 1w"},
		{"300 labels", bad(manyLabels...), "too_many_labels", "bad"},
		{"empty label name", bad("", "x"), "empty_label_name", "bad"},
		{"missing metric name", newSeries(now, 1, "a", "b"), "missing_metric_name", "a="},
		{"empty metric name", newSeries(now, 1, "__name__", "", "a", "b"), "missing_metric_name", "a="},
		{"invalid UTF-8 in label value", bad("a", "\xff\xfe"), "invalid_utf8", "bad"},
		{"invalid UTF-8 in metric name", newSeries(now, 1, "__name__", "\xff"), "invalid_utf8", `\xff`},
		{"100 KiB label value", bad("a", strings.Repeat("x", 100<<10)), "label_too_long", "bad"},
		{"sample 2h in the future", badAt(now.Add(2 * time.Hour).UnixMilli()), "too_far_in_future", "bad"},
		{"timestamp in nanoseconds", badAt(now.UnixNano()), "too_far_in_future", "nanoseconds"},
		{"timestamp in seconds", badAt(now.Unix()), "timestamp_invalid", "seconds"},
		{"maximum timestamp", badAt(math.MaxInt64), "too_far_in_future", "bad"},
		{"zero timestamp", badAt(0), "timestamp_invalid", "bad"},
		{"negative timestamp", badAt(-1), "timestamp_invalid", "bad"},
	} {
		t.Run(c.name, func(t *testing.T) {
			discarded := fmt.Sprintf(`varve_discarded_samples_total{reason="%s"}`, c.reason)
			before := metricValue(t, varve, discarded)
			id := fmt.Sprint(i)
			code, text := varve.write(c.bad, good(id))
			require.Equal(t, 400, code, text)
			require.Contains(t, text, c.reason+": 1")
			require.Contains(t, text, c.message)
			require.True(t, utf8.ValidString(text))
			require.Less(t, len(text), 2000)
			require.Len(t, varve.instant(fmt.Sprintf(`good{case="%s"}`, id), now), 1, "valid series should be stored")
			require.Empty(t, varve.instant(`bad`, now))
			require.Equal(t, before+1, metricValue(t, varve, discarded))
		})
	}

	t.Run("rejected future samples do not affect later writes", func(t *testing.T) {
		code, text := varve.write(newSeries(time.Now(), 1, "__name__", "y"))
		require.Equal(t, 204, code, text)
	})
	t.Run("empty labels and label order do not change series identity", func(t *testing.T) {
		code, text := varve.write(
			newSeries(now, 1, "__name__", "u", "UUID", "GPU-1", "pod", ""),
			newSeries(now.Add(time.Second), 2, "UUID", "GPU-1", "__name__", "u"),
		)
		require.Equal(t, 204, code, text)
		got := varve.instant(`u{pod=""}[1m]`, now.Add(10*time.Second))
		require.Len(t, got, 1)
		require.Len(t, got[0].Values, 2)
	})
	t.Run("label sets with equal concatenations are distinct", func(t *testing.T) {
		code, text := varve.write(
			newSeries(now, 1, "__name__", "m", "a", "bc"),
			newSeries(now, 2, "__name__", "m", "ab", "c"),
		)
		require.Equal(t, 204, code, text)
		require.Len(t, varve.instant(`m`, now), 2)
	})
	t.Run("UTF-8 names", func(t *testing.T) {
		code, text := varve.write(newSeries(now, 7, "__name__", "gpu.util.🔥", "host.name", "n1"))
		require.Equal(t, 204, code, text)
		require.Len(t, varve.instant(`{"gpu.util.🔥", "host.name"="n1"}`, now), 1)
	})

	symbols := []string{"", "__name__", "two"}
	sample := []writev2.Sample{{Timestamp: now.UnixMilli(), Value: 1}}
	withRefs := func(symbols []string, refs ...uint32) []byte {
		return snappy.Encode(nil, encodeV2(t, symbols, writev2.TimeSeries{LabelsRefs: refs, Samples: sample}))
	}
	messageV1 := encodeV1(t, good("envelope"))
	bodyV1 := snappy.Encode(nil, messageV1)
	bodyV2 := withRefs(symbols, 1, 2)
	for _, c := range []struct {
		name     string
		body     []byte
		encoding string
		typ      string
		want     int
	}{
		{"2.0 declared as 2.0", bodyV2, "snappy", v2, 204},
		{"2.0 without a proto parameter", bodyV2, "snappy", v1, 400},
		{"2.0 declared as 1.0", bodyV2, "snappy", v1 + ";proto=prometheus.WriteRequest", 400},
		{"1.0 declared as 2.0", bodyV1, "snappy", v2, 400},
		{"mixed case and spaces", bodyV1, "Snappy", "Application/X-Protobuf; proto=prometheus.WriteRequest", 204},
		{"JSON", []byte("{}"), "snappy", "application/json", 415},
		{"unknown message type", bodyV1, "snappy", v1 + ";proto=prometheus.Other", 415},
		{"gzip", messageV1, "gzip", v1, 415},
		{"zstd", messageV1, "zstd", v1, 415},
		{"symbol reference out of range", withRefs(symbols, 1, 9), "snappy", v2, 400},
		{"odd number of symbol references", withRefs(symbols, 1), "snappy", v2, 400},
		{"no symbols", withRefs(nil, 1, 2), "snappy", v2, 400},
		// Six bytes cannot expand to that size, so the body is malformed rather than too large.
		{"snappy header claims 4 GiB", []byte{0xff, 0xff, 0xff, 0xff, 0x0f, 0x00}, "snappy", v1, 400},
		// The default limit is 32 MiB.
		{"40 MiB decompressed", snappy.Encode(nil, bytes.Repeat([]byte("\x0a\x00"), 20<<20)), "snappy", v1, 413},
		{"truncated snappy", bodyV1[:20], "snappy", v1, 400},
		{"malformed protobuf", snappy.Encode(nil, []byte{0x0a, 0xff, 0x01}), "snappy", v1, 400},
		{"empty request", snappy.Encode(nil, nil), "snappy", v1, 204},
	} {
		t.Run(c.name, func(t *testing.T) {
			code, text, _ := varve.send("/api/v1/push", c.body, "Content-Type", c.typ, "Content-Encoding", c.encoding)
			require.Equal(t, c.want, code, text)
		})
	}
	t.Run("2.0 response has written counts", func(t *testing.T) {
		_, _, header := varve.send("/api/v1/write", bodyV2, "Content-Type", v2, "Content-Encoding", "snappy")
		require.Equal(t, "1", header.Get("X-Prometheus-Remote-Write-Samples-Written"))
		require.Equal(t, "0", header.Get("X-Prometheus-Remote-Write-Exemplars-Written"))
	})
	t.Run("unsafe tenant names", func(t *testing.T) {
		for _, name := range []string{"../x", "a/b", "..", "a\\b", strings.Repeat("x", 200)} {
			code, text, _ := varve.withTenant(name).sendProto(v1, messageV1)
			require.Equal(t, 400, code, text)
		}
	})
	t.Run("series limit returns 400 and rate limit returns 429", func(t *testing.T) {
		limited := startVarve(t, t.TempDir(), "--limits.max-global-series-per-tenant=2",
			"--limits.ingestion-rate=1", "--limits.ingestion-burst-size=3")
		message := encodeV1(t,
			newSeries(now, 1, "__name__", "a"), newSeries(now, 1, "__name__", "b"), newSeries(now, 1, "__name__", "c"))
		code, text, _ := limited.sendProto(v1, message)
		require.Equal(t, 400, code, text)
		require.Contains(t, text, "series_limit: 1")
		require.Len(t, limited.instant(`{__name__=~"a|b"}`, now), 2, "series within the limit should be stored")
		// A request is admitted while any tokens are left, and is charged afterward. The first has used up the burst,
		// but the bucket has refilled a little since, so it takes at least one more to run into debt.
		var header http.Header
		waitFor(t, "writes are rate limited", func() bool {
			code, _, header = limited.sendProto(v1, message)
			return code == 429
		})
		require.NotEmpty(t, header.Get("Retry-After"))
	})
}

// TestGrafanaRequests sends the requests that Grafana's Prometheus data source makes.
func TestGrafanaRequests(t *testing.T) {
	t.Parallel()
	varve := startVarve(t, t.TempDir())
	now := time.Now().Add(-10 * time.Second)
	message := encodeV1(t,
		newSeries(now, 1, "__name__", "up", "job", "x"), newSeries(now, 2, "__name__", "up", "job", "y"))
	code, text, _ := varve.send("/api/v1/write", snappy.Encode(nil, message), "Content-Encoding", "snappy")
	require.Equal(t, 204, code, text)

	var build struct{ Version, Application string }
	mustUnmarshal(t, varve.get("/api/v1/status/buildinfo", nil).Data, &build)
	// This is the version of Prometheus' API, not that of Varve.
	require.Regexp(t, `^3\.\d+\.\d+$`, build.Version)

	form := url.Values{
		"query": {"sum(up)"}, "match[]": {"up"}, "time": {formatTime(now)},
		"start": {formatTime(now.Add(-time.Minute))}, "end": {formatTime(now.Add(time.Minute))}, "step": {"15"},
	}
	for _, prefix := range []string{"", "/prometheus"} {
		for _, path := range []string{
			"/query", "/query_range", "/series", "/labels", "/query_exemplars", "/format_query", "/parse_query",
		} {
			for _, method := range []string{http.MethodGet, http.MethodPost} {
				req, err := http.NewRequest(method, varve.url+prefix+"/api/v1"+path, nil)
				require.NoError(t, err)
				if method == http.MethodGet {
					req.URL.RawQuery = form.Encode()
				} else {
					req, err = http.NewRequest(method, req.URL.String(), strings.NewReader(form.Encode()))
					require.NoError(t, err)
					req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
				}
				resp, err := http.DefaultClient.Do(req)
				require.NoError(t, err)
				body, err := io.ReadAll(resp.Body)
				require.NoError(t, err)
				resp.Body.Close()
				require.Equal(t, 200, resp.StatusCode, "%s %s: %s", method, path, body)
				var decoded apiResponse
				require.NoError(t, json.Unmarshal(body, &decoded))
				require.Equal(t, "success", decoded.Status)
			}
		}
		for _, path := range []string{
			"/label/job/values", "/label/__name__/values", "/metadata", "/rules", "/alerts", "/alertmanagers",
			"/targets", "/status/flags", "/status/config", "/status/tsdb", "/status/runtimeinfo",
		} {
			decoded := varve.get(prefix+"/api/v1"+path, nil)
			require.Equal(t, "success", decoded.Status, path)
		}
	}
	var values []string
	mustUnmarshal(t, varve.get("/api/v1/label/job/values", url.Values{"match[]": {`up{job!="x"}`}}).Data, &values)
	require.Equal(t, []string{"y"}, values)
	limited := varve.get("/api/v1/label/job/values", url.Values{"limit": {"1"}})
	mustUnmarshal(t, limited.Data, &values)
	require.Len(t, values, 1)
	require.NotEmpty(t, limited.Warnings, "a truncated result should have a warning")
	require.Equal(t, 405, varve.delete("/api/v1/query"))
	require.Equal(t, 404, varve.get("/api/v1/nonsense", nil).code)
	require.Equal(t, "bad_data", varve.get("/api/v1/query", url.Values{"query": {"sum("}}).ErrorType)
}

func (s *server) delete(path string) int {
	s.t.Helper()
	req, err := http.NewRequest(http.MethodDelete, s.url+path, nil)
	require.NoError(s.t, err)
	resp, err := http.DefaultClient.Do(req)
	require.NoError(s.t, err)
	resp.Body.Close()
	return resp.StatusCode
}

// TestFullDisk checks that a full disk causes retryable write errors and does not affect queries.
func TestFullDisk(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	varve := startVarve(t, dir)
	now := time.Now().Add(-time.Minute).Truncate(time.Second)
	code, text := varve.write(newSeries(now, 1, "__name__", "x"))
	require.Equal(t, 204, code, text)
	varve.interrupt()

	// No disk has this much free space.
	varve = startVarve(t, dir, "--ingester.min-free-disk=1EiB")
	body := snappy.Encode(nil, encodeV1(t, newSeries(now.Add(time.Second), 2, "__name__", "x")))
	code, text, header := varve.send("/api/v1/write", body)
	require.Equal(t, 503, code, text)
	require.Contains(t, text, "disk")
	require.NotEmpty(t, header.Get("Retry-After"))
	require.EqualValues(t, 1, metricValue(t, varve, "varve_ingester_disk_full"))
	require.Equal(t, `"1"`, varve.value(t, "x", now.Add(time.Second)))
	varve.interrupt()

	varve = startVarve(t, dir)
	code, text, _ = varve.send("/api/v1/write", body)
	require.Equal(t, 204, code, text)
	require.Equal(t, `"2"`, varve.value(t, "x", now.Add(time.Second)))
}
