package querier_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	v1 "github.com/prometheus/prometheus/web/api/v1"

	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// TestOracle compares Varve's HTTP responses with those of an oracle: Prometheus' engine over a single TSDB, with no
// Varve code involved. They must match wherever the samples are stored. Set VARVE_SEED to reproduce a run, and
// VARVE_ORACLE to change the number of random expressions.
func TestOracle(t *testing.T) {
	t.Parallel()
	seed := testSeed(t)
	rng := rand.New(rand.NewPCG(seed, 0))
	data := oracleData(rng)
	db := queriertest.OpenDB(t, chunkenc.EncXOR2)
	queriertest.Fill(t, db, func(app storage.AppenderV2) {
		appendOracle(t, app, data, func(sample) bool { return true })
	})
	o := &oracle{referenceEngine(), db}
	servers := map[string]*server{
		"head":        newHeadServer(t, data),
		"uncompacted": newBucketServer(t, data, nil),
		"compacted":   newBucketServer(t, data, runCompactor(t)),
	}

	gen := queryGenerator{rng}
	numRandom := uint64(1000)
	if testing.Short() {
		numRandom = 100
	}
	queries := append(gen.fixedQueries(t), gen.randomQueries(data, int(envUint(t, "VARVE_ORACLE", numRandom)))...)
	results, failures := 0, 0
	for _, q := range queries {
		want := o.execute(t, q)
		if want.Status == "success" && !bytes.HasSuffix(want.Data, []byte(`"result":[]}`)) {
			results++
		}
		for name, s := range servers {
			if name == "compacted" && strings.Contains(q.text, "count_values") {
				continue // turning values into labels exposes rounding differences
			}
			if diff := o.diff(t, q, want, s.execute(q)); diff != "" {
				t.Errorf("%s, VARVE_SEED=%d: %s\n%s", name, seed, q, diff)
				if failures++; failures == 20 {
					t.Fatal("too many failures")
				}
			}
		}
	}
	reg := servers["compacted"].Registry
	if n := pushdownCount(t, reg, "raw"); int(n) < len(queries)/10 {
		t.Errorf("got %v pushdowns and %v fallbacks, want at least %d pushdowns",
			n, pushdownCount(t, reg, "engine"), len(queries)/10)
	}
	if results < len(queries)/3 {
		t.Errorf("VARVE_SEED=%d: only %d of %d queries have results", seed, results, len(queries))
	}
}

// testSeed returns the seed for a randomized test. It is fixed by default, so that failures are attributable to the
// change under test. `make explore` uses random seeds.
func testSeed(t testing.TB) uint64 {
	if os.Getenv("VARVE_SOAK") != "" {
		return envUint(t, "VARVE_SEED", rand.Uint64N(1e9))
	}
	return envUint(t, "VARVE_SEED", 1)
}

func envUint(t testing.TB, variable string, fallback uint64) uint64 {
	t.Helper()
	text := os.Getenv(variable)
	if text == "" {
		return fallback
	}
	n, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		t.Fatalf("read %s: %v", variable, err)
	}
	return n
}

func newHeadServer(t testing.TB, data []oracleSeries) *server {
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		appendOracle(t, app, withHAReplicas(data), func(sample) bool { return true })
	})
	return s
}

// newBucketServer uploads two TSDB blocks per complete day, one of them with the backfilled samples, and then calls
// process on the bucket if it is not nil. The remaining samples go to the ingester.
func newBucketServer(t testing.TB, data []oracleSeries, process func(*bucket.Client)) *server {
	s := newServer(t, nil)
	s.Registry = prometheus.NewRegistry()
	s.Listen(nil)
	data = withHAReplicas(data)
	upload := func(include func(sample) bool) {
		block := blocktest.Write(t, func(app storage.AppenderV2) { appendOracle(t, app, data, include) })
		buildtest.Upload(t, s.Bucket, testTenant, block, querier.DefaultConfig().ReplicaLabels...)
	}
	for midnight := base - base%day + day; midnight <= lastMidnight; midnight += day {
		for _, backfilled := range []bool{false, true} {
			upload(func(p sample) bool { return p.backfilled == backfilled && p.at >= midnight-day && p.at < midnight })
		}
	}
	if process != nil {
		process(s.Bucket)
	}
	if err := s.Store.Sync(t.Context(), testTenant); err != nil {
		t.Fatal(err)
	}
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		appendOracle(t, app, data, func(p sample) bool { return p.at >= lastMidnight-10*minute })
	})
	return s
}

// runCompactor returns a function that runs a compactor long after the last sample, leaving only daily blocks.
func runCompactor(t testing.TB) func(*bucket.Client) {
	return func(b *bucket.Client) {
		cfg := compactor.DefaultConfig(2 * time.Hour)
		cfg.Dir, cfg.MinFreeDisk = filepath.Join(t.TempDir(), "compactor"), 1
		now := time.Now().Add(100 * time.Hour)
		c, err := compactor.New(cfg, compactor.Options{
			Bucket: b, Now: func() time.Time { return now },
			ReplicaLabels: func(string) []string { return querier.DefaultConfig().ReplicaLabels },
		})
		if err != nil {
			t.Fatal(err)
		}
		for range 2 { // write the daily blocks, then delete their sources
			for busy := true; busy; {
				busy = c.RunOnce(t.Context())
			}
			now = now.Add(3 * time.Hour)
		}
	}
}

// execute runs q over HTTP.
func (s *server) execute(q oracleQuery) (r apiResponse) {
	s.T.Helper()
	path, form := "/api/v1/query", url.Values{"query": {q.text}, "time": {formatTime(q.start)}}
	if q.step > 0 {
		path = "/api/v1/query_range"
		form = url.Values{"query": {q.text}, "start": {formatTime(q.start)}, "end": {formatTime(q.end)}}
		form.Set("step", model.Duration(q.step).String())
	}
	resp := s.Do(http.MethodPost, path, form)
	if err := json.Unmarshal([]byte(resp.Body), &r); err != nil {
		s.T.Fatalf("%s: decode response %.300s: %v", q, resp.Body, err)
	}
	return r
}

// apiResponse is the envelope of Prometheus' HTTP API.
type apiResponse struct {
	Status          string
	Data            json.RawMessage
	ErrorType       string
	Error           string
	Warnings, Infos []string
}

type oracle struct {
	engine promql.QueryEngine
	db     storage.Queryable
}

// execute runs q and encodes the result as Prometheus' API does.
func (o *oracle) execute(t testing.TB, q oracleQuery) (r apiResponse) {
	t.Helper()
	var query promql.Query
	var err error
	if start := time.UnixMilli(q.start); q.step == 0 {
		query, err = o.engine.NewInstantQuery(t.Context(), o.db, nil, q.text, start)
	} else {
		query, err = o.engine.NewRangeQuery(t.Context(), o.db, nil, q.text, start, time.UnixMilli(q.end), q.step)
	}
	if err != nil {
		return apiResponse{Status: "error", ErrorType: "bad_data", Error: `invalid parameter "query": ` + err.Error()}
	}
	defer query.Close()
	result := query.Exec(t.Context())
	if result.Err != nil {
		return apiResponse{Status: "error", ErrorType: "execution", Error: result.Err.Error()}
	}
	data := &v1.QueryData{ResultType: result.Value.Type(), Result: result.Value}
	response := v1.Response{Status: "success", Data: data}
	response.Warnings, response.Infos = result.Warnings.AsStrings(q.text, 10, 10)
	encoded, err := v1.JSONCodec{}.Encode(&response)
	if err == nil {
		err = json.Unmarshal(encoded, &r)
	}
	if err != nil {
		t.Fatalf("%s: encode oracle response: %v", q, err)
	}
	return r
}

// diff describes how got differs from want, or returns "" if it matches any of several runs of the oracle. The engine
// sums values and compares 0 with -0 in map order, so more than one result can be correct.
func (o *oracle) diff(t testing.TB, q oracleQuery, want, got apiResponse) string {
	t.Helper()
	diff := diffResponses(q, want, got)
	for attempt := 0; diff != "" && attempt < 50; attempt++ {
		if diffResponses(q, o.execute(t, q), got) == "" {
			return ""
		}
	}
	return diff
}

// diffResponses describes the first difference between two responses, or returns "" if there is none.
func diffResponses(q oracleQuery, want, got apiResponse) string {
	// The series named in an error depend on the order in which they were read.
	wantError, _, _ := strings.Cut(want.Error, "{")
	gotError, _, _ := strings.Cut(got.Error, "{")
	switch {
	case want.ErrorType != got.ErrorType || wantError != gotError:
		return fmt.Sprintf("got error %q (%s), want %q (%s)", got.Error, got.ErrorType, want.Error, want.ErrorType)
	case !slices.Equal(comparableAnnotations(want.Warnings), comparableAnnotations(got.Warnings)):
		return fmt.Sprintf("got warnings %q, want %q", got.Warnings, want.Warnings)
	case !slices.Equal(comparableAnnotations(want.Infos), comparableAnnotations(got.Infos)):
		return fmt.Sprintf("got infos %q, want %q", got.Infos, want.Infos)
	case bytes.Equal(want.Data, got.Data):
		return ""
	}
	return diffJSON("data", decodeData(q, want), decodeData(q, got))
}

// comparableAnnotations sorts annotations. If there are more than ten, the API returns an arbitrary ten and a count of
// the rest, so only that count is comparable.
func comparableAnnotations(annos []string) []string {
	if len(annos) > 10 {
		return annos[10:]
	}
	return slices.Sorted(slices.Values(annos))
}

// decodeData decodes a response's data. Unordered vectors are sorted by labels.
func decodeData(q oracleQuery, resp apiResponse) map[string]any {
	var data map[string]any
	if err := json.Unmarshal(resp.Data, &data); err != nil {
		return map[string]any{"unreadable": string(resp.Data)}
	}
	expr, err := corpusParser().ParseExpr(q.text)
	if series, ok := data["result"].([]any); ok && data["resultType"] == "vector" && err == nil {
		if _, selector := expr.(*parser.VectorSelector); selector || !isOrdered(expr) {
			labelsOf := func(one any) string { return fmt.Sprint(one.(map[string]any)["metric"]) }
			slices.SortFunc(series, func(a, b any) int { return strings.Compare(labelsOf(a), labelsOf(b)) })
		}
	}
	return data
}

// diffJSON compares decoded JSON recursively. Sample values are strings and may differ by rounding; timestamps are
// numbers and must be equal.
func diffJSON(path string, want, got any) string {
	switch w := want.(type) {
	case []any:
		g, _ := got.([]any)
		for i := range min(len(w), len(g)) {
			if diff := diffJSON(fmt.Sprintf("%s[%d]", path, i), w[i], g[i]); diff != "" {
				return diff
			}
		}
		if len(w) == len(g) {
			return ""
		}
	case map[string]any:
		g, _ := got.(map[string]any)
		if metric := w["metric"]; metric != nil {
			if path += fmt.Sprint(metric); fmt.Sprint(metric) != fmt.Sprint(g["metric"]) {
				return fmt.Sprintf("%s: got %v", path, g["metric"])
			}
		}
		for _, name := range slices.Sorted(maps.Keys(w)) {
			if diff := diffJSON(path+"."+name, w[name], g[name]); diff != "" {
				return diff
			}
		}
		if len(w) == len(g) {
			return ""
		}
	case string:
		g, _ := got.(string)
		a, errA := strconv.ParseFloat(w, 64)
		b, errB := strconv.ParseFloat(g, 64)
		largest := max(math.Abs(a), math.Abs(b))
		if w == g || errA == nil && errB == nil && a == b || !math.IsInf(largest, 0) && math.Abs(a-b) < 1e-9*largest {
			return "" // max() returns whichever of 0 and -0 comes first
		}
	default:
		if want == got {
			return ""
		}
	}
	return fmt.Sprintf("%s: got\n%.1000v\nwant\n%.1000v", path, got, want)
}

// Inside histogram_avg, the engine seeks a selector with an @ modifier beyond the time range in its hints. That must
// not fail the query, even when HA replicas are deduplicated.
func TestHistogramSeekBeyondHints(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	s := newBucketServer(t, oracleData(rand.New(rand.NewPCG(392791469, 0))), nil)
	q := oracleQuery{
		"histogram_avg(sin(energy_total) unless (native_custom @ 1760114002.714 * served_total @ 1760300405.972))",
		1760225922826, 1760228202735, time.Minute,
	}
	s.execute(oracleQuery{text: `count({__name__=~".+"})`, start: q.start}) // reveals the HA replicas to the querier
	if resp := s.execute(q); resp.Status != "success" {
		t.Errorf("%+v", resp)
	}
}
