package distributor

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"net/http"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/iotest"
	"time"
	"unicode/utf8"

	"github.com/golang/snappy"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"

	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

func TestMain(m *testing.M) { leaks.Main(m) }

const (
	v1 = remotewrite.Protocol1
	v2 = remotewrite.Protocol2
)

// forEachProtocol runs f as a subtest for each remote write version.
func forEachProtocol(t *testing.T, f func(*testing.T, remotewrite.Protocol)) {
	for _, p := range []remotewrite.Protocol{v1, v2} {
		t.Run(fmt.Sprintf("version %d", p), func(t *testing.T) { f(t, p) })
	}
}

// want400 checks that resp is a 400 response with a short, valid UTF-8 body that contains all substrings.
func want400(t *testing.T, resp response, substrings ...string) {
	t.Helper()
	if resp.code != http.StatusBadRequest {
		t.Errorf("got status %d, want 400: %s", resp.code, resp.body)
	}
	for _, p := range substrings {
		if !strings.Contains(resp.body, p) {
			t.Errorf("got body %q, want it to contain %q", resp.body, p)
		}
	}
	if !utf8.ValidString(resp.body) || len(resp.body) > 2048 {
		t.Errorf("got body of %d bytes, valid UTF-8: %v", len(resp.body), utf8.ValidString(resp.body))
	}
}

func want204(t *testing.T, resp response) {
	t.Helper()
	if resp.code != http.StatusNoContent {
		t.Errorf("got status %d, want 204: %s", resp.code, resp.body)
	}
}

// An invalid series must not affect the other series in the request, regardless of its position.
func TestInvalidSeriesRejectedIndividually(t *testing.T) {
	now := ms(testNow)
	withLabels := func(pairs ...string) func(*remotewrite.Encoder) {
		return func(e *remotewrite.Encoder) { addSample(e, 9, pairs...) }
	}
	withHistogram := func(h series.Histogram) func(*remotewrite.Encoder) {
		return func(e *remotewrite.Encoder) {
			e.Series(rawLabels("__name__", "bad"))
			e.Histogram(h)
		}
	}
	manyLabels := []string{"__name__", "bad"}
	for i := range 10_000 {
		manyLabels = append(manyLabels, fmt.Sprintf("l%05d", i), "x")
	}
	cases := map[string]struct {
		reason series.Reason
		msg    string
		bad    func(*remotewrite.Encoder)
	}{
		"adjacent duplicate label": {
			series.ReasonDuplicateLabel, `bad{z="a", z="b"}: duplicate label name "z"`,
			withLabels("__name__", "bad", "z", "a", "z", "b"),
		},
		"non-adjacent duplicate label": {
			series.ReasonDuplicateLabel, `duplicate label name "b"`,
			withLabels("__name__", "bad", "b", "1", "a", "2", "b", "3"),
		},
		"duplicate metric name": {
			series.ReasonDuplicateLabel, `duplicate label name "__name__"`,
			withLabels("__name__", "bad", "__name__", "worse"),
		},
		"no metric name":    {series.ReasonMissingName, "missing metric name", withLabels("a", "1")},
		"empty metric name": {series.ReasonMissingName, "missing metric name", withLabels("__name__", "", "a", "1")},
		"no labels":         {series.ReasonMissingName, "missing metric name", withLabels()},
		"empty label name":  {series.ReasonEmptyLabelName, `bad{`, withLabels("__name__", "bad", "", "1")},
		"empty label":       {series.ReasonEmptyLabelName, "empty label name", withLabels("__name__", "bad", "", "")},
		"invalid UTF-8 in label value": {
			series.ReasonInvalidUTF8, `bad{}: value "\xff\xfe" of label "a"`,
			withLabels("__name__", "bad", "a", "\xff\xfe"),
		},
		"invalid UTF-8 in label name": {
			series.ReasonInvalidUTF8, `label name "\xff"`, withLabels("__name__", "bad", "\xff", "1"),
		},
		"invalid UTF-8 in metric name": {
			series.ReasonInvalidUTF8, `of label "__name__"`, withLabels("__name__", "\xff"),
		},
		"label value too long": {
			series.ReasonLabelTooLong, `bad{}: value of label "a" has 102400 bytes, limit is 8192`,
			withLabels("__name__", "bad", "a", strings.Repeat("x", 100<<10)),
		},
		"label value too long before the metric name": {
			series.ReasonLabelTooLong, `bad{}: value of label "UUID"`,
			withLabels("UUID", strings.Repeat("x", 9000), "__name__", "bad"),
		},
		"label name too long": {
			series.ReasonLabelTooLong, "has 2048 bytes, limit is 1024",
			withLabels("__name__", "bad", strings.Repeat("n", 2048), "1"),
		},
		"too many labels": {series.ReasonTooManyLabels, "limit of 256 labels", withLabels(manyLabels...)},
		"future sample": {
			series.ReasonTooFarInFuture, "bad{}: timestamp 1796133600000 is too far in the future (more than 10m0s",
			sampleAt(now + 7_200_000),
		},
		"nanoseconds":  {series.ReasonTooFarInFuture, "appears to be in nanoseconds", sampleAt(now * 1_000_000)},
		"microseconds": {series.ReasonTooFarInFuture, "appears to be in microseconds", sampleAt(now * 1_000)},
		"seconds": {
			series.ReasonTimestampInvalid, "is before 2000-01-01; it appears to be in seconds", sampleAt(now / 1_000),
		},
		"zero timestamp":     {series.ReasonTimestampInvalid, "timestamp 0 is before 2000-01-01", sampleAt(0)},
		"negative timestamp": {series.ReasonTimestampInvalid, "timestamp -1 is", sampleAt(-1)},
		"minimum timestamp":  {series.ReasonTimestampInvalid, "timestamp -9223372036854775808", sampleAt(math.MinInt64)},
		"maximum timestamp": {
			series.ReasonTooFarInFuture, "timestamp 9223372036854775807 is too far in the future",
			sampleAt(math.MaxInt64),
		},
		"future histogram": {
			series.ReasonTooFarInFuture, "bad{}: timestamp",
			withHistogram(series.Histogram{T: now + 7_200_000, H: &histogram.Histogram{}}),
		},
		"histogram with missing buckets": {
			series.ReasonInvalidHistogram, "bad{}: native histogram at timestamp",
			withHistogram(series.Histogram{T: now, H: &histogram.Histogram{
				Count: 5, PositiveSpans: []histogram.Span{{Length: 3}}, PositiveBuckets: []int64{1},
			}}),
		},
		"histogram with unknown schema": {
			series.ReasonInvalidHistogram, "bad{}: native histogram",
			withHistogram(series.Histogram{T: now, FH: &histogram.FloatHistogram{Schema: 99}}),
		},
		"histogram with unknown reset hint": {
			series.ReasonInvalidHistogram, "counter reset hint 9",
			withHistogram(series.Histogram{T: now, H: &histogram.Histogram{CounterResetHint: 9}}),
		},
		"conflict in the appender": {series.ReasonConflict, "conflicting value", func(e *remotewrite.Encoder) {
			e.Series(rawLabels("__name__", "bad"))
			e.Sample(0, now, 1)
			e.Sample(0, now, 2)
		}},
	}
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			forEachProtocol(t, func(t *testing.T, p remotewrite.Protocol) {
				for _, pos := range []int{0, 25, 49} {
					srv := newTestServer(t, nil)
					e := remotewrite.NewEncoder(p)
					for i := range 50 {
						if i == pos {
							c.bad(e)
						} else {
							addSample(e, float64(i), "__name__", "ok", "i", fmt.Sprint(i))
						}
					}
					for range 2 { // A retry has the same outcome.
						want400(t, srv.post(p, e.Snappy()), c.msg, "rejected 1 in total", string(c.reason)+": 1")
					}
					if got := srv.discarded(c.reason); got != 2 || srv.totalDiscarded() != 2 {
						t.Errorf("got %v discarded for %s and %v in total, want 2", got, c.reason, srv.totalDiscarded())
					}
					for i := range 50 {
						if i != pos && srv.store.values(fmt.Sprintf(`{__name__="ok", i="%d"}`, i))[now] != float64(i) {
							t.Errorf("series %d is not stored", i)
						}
					}
				}
			})
		})
	}
}

func sampleAt(t int64) func(*remotewrite.Encoder) {
	return func(e *remotewrite.Encoder) {
		e.Series(rawLabels("__name__", "bad"))
		e.Sample(0, t, 9)
	}
}

// An invalid sample must not affect the other samples of its series.
func TestInvalidSampleRejectedIndividually(t *testing.T) {
	forEachProtocol(t, func(t *testing.T, p remotewrite.Protocol) {
		srv := newTestServer(t, nil)
		now := ms(testNow)
		e := remotewrite.NewEncoder(p)
		e.Series(rawLabels("__name__", "x"))
		// The creation grace period ends at now+600_000. The value of each sample is its index.
		for i, at := range []int64{now - 2, now + 700_000, now - 1, 5, now, now + 600_000, now + 600_001} {
			e.Sample(0, at, float64(i))
		}
		want400(t, srv.post(p, e.Snappy()), "too_far_in_future: 2", "timestamp_invalid: 1", "rejected 3 in total")
		want := map[int64]float64{now - 2: 0, now - 1: 2, now: 4, now + 600_000: 5}
		if got := srv.store.values(`{__name__="x"}`); fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("stored %v, want %v", got, want)
		}
		if p == v2 {
			resp := srv.post(p, e.Snappy())
			if got := resp.header.Get(samplesWrittenHeader); got != "4" {
				t.Errorf("got %s samples written, want 4", got)
			}
		}
	})
}

// Label order and empty values do not affect the identity of a series.
func TestLabelsAreCanonicalized(t *testing.T) {
	forEachProtocol(t, func(t *testing.T, p remotewrite.Protocol) {
		srv := newTestServer(t, nil)
		now := ms(testNow)
		forms := [][]string{
			{"UUID", "GPU-1", "__name__", "m", "b", "1"},
			{"__name__", "m", "UUID", "GPU-1", "b", "1"},
			{"b", "1", "UUID", "GPU-1", "__name__", "m"},
			{"UUID", "GPU-1", "__name__", "m", "b", "1", "pod", ""},
			{"namespace", "", "UUID", "GPU-1", "__name__", "m", "b", "1", "container", ""},
		}
		e := remotewrite.NewEncoder(p)
		for i, f := range forms {
			e.Series(rawLabels(f...))
			e.Sample(0, now+int64(i), float64(i))
		}
		want204(t, srv.post(p, e.Snappy()))
		want204(t, srv.post(p, e.Snappy()))
		if n := len(srv.store.ids); n != 1 {
			t.Errorf("got %d series, want 1: %v", n, srv.store.ids)
		}
		if got := srv.store.values(`{UUID="GPU-1", __name__="m", b="1"}`); len(got) != len(forms) {
			t.Errorf("stored %v", got)
		}
	})
}

func TestLabelWithoutValueField(t *testing.T) {
	srv := newTestServer(t, nil)
	var ts []byte
	ts = append(ts, rawLabels("__name__", "u")...)
	ts = append(ts, 0x0a, 5, 0x0a, 3, 'p', 'o', 'd') // This is how gogo encodes pod="".
	ts = append(ts, 0x12, 7, 0x10)                   // A 7-byte sample with only a timestamp field, whose value follows.
	ts = binary.AppendUvarint(ts, uint64(ms(testNow)))
	body := append([]byte{0x0a, byte(len(ts))}, ts...)
	want204(t, srv.post(v1, snappy.Encode(nil, body)))
	if got := srv.store.values(`{__name__="u"}`); len(got) != 1 {
		t.Errorf("stored %v", srv.store.floats)
	}
}

func TestUTF8Names(t *testing.T) {
	forEachProtocol(t, func(t *testing.T, p remotewrite.Protocol) {
		srv := newTestServer(t, nil)
		e := remotewrite.NewEncoder(p)
		for _, n := range []string{"http.server.duration", "🌡", "a b", "nul\x00nul", "{}"} {
			addSample(e, 1, "__name__", n, "l.with.dots", "v\x00v", "ключ", "значение")
		}
		want204(t, srv.post(p, e.Snappy()))
		if len(srv.store.ids) != 5 {
			t.Errorf("got %d series, want 5: %v", len(srv.store.ids), srv.store.ids)
		}
	})
}

// The headers select the protocol version, and the body must match it.
func TestNegotiation(t *testing.T) {
	bodies := map[remotewrite.Protocol][]byte{}
	for _, p := range []remotewrite.Protocol{v1, v2} {
		e := remotewrite.NewEncoder(p)
		addSample(e, 1, "__name__", "x")
		bodies[p] = e.Snappy()
	}
	const (
		short  = "application/x-protobuf"
		typeV1 = short + ";proto=prometheus.WriteRequest"
		typeV2 = short + ";proto=io.prometheus.write.v2.Request"
	)
	for name, c := range map[string]struct {
		p        remotewrite.Protocol
		typ, enc string
		want     int
	}{
		"1.0 short type":      {v1, short, "snappy", 204},
		"1.0 full type":       {v1, typeV1, "snappy", 204},
		"1.0 no type":         {v1, "", "snappy", 204},
		"2.0":                 {v2, typeV2, "snappy", 204},
		"2.0 with spaces":     {v2, short + " ; proto=io.prometheus.write.v2.Request ", " snappy ", 204},
		"2.0 in upper case":   {v2, strings.ToUpper(typeV2), "SNAPPY", 204},
		"2.0 quoted, charset": {v2, short + `; charset=utf-8; proto="io.prometheus.write.v2.Request"`, "snappy", 204},
		"2.0 with short type": {v2, short, "snappy", 400},
		"2.0 with 1.0 type":   {v2, typeV1, "snappy", 400},
		"2.0 no type":         {v2, "", "snappy", 400},
		"1.0 with 2.0 type":   {v1, typeV2, "snappy", 400},
		"JSON":                {v1, "application/json", "snappy", 415},
		"unknown message":     {v2, short + ";proto=io.prometheus.write.v3.Request", "snappy", 415},
		"empty message name":  {v1, short + ";proto=", "snappy", 415},
		"two messages":        {v1, typeV1 + ";proto=io.prometheus.write.v2.Request", "snappy", 415},
		"malformed type":      {v1, "protobuf", "snappy", 415},
		"gzip":                {v1, short, "gzip", 415},
		"zstd":                {v1, short, "zstd", 415},
		"identity":            {v1, short, "identity", 415},
		"snappy twice":        {v1, short, "snappy, snappy", 415},
		"no encoding":         {v1, short, "", 204},
	} {
		t.Run(name, func(t *testing.T) {
			srv := newTestServer(t, nil)
			resp := srv.post(c.p, bodies[c.p], "Content-Type", c.typ, "Content-Encoding", c.enc)
			if resp.code != c.want {
				t.Errorf("got status %d, want %d: %s", resp.code, c.want, resp.body)
			}
			if stored := len(srv.store.floats); (stored == 1) != (c.want == 204) {
				t.Errorf("%d series stored with status %d", stored, resp.code)
			}
		})
	}
}

func TestMethodsAndPaths(t *testing.T) {
	srv := newTestServer(t, nil)
	e := remotewrite.NewEncoder(v1)
	addSample(e, 1, "__name__", "x")
	for _, path := range []string{"/api/v1/write", "/api/v1/push"} {
		if resp := srv.send("POST", path, v1, bytes.NewReader(e.Snappy())); resp.code != 204 {
			t.Errorf("POST %s: %d %s", path, resp.code, resp.body)
		}
		for _, method := range []string{"GET", "PUT", "DELETE"} {
			if resp := srv.send(method, path, v1, nil); resp.code != 405 || resp.header.Get("Allow") != "POST" {
				t.Errorf("%s %s: %d, Allow %q", method, path, resp.code, resp.header.Get("Allow"))
			}
		}
	}
}

func TestTenants(t *testing.T) {
	srv := newTestServer(t, nil)
	e := remotewrite.NewEncoder(v1)
	addSample(e, 1, "__name__", "x")
	want204(t, srv.post(v1, e.Snappy()))
	want204(t, srv.post(v1, e.Snappy(), "X-Scope-OrgID", "team-a"))
	want400(t, srv.post(v1, e.Snappy(), "X-Scope-OrgID", "../../etc"), "X-Scope-OrgID")
	if len(srv.store.floats) != 2 {
		t.Errorf("stored %v", srv.store.floats)
	}
}

func TestMalformedAndOversizedBodies(t *testing.T) {
	decoded40MiB := func() []byte {
		v := bytes.Repeat([]byte("v"), 40<<20)
		return snappy.Encode(nil, v)
	}
	label20MiB := func() []byte {
		e := remotewrite.NewEncoder(v1)
		addSample(e, 1, "__name__", "x", "a", strings.Repeat("v", 20<<20))
		addSample(e, 1, "__name__", "ok")
		return e.Snappy()
	}
	garbage := snappy.Encode(nil, []byte("this is not protobuf at all"))
	good := remotewrite.NewEncoder(v1)
	addSample(good, 1, "__name__", "ok")
	for name, c := range map[string]struct {
		body func() []byte
		want int
	}{
		// The limits are 16 MiB for the body and 32 MiB once decoded. A Snappy header that declares more than the body
		// can expand to is malformed, not too large. The 20 MiB label is within both limits, but exceeds that of a
		// label value.
		"declares 4 GiB":     {func() []byte { return []byte{0xff, 0xff, 0xff, 0xff, 0x0f, 0x00} }, 400},
		"40 MiB decoded":     {decoded40MiB, 413},
		"17 MiB body":        {func() []byte { return make([]byte, 17<<20) }, 413},
		"truncated snappy":   {func() []byte { return good.Snappy()[:8] }, 400},
		"empty body":         {func() []byte { return nil }, 400},
		"empty request":      {func() []byte { return []byte{0} }, 204},
		"malformed protobuf": {func() []byte { return garbage }, 400},
		"20 MiB label value": {label20MiB, 400},
	} {
		t.Run(name, func(t *testing.T) {
			srv := newTestServer(t, nil)
			if resp := srv.post(v1, c.body()); resp.code != c.want || len(resp.body) > 2048 {
				t.Errorf("got status %d, want %d: %s", resp.code, c.want, resp.body)
			}
			want204(t, srv.post(v1, good.Snappy())) // The pooled buffers are still usable.
			if got := srv.store.values(`{__name__="ok"}`); len(got) != 1 {
				t.Errorf("stored %v", got)
			}
		})
	}
	t.Run("200 MiB without a Content-Length", func(t *testing.T) {
		srv := newTestServer(t, nil)
		req, _ := http.NewRequest("POST", srv.server.URL+"/api/v1/write", io.LimitReader(zeroReader{}, 200<<20))
		remotewrite.SetRequestHeaders(req.Header, v1)
		resp, err := srv.server.Client().Do(req)
		if err == nil { // The server may close the connection before the client reads the response.
			resp.Body.Close()
			if resp.StatusCode != 413 {
				t.Errorf("got status %d, want 413", resp.StatusCode)
			}
		}
		want204(t, srv.post(v1, good.Snappy()))
	})
	t.Run("client disconnects", func(t *testing.T) {
		srv := newTestServer(t, nil)
		body := io.MultiReader(bytes.NewReader(good.Snappy()), iotest.ErrReader(io.ErrClosedPipe))
		req, _ := http.NewRequest("POST", srv.server.URL+"/api/v1/write", body)
		req.ContentLength = 1000
		remotewrite.SetRequestHeaders(req.Header, v1)
		if resp, err := srv.server.Client().Do(req); err == nil {
			resp.Body.Close()
		}
		want204(t, srv.post(v1, good.Snappy()))
	})
}

type zeroReader struct{}

func (zeroReader) Read(b []byte) (int, error) {
	clear(b)
	return len(b), nil
}

// Many concurrent requests close to the size limit must not exceed the in-flight memory limit.
func TestInflightBytesLimit(t *testing.T) {
	requests := 64
	if testing.Short() {
		requests = 16
	}
	const limit = 64 << 20
	srv := newTestServer(t, func(c *Config) {
		c.MaxBodyBytes = 4 << 20
		c.MaxDecodedBytes = 8 << 20
		c.MaxRequestBytes = 20 << 20
		c.MaxInflightBytes = limit
	})
	e := remotewrite.NewEncoder(v1)
	for i := range 20_000 {
		addSample(e, 1, "__name__", "m", "i", fmt.Sprint(i), "pad", strings.Repeat("p", 300))
	}
	body := bytes.Clone(e.Snappy())
	var peak, before runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&before)
	var wg sync.WaitGroup
	codes := make([]int, requests)
	for i := range codes {
		wg.Go(func() {
			resp := srv.post(v1, body)
			codes[i] = resp.code
			if resp.code == 503 && resp.header.Get("Retry-After") != "5" {
				t.Errorf("503 with Retry-After %q", resp.header.Get("Retry-After"))
			}
		})
	}
	wg.Wait()
	runtime.ReadMemStats(&peak)
	ok := 0
	for _, c := range codes {
		switch c {
		case 204:
			ok++
		case 503:
		default:
			t.Errorf("got status %d", c)
		}
	}
	if ok == 0 {
		t.Error("no request succeeded")
	}
	// HeapSys does not shrink, so it approximates the peak heap size. That includes garbage, the client and the fake
	// store, none of which the limit covers. The factor of 6 is an empirical allowance for them.
	if grown := int64(peak.HeapSys) - int64(before.HeapSys); grown > 6*limit {
		t.Errorf("heap grew by %d MiB with an in-flight limit of %d MiB", grown>>20, limit>>20)
	}
	t.Logf("%d of %d accepted, heap grew by %d MiB", ok, requests, (int64(peak.HeapSys)-int64(before.HeapSys))>>20)
	want204(t, srv.post(v1, body))
}

// A rate-limited request gets a Retry-After header and is rejected without being decoded.
func TestRateLimit(t *testing.T) {
	forEachProtocol(t, func(t *testing.T, p remotewrite.Protocol) {
		srv := newTestServer(t, func(c *Config) { c.Limits = rateLimit(10, 20) })
		e := remotewrite.NewEncoder(p)
		for i := range 100 { // A request larger than the burst size must still succeed.
			addSample(e, 1, "__name__", "x", "i", fmt.Sprint(i))
		}
		want204(t, srv.post(p, e.Snappy()))
		// The balance is now 20 - 100 = -80. At 10 per second, it is zero after 8 s and positive after 9 s.
		resp := srv.post(p, []byte("not even decoded"))
		if resp.code != 429 || resp.header.Get("Retry-After") != "9" {
			t.Errorf("got status %d, Retry-After %q: %s", resp.code, resp.header.Get("Retry-After"), resp.body)
		}
		want204(t, srv.post(p, e.Snappy(), "X-Scope-OrgID", "other")) // Other tenants are unaffected.
		srv.advance(8 * time.Second)
		if resp := srv.post(p, e.Snappy()); resp.code != 429 {
			t.Errorf("got status %d after 8 s, want 429", resp.code)
		}
		srv.advance(time.Second)
		want204(t, srv.post(p, e.Snappy()))
		if n := srv.totalDiscarded(); n != 0 {
			t.Errorf("got %v discarded samples, want 0", n)
		}
	})
}

// An appender error maps to a status by its kind. Samples of a failed request do not count as discarded.
func TestAppenderErrors(t *testing.T) {
	for kind, want := range map[series.Kind]int{
		series.Unavailable: 503, series.Limited: 429, series.Internal: 500, series.Invalid: 400, series.Corrupt: 500,
	} {
		t.Run(kind.String(), func(t *testing.T) {
			srv := newTestServer(t, nil)
			srv.store.err = series.Errorf(kind, "append: the disk is full")
			e := remotewrite.NewEncoder(v2)
			addSample(e, 1, "__name__", "x")
			addSample(e, 1, "a", "no name")
			resp := srv.post(v2, e.Snappy())
			written := resp.header.Get(samplesWrittenHeader)
			if resp.code != want || !strings.Contains(resp.body, "disk is full") || written != "0" {
				t.Errorf("got status %d, want %d; %s samples written: %s", resp.code, want, written, resp.body)
			}
			if resp.closed != (want == 503) {
				t.Errorf("got status %d with connection closed: %t, want it closed only on 503", resp.code, resp.closed)
			}
			if retryAfter := resp.header.Get("Retry-After"); (retryAfter != "") != (want == 503 || want == 429) {
				t.Errorf("got status %d with Retry-After %q", resp.code, retryAfter)
			}
			if n := srv.totalDiscarded(); n != 0 {
				t.Errorf("got %v discarded samples, want 0", n)
			}
			srv.store.err = nil
			want400(t, srv.post(v2, e.Snappy()), "missing_metric_name: 1")
			if len(srv.store.floats) != 1 || srv.totalDiscarded() != 1 {
				t.Errorf("retry stored %v and discarded %v, want 1 each", srv.store.floats, srv.totalDiscarded())
			}
		})
	}
}

// The series limit results in 400, or 429 if configured. The other series are stored.
func TestSeriesLimitStatus(t *testing.T) {
	for _, retry := range []bool{false, true} {
		srv := newTestServer(t, func(c *Config) { c.RetrySeriesLimit = retry })
		srv.store.rejectEntries = 1
		e := remotewrite.NewEncoder(v2)
		addSample(e, 1, "__name__", "x", "i", "1")
		addSample(e, 1, "__name__", "x", "i", "2")
		resp := srv.post(v2, e.Snappy())
		want := 400
		if retry {
			want = 429
		}
		if resp.code != want || (resp.header.Get("Retry-After") != "") != retry {
			t.Errorf("got status %d, Retry-After %q, want %d: %s",
				resp.code, resp.header.Get("Retry-After"), want, resp.body)
		}
		if got := resp.header.Get(samplesWrittenHeader); got != "1" || srv.discarded(series.ReasonSeriesLimit) != 1 {
			t.Errorf("got %s samples written and %v discarded, want 1 each", got, srv.totalDiscarded())
		}
	}
}

// If the appender sheds series (rejects them temporarily), the sender must retry. The rest of the request is stored and
// charged to the rate limit. Otherwise a sender whose requests are always partly shed would never be limited.
func TestShedSeries(t *testing.T) {
	srv := newTestServer(t, func(c *Config) { c.Limits = rateLimit(1, 3) })
	srv.store.shedEntries = 2
	e := remotewrite.NewEncoder(v2)
	for i := range 5 {
		addSample(e, 1, "__name__", "x", "i", fmt.Sprint(i))
	}
	addSample(e, 1, "a", "no name")
	resp := srv.post(v2, e.Snappy())
	if resp.code != 503 || resp.body != "memory is full\n" || resp.header.Get("Retry-After") == "" {
		t.Errorf("got status %d, Retry-After %q, want a retryable 503: %s",
			resp.code, resp.header.Get("Retry-After"), resp.body)
	}
	if got := resp.header.Get(samplesWrittenHeader); got != "3" {
		t.Errorf("got %s samples written, want 3", got)
	}
	if n := srv.totalDiscarded(); n != 0 {
		t.Errorf("got %v discarded samples, want 0", n)
	}
	if n := testutil.ToFloat64(srv.metrics.samples); n != 3 {
		t.Errorf("got %v written samples, want 3", n)
	}
	srv.store.shedEntries = 0
	// The three stored samples and the invalid one were charged. The balance of 3 - 4 takes 2 s to reach one token.
	if resp := srv.post(v2, e.Snappy()); resp.code != 429 || resp.header.Get("Retry-After") != "2" {
		t.Errorf("got status %d, Retry-After %q, want 429 and 2: %s",
			resp.code, resp.header.Get("Retry-After"), resp.body)
	}
	srv.advance(2 * time.Second)
	want400(t, srv.post(v2, e.Snappy()), "missing_metric_name: 1")
	if n := srv.totalDiscarded(); n != 1 {
		t.Errorf("got %v discarded samples, want 1", n)
	}
}

// Invalid exemplars affect neither samples nor valid exemplars.
func TestInvalidExemplarsDropped(t *testing.T) {
	forEachProtocol(t, func(t *testing.T, p remotewrite.Protocol) {
		now := ms(testNow)
		srv := newTestServer(t, nil)
		e := remotewrite.NewEncoder(p)
		e.Series(rawLabels("__name__", "x"))
		for i := range 3 {
			e.Sample(0, now+int64(i), float64(i))
		}
		addExemplar := func(v float64, at int64, pairs ...string) {
			e.Exemplar(series.Exemplar{Labels: rawLabels(pairs...), T: at, V: v})
		}
		addExemplar(3, now+3, "trace_id", "abc")
		addExemplar(1, now+1, "trace_id", "") // The empty label is removed.
		addExemplar(2, 0, "z", "1", "a", "2") // No timestamp, unsorted labels.
		// These are dropped: too long, duplicate name, empty name, invalid UTF-8, in the future, and before the year
		// 2000.
		addExemplar(101, now, "trace_id", strings.Repeat("x", 129))
		addExemplar(102, now, "a", "1", "a", "2")
		addExemplar(103, now, "", "1")
		addExemplar(104, now, "a", "\xff")
		addExemplar(105, now+3_600_000)
		addExemplar(106, 1234)
		resp := srv.post(p, e.Snappy())
		want204(t, resp)
		// The store has the values of the valid exemplars, sorted by timestamp.
		if got := srv.store.exemplars[`anonymous/{__name__="x"}`]; fmt.Sprint(got) != "[2 1 3]" {
			t.Errorf("got exemplars %v, want [2 1 3]", got)
		}
		if got := len(srv.store.values(`{__name__="x"}`)); got != 3 {
			t.Errorf("got %d samples, want 3", got)
		}
		want := map[series.Reason]float64{series.ReasonExemplarTooLong: 1, series.ReasonExemplarInvalid: 5}
		for reason, n := range want {
			if got := srv.discardedExemplars(reason); got != n {
				t.Errorf("got %v exemplars dropped for %s, want %v", got, reason, n)
			}
		}
		if p == v2 && resp.header.Get(exemplarsWrittenHeader) != "9" { // Dropped ones count as written.
			t.Errorf("got %s exemplars written, want 9", resp.header.Get(exemplarsWrittenHeader))
		}
		e.Reset()
		e.Series(rawLabels("__name__", "only_exemplars"))
		addExemplar(7, now, "trace_id", "abc")
		want204(t, srv.post(p, e.Snappy()))
		if got := srv.store.exemplars[`anonymous/{__name__="only_exemplars"}`]; len(got) != 1 {
			t.Errorf("got exemplars %v for a series without samples, want 1", got)
		}

		off := newTestServer(t, func(c *Config) { c.Exemplars = false })
		want204(t, off.post(p, e.Snappy()))
		if got := off.discardedExemplars(series.ReasonExemplarsDisabled); got != 1 {
			t.Errorf("got %v exemplars dropped as disabled, want 1", got)
		}
	})
}

// Metadata-only requests are valid, and invalid metadata does not affect other data.
func TestMetadata(t *testing.T) {
	meta := func(family string, typ model.MetricType, help, unit string) series.Metadata {
		m := series.Metadata{Family: family}
		m.Type = typ
		m.Help = help
		m.Unit = unit
		return m
	}
	t.Run("1.0 without series", func(t *testing.T) {
		srv := newTestServer(t, nil)
		e := remotewrite.NewEncoder(v1)
		for i := range 500 {
			e.Metadata(meta(fmt.Sprintf("m%d", i), model.MetricTypeGauge, "Help.", "bytes"))
		}
		e.Metadata(meta("m1", model.MetricTypeCounter, "Conflicting help.", ""))
		e.Metadata(meta("long", model.MetricTypeUnknown, strings.Repeat("é", 32<<10), ""))
		e.Metadata(meta("", model.MetricTypeGauge, "no family", ""))
		e.Metadata(meta("bad", model.MetricTypeGauge, "\xff", ""))
		want204(t, srv.post(v1, e.Snappy()))
		// 512 two-byte runes fill maxHelpBytes. The 502 entries are the first 500, the second one of m1, and this one.
		truncated := meta("long", model.MetricTypeUnknown, strings.Repeat("é", 512), "")
		if len(srv.store.metadata) != 502 || srv.store.metadata[truncated] != 1 {
			t.Errorf("got %d entries, want 502 including the truncated one", len(srv.store.metadata))
		}
		if n := srv.discardedMetadata(series.ReasonMetadataInvalid); n != 2 {
			t.Errorf("got %v dropped entries, want 2", n)
		}
	})
	t.Run("2.0 forwarded once per family and interval", func(t *testing.T) {
		srv := newTestServer(t, nil)
		e := remotewrite.NewEncoder(v2)
		add := func(name string, typ model.MetricType, help string) {
			addSample(e, 1, "__name__", name, "a", "1")
			e.Metadata(meta("", typ, help, ""))
		}
		add("lat_bucket", model.MetricTypeHistogram, "Latency.")
		add("lat_sum", model.MetricTypeHistogram, "Latency.")
		add("lat_count", model.MetricTypeHistogram, "Latency.")
		add("native", model.MetricTypeHistogram, "Native.")
		add("s_sum", model.MetricTypeSummary, "Summary.")
		add("ops_total", model.MetricTypeCounter, "Operations.")
		add("gauge_count", model.MetricTypeGauge, "A gauge.")
		add("untyped", model.MetricTypeUnknown, "Help without a type.")
		add("no_metadata", model.MetricTypeUnknown, "")
		e.Series(rawLabels("__name__", "never_sampled"))
		e.Metadata(meta("", model.MetricTypeGauge, "Never sampled.", ""))
		for range 3 {
			want204(t, srv.post(v2, e.Snappy()))
		}
		want := []series.Metadata{
			meta("lat", model.MetricTypeHistogram, "Latency.", ""),
			meta("native", model.MetricTypeHistogram, "Native.", ""),
			meta("s", model.MetricTypeSummary, "Summary.", ""),
			meta("ops_total", model.MetricTypeCounter, "Operations.", ""),
			meta("gauge_count", model.MetricTypeGauge, "A gauge.", ""),
			meta("untyped", model.MetricTypeUnknown, "Help without a type.", ""),
			meta("never_sampled", model.MetricTypeGauge, "Never sampled.", ""),
		}
		for _, m := range want {
			if srv.store.metadata[m] != 1 {
				t.Errorf("%+v forwarded %d times, want once", m, srv.store.metadata[m])
			}
		}
		if len(srv.store.metadata) != len(want) {
			t.Errorf("stored %+v", srv.store.metadata)
		}
		srv.advance(time.Minute)
		want204(t, srv.post(v2, e.Snappy()))
		if n := srv.store.metadata[want[0]]; n != 2 {
			t.Errorf("after a minute metadata was forwarded %d times, want 2", n)
		}
		srv.advance(time.Minute)
		// Each minute exceeds metadataInterval (30 s). A failed write must not use up the interval's one forwarding.
		srv.store.err = series.Errorf(series.Unavailable, "restarting")
		srv.post(v2, e.Snappy())
		srv.store.err = nil
		want204(t, srv.post(v2, e.Snappy()))
		if n := srv.store.metadata[want[0]]; n != 3 {
			t.Errorf("after a failed write metadata was forwarded %d times, want 3", n)
		}
	})
	t.Run("family limit", func(t *testing.T) {
		srv := newTestServer(t, func(c *Config) { c.maxMetadataFamilies = 10 })
		e := remotewrite.NewEncoder(v2)
		for i := range 30 {
			addSample(e, 1, "__name__", fmt.Sprintf("m%d", i))
			e.Metadata(meta("", model.MetricTypeGauge, "Help.", ""))
		}
		want204(t, srv.post(v2, e.Snappy()))
		if n := srv.discardedMetadata(series.ReasonMetadataLimit); n != 20 || len(srv.store.floats) != 30 {
			t.Errorf("got %v dropped entries and %d series, want 20 and 30", n, len(srv.store.floats))
		}
		e.Reset()
		for i := 10; i < 20; i++ {
			addSample(e, 1, "__name__", fmt.Sprintf("m%d", i))
			e.Metadata(meta("", model.MetricTypeGauge, "Help.", ""))
		}
		srv.advance(2 * time.Hour) // The first ten families expire.
		want204(t, srv.post(v2, e.Snappy()))
		if len(srv.store.metadata) != 20 {
			t.Errorf("got %d families after two hours, want 20", len(srv.store.metadata))
		}
	})
}

// During an exporter rollout, each metric has two help texts. Neither should allocate once it is cached.
func TestAlternatingHelpTextsDoNotAllocate(t *testing.T) {
	d := newTestDistributor(t, nopAppender{}, nil)
	e := remotewrite.NewEncoder(v2)
	for i := range 100 {
		e.Series(rawLabels("__name__", "x", "i", fmt.Sprint(i)))
		e.Sample(0, ms(testNow), 1)
		m := series.Metadata{Family: "x"}
		m.Type = model.MetricTypeGauge
		m.Help = "old help"
		if i%2 == 1 {
			m.Help = "new help"
		}
		e.Metadata(m)
	}
	body := e.AppendBody(nil)
	var res series.AppendResult
	push := func() {
		if err := d.push(context.Background(), "a", v2, body, &res); err != nil {
			t.Fatal(err)
		}
	}
	push()
	if n := testing.AllocsPerRun(10, push); n > 50 { // sync.Pool drops items, often so under the race detector.
		t.Errorf("got %v allocations for 100 cached series, want at most 50", n)
	}
}

// A series that appears several times in a request reaches the appender in request order.
func TestRepeatedSeriesInRequest(t *testing.T) {
	forEachProtocol(t, func(t *testing.T, p remotewrite.Protocol) {
		srv := newTestServer(t, nil)
		now := ms(testNow)
		e := remotewrite.NewEncoder(p)
		// put adds a series with samples given as pairs of a time offset and a value.
		put := func(labels series.LabelBytes, samples ...float64) {
			e.Series(labels)
			for i := 0; i < len(samples); i += 2 {
				e.Sample(0, now+int64(samples[i]), samples[i+1])
			}
		}
		put(rawLabels("__name__", "x", "a", "1"), 0, 1, 15, 2)
		put(rawLabels("a", "1", "__name__", "x"), 0, 1, 15, 3)
		put(rawLabels("__name__", "x", "a", "1"), -15, 0)
		want400(t, srv.post(p, e.Snappy()), "conflicting_value: 1", "rejected 1 in total")
		want := map[int64]float64{now - 15: 0, now: 1, now + 15: 2}
		got := srv.store.values(`{__name__="x", a="1"}`)
		if fmt.Sprint(got) != fmt.Sprint(want) || len(srv.store.order) != 3 {
			t.Errorf("stored %v, want %v; entries %v", got, want, srv.store.order)
		}
	})
}

func TestFloatsAndHistogramsInOneSeries(t *testing.T) {
	now := ms(testNow)
	body := func(p remotewrite.Protocol) []byte {
		e := remotewrite.NewEncoder(p)
		e.Series(rawLabels("__name__", "mixed"))
		e.Sample(0, now, 1)
		e.Histogram(series.Histogram{T: now + 1, H: &histogram.Histogram{}})
		addSample(e, 2, "__name__", "ok")
		return e.Snappy()
	}
	srv := newTestServer(t, nil)
	resp := srv.post(v2, body(v2))
	want400(t, resp, "mixed{}: has 1 floats and 1 histograms", "floats_and_histograms: 2")
	if resp.header.Get(samplesWrittenHeader) != "1" || resp.header.Get(histogramsWrittenHeader) != "0" ||
		len(srv.store.floats) != 1 {
		t.Errorf("stored %v, headers %v", srv.store.floats, resp.header)
	}
	srv = newTestServer(t, nil)
	want204(t, srv.post(v1, body(v1))) // Remote write 1.0 allows mixed series.
	if len(srv.store.floats) != 2 || len(srv.store.hists[`anonymous/{__name__="mixed"}`]) != 1 {
		t.Errorf("stored %v and %v", srv.store.floats, srv.store.hists)
	}
}

func TestStartTimestamps(t *testing.T) {
	now := ms(testNow)
	srv := newTestServer(t, nil)
	e := remotewrite.NewEncoder(v2)
	cases := []struct {
		name       string
		sent, want int64
	}{
		{name: "unset", sent: 0, want: 0},
		{name: "before the sample", sent: now - 1000, want: now - 1000},
		{name: "at the sample", sent: now, want: now},
		{name: "after the sample", sent: now + 1, want: 0},
		{name: "negative", sent: -1, want: 0},
		{name: "in seconds", sent: 1_700_000_000, want: 0},
		{name: "maximum", sent: math.MaxInt64, want: 0},
	}
	for i, c := range cases {
		e.Series(rawLabels("__name__", "x", "i", fmt.Sprint(i)))
		e.Sample(c.sent, now, 1)
	}
	want204(t, srv.post(v2, e.Snappy())) // An invalid start timestamp does not reject its sample.
	for i, c := range cases {
		if got := srv.store.starts[fmt.Sprintf(`anonymous/{__name__="x", i="%d"}`, i)]; got != c.want {
			t.Errorf("%s: got start %d, want %d", c.name, got, c.want)
		}
	}
	if n := testutil.ToFloat64(srv.metrics.droppedStarts); n != 4 {
		t.Errorf("got %v dropped start timestamps, want 4", n)
	}
}

func TestReservedHistogramSchemaReduced(t *testing.T) {
	srv := newTestServer(t, nil)
	e := remotewrite.NewEncoder(v2)
	e.Series(rawLabels("__name__", "x"))
	e.Histogram(series.Histogram{T: ms(testNow), H: &histogram.Histogram{Schema: 10, Count: 3, Sum: 3,
		PositiveSpans: []histogram.Span{{Offset: 0, Length: 3}}, PositiveBuckets: []int64{1, 0, 0}}})
	want204(t, srv.post(v2, e.Snappy()))
	hs := srv.store.hists[`anonymous/{__name__="x"}`]
	if len(hs) != 1 || hs[0].H.Schema != histogram.ExponentialSchemaMax || hs[0].H.Validate() != nil {
		t.Errorf("stored %+v", hs)
	}
}

// Series must remain distinct if they differ only in where their names and values end.
func TestSimilarSeriesStayDistinct(t *testing.T) {
	forEachProtocol(t, func(t *testing.T, p remotewrite.Protocol) {
		srv := newTestServer(t, nil)
		e := remotewrite.NewEncoder(p)
		addSample(e, 1, "__name__", "m", "a", "bc")
		addSample(e, 2, "__name__", "m", "ab", "c")
		addSample(e, 3, "__name__", "ma", "b", "c")
		addSample(e, 4, "a", "no name")
		for i := range 100 {
			addSample(e, float64(i), "__name__", "n", "i", fmt.Sprint(i))
		}
		for range 3 {
			want400(t, srv.post(p, e.Snappy()), "missing_metric_name: 1")
		}
		e.Reset()
		for i := 99; i >= 0; i-- { // In reverse, the cache cannot predict a series from the previous one.
			addSample(e, float64(i), "__name__", "n", "i", fmt.Sprint(i))
		}
		want204(t, srv.post(p, e.Snappy()))
		now := ms(testNow)
		for key, want := range map[string]float64{
			`{__name__="m", a="bc"}`: 1,
			`{__name__="m", ab="c"}`: 2,
			`{__name__="ma", b="c"}`: 3,
			`{__name__="n", i="42"}`: 42,
		} {
			if got := srv.store.values(key); len(got) != 1 || got[now] != want {
				t.Errorf("%s has %v, want %v", key, got, want)
			}
		}
		if len(srv.store.ids) != 103 {
			t.Errorf("got %d series, want 103", len(srv.store.ids))
		}
		if n := testutil.ToFloat64(srv.metrics.hashHits); n < 99 {
			t.Errorf("got %v hash hits, want at least 99", n)
		}
	})
}

func TestLabelCacheLookupCounts(t *testing.T) {
	srv := newTestServer(t, nil)
	e := remotewrite.NewEncoder(v1)
	for i := range 100 {
		addSample(e, 1, "__name__", "n", "i", fmt.Sprint(i))
	}
	want204(t, srv.post(v1, e.Snappy()))
	want204(t, srv.post(v1, e.Snappy())) // memAppender verifies the references.
	srv.store.epoch++                    // As after a restart of the ingester.
	want204(t, srv.post(v1, e.Snappy()))
	want204(t, srv.post(v1, e.Snappy()))
	got := [3]float64{
		testutil.ToFloat64(srv.metrics.predictedHits),
		testutil.ToFloat64(srv.metrics.hashHits),
		testutil.ToFloat64(srv.metrics.misses),
	}
	// The counts are predicted hits, hash hits and misses. All 100 series miss in the first request. In each of the
	// other three, the first series is found by hash, and the other 99 are predicted from the series before them.
	if want := [3]float64{3 * 99, 3, 100}; got != want {
		t.Errorf("got predicted, hashed and missed lookups %v, want %v", got, want)
	}
	if n := testutil.ToFloat64(srv.metrics.samplesIn); n != 400 {
		t.Errorf("got %v received samples, want 400", n)
	}
	srv.advance(2 * time.Hour)
	if n := srv.tenants.dropIdle(srv.now()); n != 1 {
		t.Errorf("got %d dropped tenants, want 1", n)
	}
	want204(t, srv.post(v1, e.Snappy()))
	if n := testutil.ToFloat64(srv.metrics.misses); n != 200 {
		t.Errorf("got %v misses after the tenant was idle, want 200", n)
	}
}

func TestMaxTenants(t *testing.T) {
	srv := newTestServer(t, func(c *Config) { c.MaxTenants = 3 })
	e := remotewrite.NewEncoder(v1)
	addSample(e, 1, "__name__", "x")
	for i := range 20 {
		srv.advance(time.Second)
		want204(t, srv.post(v1, e.Snappy(), "X-Scope-OrgID", fmt.Sprint("t", i)))
	}
	if n := len(srv.tenants.all()); n != 3 || len(srv.store.floats) != 20 {
		t.Errorf("got %d tenants and %d series, want 3 and 20", n, len(srv.store.floats))
	}
}

func TestConcurrentWrites(t *testing.T) {
	srv := newTestServer(t, func(c *Config) { c.CacheBytes = 30_000 }) // Too small for all series.
	var wg sync.WaitGroup
	for w := range 8 {
		wg.Go(func() {
			p := v1
			if w%2 == 1 {
				p = v2
			}
			e := remotewrite.NewEncoder(p)
			for round := range 30 {
				e.Reset()
				for i := range 100 {
					// The writers share 300 series, which they visit in different orders. Each also has 100 of its own.
					addSample(e, float64(i), "__name__", "n", "i", fmt.Sprint((i*(1+w%3)+round)%300))
					e.Series(rawLabels("i", fmt.Sprint(i), "__name__", "own", "w", fmt.Sprint(w)))
					e.Sample(0, ms(testNow)+int64(round), float64(i))
				}
				// The shared series get different values at one timestamp, so conflicts are expected.
				if resp := srv.post(p, e.Snappy()); resp.code != 204 && !strings.Contains(resp.body, "conflicting_value") {
					t.Errorf("got status %d: %s", resp.code, resp.body)
				}
			}
		})
	}
	wg.Wait()
	if n := len(srv.store.ids); n != 300+8*100 {
		t.Errorf("got %d series, want 1100", n)
	}
	entries := int(srv.tenants.cachedSeries())
	if limit := 30_000 / entryOverhead; entries > limit {
		t.Errorf("got %d cached series, want at most %d", entries, limit)
	}
}

func TestConfigValidate(t *testing.T) {
	if c := DefaultConfig(); c.Validate() != nil {
		t.Error(c.Validate())
	}
	for name, configure := range map[string]func(*Config){
		"zero body limit":         func(c *Config) { c.MaxBodyBytes = 0 },
		"in-flight limit too low": func(c *Config) { c.MaxInflightBytes = 1 << 20 },
		"request limit too low":   func(c *Config) { c.MaxRequestBytes = 1 << 20 },
		"empty attribute":         func(c *Config) { c.PromoteResourceAttributes = []string{""} },
	} {
		c := DefaultConfig()
		configure(&c)
		if err := c.Validate(); series.KindOf(err) != series.Invalid {
			t.Errorf("%s: got error %v, want kind Invalid", name, err)
		}
	}
}

func FuzzPush(f *testing.F) {
	for _, p := range []remotewrite.Protocol{v1, v2} {
		e := remotewrite.NewEncoder(p)
		addSample(e, 1, "__name__", "x", "a", "1")
		addSample(e, 1, "b", "no name", "a", "", "", "")
		e.Exemplar(series.Exemplar{Labels: rawLabels("a", "b"), T: ms(testNow)})
		e.Series(rawLabels("__name__", "h"))
		e.Histogram(series.Histogram{T: ms(testNow), H: &histogram.Histogram{}})
		f.Add(e.AppendBody(nil), p == v2)
	}
	f.Fuzz(func(t *testing.T, body []byte, useV2 bool) {
		p := v1
		if useV2 {
			p = v2
		}
		d := mustNew(t, newMemAppender(t), DefaultConfig())
		for range 2 { // First with a cold cache, then with a warm one.
			var res series.AppendResult
			err := d.push(t.Context(), "anonymous", p, body, &res)
			if err != nil && series.KindOf(err) != series.Invalid {
				t.Fatalf("kind %s: %v", series.KindOf(err), err)
			}
			if n := res.Rejected.Total(); n > 0 && !utf8.ValidString(res.Rejected.Error()) {
				t.Fatalf("rejection message %q is not valid UTF-8", res.Rejected.Error())
			}
		}
		if n := testutil.ToFloat64(d.metrics.unaccounted); n != 0 {
			t.Fatalf("got %v unaccounted samples, want 0", n)
		}
	})
}
