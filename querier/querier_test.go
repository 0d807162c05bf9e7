package querier_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// HA-10: however often a sample is stored, it counts once.
func TestOverlappingHeadAndBlocksAnswerAsOne(t *testing.T) {
	s := serve(t, nil)
	first := s.Upload(queriertest.Gauge("x", base, base+hour))
	s.UploadDir(blocktest.Clone(t, first))
	s.Upload(queriertest.Gauge("x", base+hour/2, base+2*hour))
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base+hour+hour/4, base+3*hour))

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
		t.Errorf("count over all: got %s, want 360", got)
	}
}

func TestLocalBlockIsNotReadAgainFromTheBucket(t *testing.T) {
	s := serve(t, nil)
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
		t.Errorf("%d objects of the bucket were opened, want 0: the ingester answers for them", got)
	}
}

// QR-03: label values are those of the series that match in the range.
func TestLabelValuesAreThoseOfMatchingSeries(t *testing.T) {
	s := serve(t, nil)
	s.Upload(queriertest.Combine(
		queriertest.Gauge("up", base, base+hour, "job", "x", "cluster", "a"),
		queriertest.Gauge("power", base, base+hour, "job", "y", "cluster", "b", "gpu.uuid", "GPU-1"),
		queriertest.Gauge("short", base, base+10*step, "job", "z", "cluster", "c"),
	))
	queriertest.Fill(t, s.Ingester.DB, queriertest.Combine(
		queriertest.Gauge("up", base+hour, base+2*hour, "job", "x", "cluster", "d"),
		queriertest.Gauge("temp", base+hour, base+2*hour, "job", "y"),
	))
	ranges := map[string][2]string{
		"no range":              {},
		"everything":            {queriertest.Seconds(base), queriertest.Seconds(base + 2*hour)},
		"the block only":        {queriertest.Seconds(base), queriertest.Seconds(base + hour - 1)},
		"after the short one":   {queriertest.Seconds(base + hour/2), queriertest.Seconds(base + 2*hour)},
		"before all":            {queriertest.Seconds(base - hour), queriertest.Seconds(base - 1)},
		"a moment of the short": {queriertest.Seconds(base), queriertest.Seconds(base + step)},
	}
	selectors := [][]string{
		{`up{cluster="a"}`}, {`up`}, {`{cluster=~"a|",job=~".+"}`, `nosuch`}, {`{cluster!="b",job=~".+"}`}, {`{job=~".+"}`}, {`{cluster=~".*",job!=""}`},
		{`nosuch`}, {`up`, `power`}, {`up{cluster="a"}`, `{job="y"}`}, {`{"gpu.uuid"="GPU-1"}`}, {`{__name__=~"up|temp"}`}, {`{__name__!~"up|temp",job=~".+"}`}, {`short`},
	}
	for when, r := range ranges {
		for _, match := range selectors {
			form := url.Values{"match[]": match}
			if r[0] != "" {
				form.Set("start", r[0])
				form.Set("end", r[1])
			}
			a := s.Get("/api/v1/series", form)
			var found []map[string]string
			if err := json.Unmarshal(a.Data, &found); err != nil || a.Code != http.StatusOK {
				t.Fatalf("series %v: %v in %d %s", match, err, a.Code, a.Body)
			}
			for name, inPath := range map[string]string{"cluster": "cluster", "job": "job", "__name__": "__name__", "gpu.uuid": "U__gpu_2e_uuid"} {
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
	if a := s.Get("/api/v1/label/job/values", url.Values{"match[]": {`{job=`}}); a.Code != http.StatusBadRequest || a.ErrorType != "bad_data" {
		t.Errorf("an invalid matcher: got %d %s, want 400 bad_data", a.Code, a.Body)
	}
	limited := s.Get("/api/v1/label/job/values", url.Values{"limit": {"2"}})
	if got := limited.Strings(t); !slices.Equal(got, []string{"x", "y"}) || len(limited.Warnings) != 1 {
		t.Errorf("with limit 2: got %v, warnings %v; want x and y, and a warning", got, limited.Warnings)
	}
}

// GF-01: Grafana's variables ask a large metric for the few values of a label. The answer is as small as they are.
func TestLabelValuesOfManySeries(t *testing.T) {
	s := serve(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for i := range 20_000 {
			ls := labels.FromStrings("__name__", "power", "gpu", fmt.Sprint(i), "node", fmt.Sprintf("node-%03d", i%500))
			if _, err := app.Append(0, ls, 0, base, 1, nil, nil, storage.AppendV2Options{}); err != nil {
				t.Fatal(err)
			}
		}
	})
	for name, span := range map[string]url.Values{"no range": {}, "a range": {"start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base + hour)}}} {
		for _, match := range []string{"", "power", `power{gpu=~".*"}`} {
			form := maps.Clone(span)
			if match != "" {
				form.Set("match[]", match)
			}
			a := s.Get("/api/v1/label/node/values", form)
			if got := a.Strings(t); len(got) != 500 || len(a.Body) > 10_000 || len(a.Warnings) != 0 {
				t.Errorf("%s, match[]=%s: %d values in %d bytes with warnings %v, want 500 in 10,000 at most", name, match, len(got), len(a.Body), a.Warnings)
			}
			form.Set("limit", "100")
			a = s.Get("/api/v1/label/node/values", form)
			if got := a.Strings(t); len(got) != 100 || got[99] != "node-099" || len(a.Warnings) != 1 {
				t.Errorf("%s, match[]=%s, limit=100: %d values, warnings %v, want the first 100 and a warning", name, match, len(got), a.Warnings)
			}
		}
	}
}

func TestUnreadableColumnsFailTheQueryUnlessPartialAnswersAreAllowed(t *testing.T) {
	s := serve(t, nil)
	dir := s.Upload(queriertest.Gauge("x", base, base+hour, "part", "block"))
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base+2*hour, base+3*hour, "part", "head"))
	lost := s.DeleteObject(dir)

	span := func(extra ...string) url.Values {
		form := url.Values{"query": {"count_over_time(x[3h])"}, "time": {queriertest.Seconds(base + 3*hour)}, "match[]": {"x"}, "start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base + 3*hour)}, "step": {"600"}}
		for i := 0; i < len(extra); i += 2 {
			form.Set(extra[i], extra[i+1])
		}
		return form
	}
	for _, path := range []string{"/query", "/query_range", "/series", "/labels", "/label/part/values"} {
		for _, no := range []string{"", "false", "0"} {
			a := s.Get("/api/v1"+path, span("partial_response", no))
			if a.Code != 500 || !strings.Contains(a.Error, lost) {
				t.Errorf("%s with partial_response=%s: got %d %s, want 500 naming %s", path, no, a.Code, a.Body, lost)
			}
		}
		for _, method := range []string{"GET", "POST"} {
			if path == "/label/part/values" && method == "POST" {
				continue
			}
			a := s.Do(method, "/api/v1"+path, span("partial_response", "true"))
			if a.Code != 200 || len(a.Warnings) == 0 || !strings.Contains(a.Warnings[0], lost) {
				t.Errorf("%s %s with partial_response=true: got %d %s, want 200 with a warning naming %s", method, path, a.Code, a.Body, lost)
			}
			if path != "/labels" && !strings.Contains(string(a.Data), "head") {
				t.Errorf("%s: the answer lacks what is in the head: %s", path, a.Body)
			}
		}
	}
	if a := s.Get("/api/v1/query", span("partial_response", "perhaps")); a.Code != 400 || a.ErrorType != "bad_data" {
		t.Errorf("partial_response=perhaps: got %d %s, want 400 bad_data", a.Code, a.Body)
	}
	// What does not need it is not disturbed.
	if a := s.Get("/api/v1/query", url.Values{"query": {"x"}, "time": {queriertest.Seconds(base + 3*hour - 1)}}); a.Code != 200 || len(a.Warnings) > 0 {
		t.Errorf("a query of the head only: got %d %s", a.Code, a.Body)
	}
}

// Long queries read chunks. Remote reads do, too, and have no room for warnings.
func TestALongPartialAnswerLacksNoMoreThanWhatCannotBeRead(t *testing.T) {
	s := serve(t, nil)
	dir := s.Upload(queriertest.Gauge("x", base, base+hour))
	s.Upload(queriertest.Gauge("x", base+2*hour, base+3*hour))
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base+3*hour, base+4*hour))
	lost := s.DeleteObject(dir)
	for _, dedup := range []string{"true", "false"} {
		require.Equal(t, map[string]string{"{}": "240"}, s.Vector("count_over_time(x[4h])", base+4*hour, "partial_response", "true", "dedup", dedup))
	}
	a := s.Get("/api/v1/query", url.Values{"query": {"count_over_time(x[4h])"}, "time": {queriertest.Seconds(base + 4*hour)}, "partial_response": {"true"}})
	require.Len(t, a.Warnings, 1)
	require.Contains(t, a.Warnings[0], lost)

	for _, kind := range []prompb.ReadRequest_ResponseType{prompb.ReadRequest_SAMPLES, prompb.ReadRequest_STREAMED_XOR_CHUNKS} {
		response, err := http.Post(s.URL+"/api/v1/read?partial_response=true", "application/x-protobuf", bytes.NewReader(queriertest.ReadRequest(t, base, base+4*hour, kind)))
		require.NoError(t, err)
		body, err := io.ReadAll(response.Body)
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())
		require.Equal(t, http.StatusInternalServerError, response.StatusCode)
		require.Contains(t, string(body), lost)
	}
}

// lossyIngester has lost samples for good.
type lossyIngester struct{ *queriertest.Ingester }

func (lossyIngester) DataLossWarnings(string, int64, int64) (lost annotations.Annotations) {
	return lost.Add(errors.New("samples are lost"))
}

// Remote read cannot return warnings, but data loss on an ingester is permanent and must not fail it.
func TestRemoteReadAfterIngesterDataLoss(t *testing.T) {
	s := serve(t, func(_ *querier.Config, o *querier.Options) {
		o.Ingesters = lossyIngester{o.Ingesters.(*queriertest.Ingester)}
	})
	s.Upload(queriertest.Gauge("x", base, base+hour))
	for _, kind := range []prompb.ReadRequest_ResponseType{prompb.ReadRequest_SAMPLES, prompb.ReadRequest_STREAMED_XOR_CHUNKS} {
		response, _ := s.RemoteRead(base, base+hour, kind)
		require.Equal(t, http.StatusOK, response.StatusCode, kind)
	}
	a := s.Get("/api/v1/query", url.Values{"query": {"count_over_time(x[3h])"}, "time": {queriertest.Seconds(base + 3*hour)}})
	require.Equal(t, http.StatusOK, a.Code, a.Body)
	require.Len(t, a.Warnings, 1)
}

func TestIngesterThatIsDownMakesAnswersPartial(t *testing.T) {
	s := serve(t, nil)
	s.Upload(queriertest.Gauge("x", base, base+hour))
	s.Ingester.FailWith(series.Errorf(series.Unavailable, "ingester is starting"))
	form := url.Values{"query": {"count(x)"}, "time": {queriertest.Seconds(base + hour - 1)}, "partial_response": {"true"}}
	a := s.Get("/api/v1/query", form)
	if a.Code != 200 || len(a.Warnings) != 1 || !strings.Contains(a.Warnings[0], "starting") || !strings.Contains(string(a.Data), `"1"`) {
		t.Errorf("got %d %s, want the block's samples and a warning", a.Code, a.Body)
	}
}

func TestDamageFoundWhileReadingIsAnErrorThatNamesTheFile(t *testing.T) {
	s := serve(t, nil)
	s.Upload(queriertest.Gauge("x", base, base+hour))
	all, err := s.Store.Compacted(t.Context(), fleet, nil)
	require.NoError(t, err)
	require.Len(t, all.Raw, 1)
	object := all.Raw[0].Objects(fleet)[1]
	name := filepath.Join(s.Bucket.LocalDir, object)
	content, err := os.ReadFile(name)
	require.NoError(t, err)
	for i := range len(content) / 2 {
		content[i] ^= 0xff
	}
	require.NoError(t, os.WriteFile(name, content, 0o666))
	for _, path := range []string{"/query?query=sum_over_time(x[1h])&time=" + queriertest.Seconds(base+hour), "/query_range?query=x&step=60&start=" + queriertest.Seconds(base) + "&end=" + queriertest.Seconds(base+hour)} {
		if a := s.Get("/api/v1"+path, nil); a.Code != 500 || !strings.Contains(a.Error, object) {
			t.Errorf("%s: got %d %s, want 500 naming %s", path, a.Code, a.Body, object)
		}
	}
	require.Contains(t, s.Get("/api/v1/status/tsdb/blocks", nil).Body, all.Raw[0].Sources[0].String())
}

func TestRecentQueriesGoOnWhileTheBucketIsDown(t *testing.T) {
	now, left := base+10*hour, base
	s := serve(t, func(c *querier.Config, o *querier.Options) {
		c.IngesterRetention = 6 * time.Hour
		o.LocalSince = func() time.Time { return time.UnixMilli(left) }
		o.Bucket = queriertest.UnavailableStore{}
		o.Now = func() time.Time { return time.UnixMilli(now) }
	})
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, now))
	a := s.Get("/api/v1/query", url.Values{"query": {"sum_over_time(x[5h])"}, "time": {queriertest.Seconds(now)}})
	if a.Code != 200 || len(a.Warnings) != 1 || !strings.Contains(a.Warnings[0], "the bucket is down") {
		t.Errorf("a recent query: got %d %s, want 200 with a warning", a.Code, a.Body)
	}
	a = s.Get("/api/v1/query", url.Values{"query": {"sum_over_time(x[7h])"}, "time": {queriertest.Seconds(now)}})
	if a.Code != 503 || a.ErrorType != "unavailable" {
		t.Errorf("an older query: got %d %s, want 503 unavailable", a.Code, a.Body)
	}
	// Of one that has left only the bucket has what it had.
	left = now - 4*hour
	a = s.Get("/api/v1/query", url.Values{"query": {"sum_over_time(x[5h])"}, "time": {queriertest.Seconds(now)}})
	if a.Code != 503 || a.ErrorType != "unavailable" {
		t.Errorf("a query of the time when there was another: got %d %s, want 503 unavailable", a.Code, a.Body)
	}
	// Remote reads have no room for a warning.
	if response, _ := s.RemoteRead(now-hour, now, prompb.ReadRequest_SAMPLES); response.StatusCode != 503 {
		t.Errorf("a recent remote read: got %d, want 503", response.StatusCode)
	}
}

func TestExperimentalFunctionsAreOn(t *testing.T) {
	s := serve(t, nil)
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour))
	for _, query := range []string{"limitk(1, x)", "mad_over_time(x[5m])", "start_timestamp(x)", "x + fill(0) x"} {
		if a := s.Get("/api/v1/query", url.Values{"query": {query}, "time": {queriertest.Seconds(base)}}); a.Code != 200 {
			t.Errorf("%s: got %d %s, want 200", query, a.Code, a.Body)
		}
	}
}

// hanging is a bucket that answers nothing: not when it is listed, or, with opened, not
// when its blocks are read.
type hanging struct {
	querier.Store
	opened bool
}

func (h hanging) Querier(ctx context.Context, _ string, _, _ int64, _ series.BlockSet) (storage.Querier, series.BlockSet, error) {
	if h.opened {
		return hangingQuerier{storage.NoopQuerier()}, nil, nil
	}
	<-ctx.Done()
	return nil, nil, series.Errorf(series.Unavailable, "list blocks: %w", ctx.Err())
}

func (h hanging) ChunkQuerier(ctx context.Context, _ string, _, _ int64, _ series.BlockSet) (storage.ChunkQuerier, series.BlockSet, error) {
	if h.opened {
		return queriertest.HangingChunkQuerier{ChunkQuerier: storage.NoopChunkedQuerier()}, nil, nil
	}
	<-ctx.Done()
	return nil, nil, series.Errorf(series.Unavailable, "list blocks: %w", ctx.Err())
}

type hangingQuerier struct{ storage.Querier }

func (hangingQuerier) Select(ctx context.Context, _ bool, _ *storage.SelectHints, _ ...*labels.Matcher) storage.SeriesSet {
	<-ctx.Done()
	return storage.ErrSeriesSet(ctx.Err())
}

func (hangingQuerier) LabelNames(ctx context.Context, _ *storage.LabelHints, _ ...*labels.Matcher) ([]string, annotations.Annotations, error) {
	<-ctx.Done()
	return nil, nil, ctx.Err()
}

// QR-01: a slow store is left out in time where partial answers are allowed.
func TestBucketThatHangsLeavesTimeForAPartialAnswer(t *testing.T) {
	for name, bucket := range map[string]hanging{"while it is listed": {}, "while blocks are read": {opened: true}} {
		t.Run(name, func(t *testing.T) {
			s := serve(t, func(c *querier.Config, o *querier.Options) {
				c.Timeout, c.BucketTimeoutRatio = time.Minute, .005
				o.Bucket = bucket
			})
			queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour))
			form := url.Values{"query": {"count(x)"}, "time": {queriertest.Seconds(base + hour - 1)}, "partial_response": {"true"}, "match[]": {"x"}, "start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base + hour)}, "step": {"600"}}
			for _, path := range []string{"/query", "/query_range", "/series", "/labels"} {
				a := s.Get("/api/v1"+path, form)
				if a.Code != 200 || len(a.Warnings) == 0 || !strings.Contains(a.Warnings[0], "partial response") || len(a.Data) < 10 {
					t.Errorf("%s: got %d %s, want the ingester's data and a warning", path, a.Code, a.Body)
				}
			}
			form.Del("partial_response")
			form.Set("timeout", "0.2")
			if a := s.Get("/api/v1/query", form); a.Code != 503 {
				t.Errorf("without partial answers: got %d %s, want 503", a.Code, a.Body)
			}
		})
	}
}

func TestSettingsAreChecked(t *testing.T) {
	for name, change := range map[string]func(*querier.Config){
		"no time":                   func(c *querier.Config) { c.Timeout = 0 },
		"no time for the bucket":    func(c *querier.Config) { c.BucketTimeoutRatio = 0 },
		"no slots":                  func(c *querier.Config) { c.MaxConcurrent = 0 },
		"a tenant that is a path":   func(c *querier.Config) { c.DefaultTenant = "a/b" },
		"origins that do not parse": func(c *querier.Config) { c.CORSOrigin = "(" },
	} {
		cfg := querier.DefaultConfig()
		change(&cfg)
		if _, err := querier.New(cfg, querier.Options{}); series.KindOf(err) != series.Invalid {
			t.Errorf("%s: got %v, want an error of kind invalid", name, err)
		}
	}
}
