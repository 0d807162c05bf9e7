package querier_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// A sample is counted once, even if the head and several blocks all hold it.
func TestOverlappingHeadAndBlocks(t *testing.T) {
	s := newServer(t, nil)
	first := s.Upload(queriertest.Gauge("x", base, base+hour))
	s.UploadDir(blocktest.Clone(t, first))
	s.Upload(queriertest.Gauge("x", base+hour/2, base+2*hour))
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base+hour+hour/4, base+3*hour))

	// Gauge writes the value 1 every 30 s, which makes 10 samples in five minutes and 120 in an hour.
	for at := base + 5*60_000 - 1; at < base+3*hour; at += 11*60_000 + step {
		for query, want := range map[string]string{
			"count_over_time(x[5m])": "10",
			"sum_over_time(x[5m])":   "10",
			"count(x)":               "1",
			"changes(x[5m])":         "0",
		} {
			if got := s.Value(query, at); got != want {
				t.Errorf("%s %d s after the start: got %s, want %s", query, (at-base)/1000, got, want)
			}
		}
	}
	if got := s.Value("count_over_time(x[3h])", base+3*hour-1); got != "360" {
		t.Errorf("count over the full range: got %s, want 360", got)
	}
}

func TestIngesterBlocksSkippedInBucket(t *testing.T) {
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour))
	if err := s.Ingester.DB.CompactHead(rangeHead(s.Ingester.DB, base, base+hour)); err != nil {
		t.Fatal(err)
	}
	local := s.Ingester.DB.Blocks()
	if len(local) != 1 {
		t.Fatalf("%d local blocks, want 1", len(local))
	}
	s.UploadDir(local[0].Dir())
	if got := s.Value("count_over_time(x[1h])", base+hour-1); got != "120" {
		t.Errorf("got %s samples, want 120", got)
	}
	if got := s.Objects.Opens.Load(); got != 0 {
		t.Errorf("got %d opened objects, want 0 because the ingester covers the block", got)
	}

	// A query that reaches back to a compacted day reads the uploaded copy, although that day lacks the metric; see
	// read.prefersBucket.
	s.Upload(queriertest.Gauge("y", base-2*day, base-2*day+hour))
	runCompactor(t)(s.Bucket)
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("z", base+2*day, base+2*day+hour))
	require.NoError(t, s.Ingester.DB.CompactHead(rangeHead(s.Ingester.DB, base+2*day, base+2*day+hour)))
	s.UploadDir(s.Ingester.DB.Blocks()[1].Dir())
	for window, readsBucket := range map[string]bool{"1h": false, "9d": true} {
		before := s.Objects.Opens.Load()
		require.Equal(t, "120", s.Value("count_over_time(z["+window+"])", base+2*day+hour-1))
		require.Equal(t, readsBucket, s.Objects.Opens.Load() > before, window)
	}
}

// If two blocks disagree on a sample, the same one must win however many series a query selects from each.
func TestConflictIndependentOfSelector(t *testing.T) {
	for _, sizes := range [][]int{{400, 700}, {700, 400}} {
		s := newServer(t, nil)
		for value, size := range sizes {
			s.Upload(func(app storage.AppenderV2) {
				for pod := range size {
					mustAppend(t, app, labelSet("__name__", "x", "pod", fmt.Sprint(pod)), base, float64(value))
				}
			})
		}
		require.Equal(t, s.Value(`sum(x{pod=~".*[0-4]"}) + sum(x{pod=~".*[5-9]"})`, base), s.Value("sum(x)", base), sizes)
	}
}

// Label values come from exactly the series that match within the time range.
func TestLabelValuesMatchSeries(t *testing.T) {
	s := newServer(t, nil)
	s.Upload(combine(
		queriertest.Gauge("up", base, base+hour, "job", "x", "cluster", "a"),
		queriertest.Gauge("power", base, base+hour, "job", "y", "cluster", "b", "gpu.uuid", "GPU-1"),
		queriertest.Gauge("short", base, base+10*step, "job", "z", "cluster", "c"),
	))
	queriertest.Fill(t, s.Ingester.DB, combine(
		queriertest.Gauge("up", base+hour, base+2*hour, "job", "x", "cluster", "d"),
		queriertest.Gauge("temp", base+hour, base+2*hour, "job", "y"),
	))
	ranges := map[string][2]string{
		"no range":            {},
		"everything":          {queriertest.Seconds(base), queriertest.Seconds(base + 2*hour)},
		"block only":          {queriertest.Seconds(base), queriertest.Seconds(base + hour - 1)},
		"after short series":  {queriertest.Seconds(base + hour/2), queriertest.Seconds(base + 2*hour)},
		"before any data":     {queriertest.Seconds(base - hour), queriertest.Seconds(base - 1)},
		"during short series": {queriertest.Seconds(base), queriertest.Seconds(base + step)},
	}
	selectors := [][]string{
		{`up{cluster="a"}`}, {`up`}, {`{cluster=~"a|",job=~".+"}`, `nosuch`}, {`{cluster!="b",job=~".+"}`},
		{`{job=~".+"}`}, {`{cluster=~".*",job!=""}`},
		{`nosuch`}, {`up`, `power`}, {`up{cluster="a"}`, `{job="y"}`}, {`{"gpu.uuid"="GPU-1"}`},
		{`{__name__=~"up|temp"}`}, {`{__name__!~"up|temp",job=~".+"}`}, {`short`},
	}
	for when, r := range ranges {
		for _, match := range selectors {
			form := url.Values{"match[]": match}
			if r[0] != "" {
				form.Set("start", r[0])
				form.Set("end", r[1])
			}
			resp := s.Get("/api/v1/series", form)
			var found []map[string]string
			if err := json.Unmarshal(resp.Data, &found); err != nil || resp.Code != http.StatusOK {
				t.Fatalf("series %v: %v in %d %s", match, err, resp.Code, resp.Body)
			}
			for name, inPath := range map[string]string{
				"cluster": "cluster", "job": "job", "__name__": "__name__", "gpu.uuid": "U__gpu_2e_uuid",
			} {
				want := []string{}
				for _, series := range found {
					if v := series[name]; v != "" && !slices.Contains(want, v) {
						want = append(want, v)
					}
				}
				slices.Sort(want)
				got := s.Get("/api/v1/label/"+inPath+"/values", form).Strings(t)
				if !slices.Equal(got, want) {
					t.Errorf("%s, values of %s with match[]=%v: got %v, want %v", when, name, match, got, want)
				}
			}
		}
	}
	resp := s.Get("/api/v1/label/job/values", url.Values{"match[]": {`{job=`}})
	if resp.Code != http.StatusBadRequest || resp.ErrorType != "bad_data" {
		t.Errorf("invalid matcher: got %d %s, want 400 bad_data", resp.Code, resp.Body)
	}
	limited := s.Get("/api/v1/label/job/values", url.Values{"limit": {"2"}})
	if got := limited.Strings(t); !slices.Equal(got, []string{"x", "y"}) || len(limited.Warnings) != 1 {
		t.Errorf("with limit 2: got %v, warnings %v; want x and y, and a warning", got, limited.Warnings)
	}
}

// Grafana variables request a label's few values across a large metric. The response size must depend only on the
// number of values.
func TestLabelValuesHighCardinality(t *testing.T) {
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for i := range 20_000 {
			ls := labelSet("__name__", "power", "gpu", fmt.Sprint(i), "node", fmt.Sprintf("node-%03d", i%500))
			mustAppend(t, app, ls, base, 1)
		}
	})
	ranges := map[string]url.Values{"no range": {}, "range": queriertest.RangeParams(base, base+hour)}
	for name, rangeForm := range ranges {
		for _, match := range []string{"", "power", `power{gpu=~".*"}`} {
			form := maps.Clone(rangeForm)
			if match != "" {
				form.Set("match[]", match)
			}
			resp := s.Get("/api/v1/label/node/values", form)
			if got := resp.Strings(t); len(got) != 500 || len(resp.Body) > 10_000 || len(resp.Warnings) != 0 {
				t.Errorf("%s, match[]=%s: %d values in %d bytes with warnings %v, want 500 in 10,000 at most",
					name, match, len(got), len(resp.Body), resp.Warnings)
			}
			form.Set("limit", "100")
			resp = s.Get("/api/v1/label/node/values", form)
			if got := resp.Strings(t); len(got) != 100 || got[99] != "node-099" || len(resp.Warnings) != 1 {
				t.Errorf("%s, match[]=%s, limit=100: %d values, warnings %v, want the first 100 and a warning",
					name, match, len(got), resp.Warnings)
			}
		}
	}
}

func TestUnreadableBlock(t *testing.T) {
	s := newServer(t, nil)
	dir := s.Upload(queriertest.Gauge("x", base, base+hour, "part", "block"))
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base+2*hour, base+3*hour, "part", "head"))
	missing := s.DeleteObject(dir)

	newForm := func(extra ...string) url.Values {
		form := queriertest.RangeParams(base, base+3*hour,
			"query", "count_over_time(x[3h])", "time", queriertest.Seconds(base+3*hour), "match[]", "x", "step", "600")
		for i := 0; i < len(extra); i += 2 {
			form.Set(extra[i], extra[i+1])
		}
		return form
	}
	for _, path := range []string{"/query", "/query_range", "/series", "/labels", "/label/part/values"} {
		for _, disabled := range []string{"", "false", "0"} {
			resp := s.Get("/api/v1"+path, newForm("partial_response", disabled))
			if resp.Code != 500 || !strings.Contains(resp.Error, missing) {
				t.Errorf("%s with partial_response=%s: got %d %s, want 500 naming %s",
					path, disabled, resp.Code, resp.Body, missing)
			}
		}
		for _, method := range []string{"GET", "POST"} {
			if path == "/label/part/values" && method == "POST" {
				continue
			}
			resp := s.Do(method, "/api/v1"+path, newForm("partial_response", "true"))
			if resp.Code != 200 || len(resp.Warnings) == 0 || !strings.Contains(resp.Warnings[0], missing) {
				t.Errorf("%s %s with partial_response=true: got %d %s, want 200 with a warning naming %s",
					method, path, resp.Code, resp.Body, missing)
			}
			if path != "/labels" && !strings.Contains(string(resp.Data), "head") {
				t.Errorf("%s: response is missing the head's series: %s", path, resp.Body)
			}
		}
	}
	invalid := s.Get("/api/v1/query", newForm("partial_response", "perhaps"))
	if invalid.Code != 400 || invalid.ErrorType != "bad_data" {
		t.Errorf("partial_response=perhaps: got %d %s, want 400 bad_data", invalid.Code, invalid.Body)
	}
	// Queries that do not need the block are unaffected.
	if resp := s.Query("x", base+3*hour-1); resp.Code != 200 || len(resp.Warnings) > 0 {
		t.Errorf("head-only query: got %d %s, want 200 without warnings", resp.Code, resp.Body)
	}
}

// When a query spans several blocks and an ingester, a partial response must omit only the unreadable block. Remote
// read cannot carry the warning, so it must fail.
func TestUnreadableBlockLongRange(t *testing.T) {
	s := newServer(t, nil)
	dir := s.Upload(queriertest.Gauge("x", base, base+hour))
	s.Upload(queriertest.Gauge("x", base+2*hour, base+3*hour))
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base+3*hour, base+4*hour))
	missing := s.DeleteObject(dir)
	// The second block and the ingester each have an hour, or 120 samples.
	for _, dedup := range []string{"true", "false"} {
		require.Equal(t, map[string]string{"{}": "240"},
			s.Vector("count_over_time(x[4h])", base+4*hour, "partial_response", "true", "dedup", dedup))
	}
	resp := s.Query("count_over_time(x[4h])", base+4*hour, "partial_response", "true")
	require.Len(t, resp.Warnings, 1)
	require.Contains(t, resp.Warnings[0], missing)

	for _, kind := range queriertest.ReadResponseTypes {
		response, body := s.RemoteRead(base, base+4*hour, kind, "partial_response", "true")
		require.Equal(t, http.StatusInternalServerError, response.StatusCode)
		require.Contains(t, string(body), missing)
	}
}

// Samples that an ingester has lost are gone permanently, so retrying cannot help. Queries warn about the loss, and
// remote read, which cannot carry warnings, succeeds only with allow_expired.
func TestRemoteReadAfterIngesterDataLoss(t *testing.T) {
	s := newServer(t, func(_ *querier.Config, o *querier.Options) {
		o.LostRanges = func() []series.LostRange { return []series.LostRange{{MinTime: base, MaxTime: base + hour}} }
	})
	s.Upload(queriertest.Gauge("x", base, base+hour))
	for _, kind := range queriertest.ReadResponseTypes {
		response, body := s.RemoteRead(base, base+hour, kind)
		require.Equal(t, http.StatusBadRequest, response.StatusCode, kind)
		require.Contains(t, string(body), "may be missing")
		response, _ = s.RemoteRead(base, base+hour, kind, "allow_expired", "true")
		require.Equal(t, http.StatusOK, response.StatusCode, kind)
	}
	resp := s.Query("count_over_time(x[3h])", base+3*hour)
	require.Equal(t, http.StatusOK, resp.Code, resp.Body)
	require.Len(t, resp.Warnings, 1)
}

func TestIngesterUnavailable(t *testing.T) {
	s := newServer(t, nil)
	s.Upload(queriertest.Gauge("x", base, base+hour))
	s.Ingester.FailWith(series.Errorf(series.Unavailable, "ingester is starting"))
	form := url.Values{"query": {"count(x)"}, "time": {queriertest.Seconds(base + hour - 1)}, "partial_response": {"true"}}
	resp := s.Get("/api/v1/query", form)
	if resp.Code != 200 || len(resp.Warnings) != 1 || !strings.Contains(resp.Warnings[0], "starting") ||
		!strings.Contains(string(resp.Data), `"1"`) {
		t.Errorf("got %d %s, want the block's samples and a warning", resp.Code, resp.Body)
	}
}

func TestCorruptionErrorNamesObject(t *testing.T) {
	s := newServer(t, nil)
	s.Upload(queriertest.Gauge("x", base, base+hour))
	all := s.compacted(nil, 0)
	require.Len(t, all, 1)
	object := all[0].Objects(testTenant)[1] // The first data file, after the series table.
	content := s.readObject(object)
	for i := range len(content) / 2 {
		content[i] ^= 0xff
	}
	s.writeObject(object, content)
	for _, path := range []string{
		"/query?query=sum_over_time(x[1h])&time=" + queriertest.Seconds(base+hour),
		"/query_range?" + queriertest.RangeParams(base, base+hour, "query", "x", "step", "60").Encode(),
	} {
		if resp := s.Get("/api/v1"+path, nil); resp.Code != 500 || !strings.Contains(resp.Error, object) {
			t.Errorf("%s: got %d %s, want 500 naming %s", path, resp.Code, resp.Body, object)
		}
	}
	require.Contains(t, s.Get("/api/v1/status/tsdb/blocks", nil).Body, all[0].Sources[0].String())
}

// Without the bucket, a query succeeds only if the ingesters have its whole range: it must start within
// IngesterRetention, and after the last ingester left.
func TestBucketUnavailable(t *testing.T) {
	now := base + 10*hour
	lastDeparture := base
	s := newServer(t, func(c *querier.Config, o *querier.Options) {
		c.IngesterRetention = 6 * time.Hour
		o.IngestersCompleteSince = func() time.Time { return time.UnixMilli(lastDeparture) }
		o.Bucket = queriertest.UnavailableBucket{Bucket: o.Bucket}
		o.Now = func() time.Time { return time.UnixMilli(now) }
	})
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, now))
	resp := s.Query("sum_over_time(x[5h])", now)
	if resp.Code != 200 || len(resp.Warnings) != 1 || !strings.Contains(resp.Warnings[0], "the bucket is down") {
		t.Errorf("recent query: got %d %s, want 200 with a warning", resp.Code, resp.Body)
	}
	resp = s.Query("sum_over_time(x[7h])", now)
	if resp.Code != 503 || resp.ErrorType != "unavailable" {
		t.Errorf("query beyond ingester retention: got %d %s, want 503 unavailable", resp.Code, resp.Body)
	}
	// Once an ingester has left the cluster, its samples are only in the bucket.
	lastDeparture = now - 4*hour
	resp = s.Query("sum_over_time(x[5h])", now)
	if resp.Code != 503 || resp.ErrorType != "unavailable" {
		t.Errorf("query from before an ingester left: got %d %s, want 503 unavailable", resp.Code, resp.Body)
	}
	// Remote read cannot carry a warning.
	if response, _ := s.RemoteRead(now-hour, now, prompb.ReadRequest_SAMPLES); response.StatusCode != 503 {
		t.Errorf("recent remote read: got %d, want 503", response.StatusCode)
	}
}

func TestExperimentalFunctionsEnabled(t *testing.T) {
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour))
	for _, query := range []string{"limitk(1, x)", "mad_over_time(x[5m])", "start_timestamp(x)", "x + fill(0) x"} {
		if resp := s.Query(query, base); resp.Code != 200 {
			t.Errorf("%s: got %d %s, want 200", query, resp.Code, resp.Body)
		}
	}
}

// hangingListing simulates a bucket that never responds to a listing.
type hangingListing struct{ querier.Bucket }

func (hangingListing) Snapshot(ctx context.Context, _ string) (*store.Snapshot, error) {
	<-ctx.Done()
	return nil, series.Errorf(series.Unavailable, "list blocks: %w", ctx.Err())
}

// hangingReads simulates a bucket that can be listed, but never responds to a read.
type hangingReads struct{ querier.Bucket }

func (hangingReads) Reader() *scan.Reader { return scan.NewReader(hangingObjects{}, 1<<20, nil) }

// hangingObjects implements scan.ObjectReader.
type hangingObjects struct{ ctx context.Context }

func (hangingObjects) At(ctx context.Context, _ string, _ int64) io.ReaderAt {
	return hangingObjects{ctx}
}
func (hangingObjects) Prefetch(context.Context, string, int64, int64, int64) error { return nil }
func (hangingObjects) Evict(string, int64)                                         {}

func (o hangingObjects) ReadAt([]byte, int64) (int, error) {
	<-o.ctx.Done()
	return 0, o.ctx.Err()
}

// If partial responses are allowed, a hanging bucket is abandoned in time to return the ingesters' data.
func TestBucketTimeout(t *testing.T) {
	t.Parallel()
	for name, hang := range map[string]func(querier.Bucket) querier.Bucket{
		"listing": func(b querier.Bucket) querier.Bucket { return hangingListing{b} },
		"read":    func(b querier.Bucket) querier.Bucket { return hangingReads{b} },
	} {
		t.Run(name, func(t *testing.T) {
			s := newServer(t, func(c *querier.Config, o *querier.Options) {
				c.Timeout = time.Minute
				// The bucket gets 300 ms, and the rest of the minute keeps a slow machine from failing the test.
				c.BucketTimeoutRatio = .005
				o.Bucket = hang(o.Bucket)
			})
			s.Upload(queriertest.Gauge("x", base, base+hour))
			queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour))
			form := queriertest.RangeParams(base, base+hour, "query", "count(x)", "time", queriertest.Seconds(base+hour-1),
				"partial_response", "true", "match[]", "x", "step", "600")
			for _, path := range []string{"/query", "/query_range", "/series", "/labels"} {
				resp := s.Get("/api/v1"+path, form)
				if resp.Code != 200 || len(resp.Warnings) == 0 ||
					!strings.Contains(resp.Warnings[0], "partial response") || len(resp.Data) < 10 {
					t.Errorf("%s: got %d %s, want the ingester's data and a warning", path, resp.Code, resp.Body)
				}
			}
			form.Del("partial_response")
			form.Set("timeout", "0.2")
			if resp := s.Get("/api/v1/query", form); resp.Code != 503 {
				t.Errorf("without partial_response: got %d %s, want 503", resp.Code, resp.Body)
			}
		})
	}
}

func TestInvalidConfig(t *testing.T) {
	for name, configure := range map[string]func(*querier.Config){
		"zero timeout":     func(c *querier.Config) { c.Timeout = 0 },
		"zero concurrency": func(c *querier.Config) { c.MaxConcurrent = 0 },
	} {
		cfg := querier.DefaultConfig()
		configure(&cfg)
		if _, err := querier.New(cfg, querier.Options{}); series.KindOf(err) != series.Invalid {
			t.Errorf("%s: got %v, want an error of kind invalid", name, err)
		}
	}
}
