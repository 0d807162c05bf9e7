package querier_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"net/http"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	v1 "github.com/prometheus/prometheus/web/api/v1"

	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
	"github.com/varvedb/varve/querier/plan"
)

// TestOracle compares Varve's HTTP responses with those of an oracle: Prometheus' engine over a single TSDB, with no
// Varve code involved. They must match wherever the samples are stored. Set VARVE_SEED to reproduce a run.
func TestOracle(t *testing.T) {
	t.Parallel()
	seed := testSeed(t)
	rng := rand.New(rand.NewPCG(seed, 0))
	data := oracleData(rng)
	data = append(data, boundaryData(rand.New(rand.NewPCG(seed, 1)))...)
	slices.SortFunc(data, func(a, b oracleSeries) int { return labels.Compare(a.labels, b.labels) })
	m := newOracleMatrix(t, data, data)
	gen := queryGenerator{rng}
	today := newTodayServer(t, data)
	m.addLayout("today", today)
	for _, q := range slices.Concat(
		subset(rng, gen.functionQueries(t), 3), gen.listedQueries(t), gen.randomQueries(data, size(60, 600)),
	) {
		m.check(q)
	}
	for _, text := range []string{ // Most subquery steps are omitted, except within a fallback.
		`max_over_time(limit_ratio(scalar(count(util)) / 1000 + 0.5, util)[10m:1m])`,
		`max_over_time(predict_linear(drift[10m], time() / 1e6)[10m:1m])`,
		`count_over_time(topk(scalar(vector(time() / time())), native_int or util)[10m:1m])`,
		`avg_over_time(rate(native_float[5m])[10m:1m])`,
		`max_over_time(info(util)[10m:1m])`,
	} {
		want := m.check(oracleQuery{text, base + hour, base + 30*hour, 5*time.Hour + time.Second})
		if !want.hasResult() {
			t.Errorf("%s: no result", text)
		}
	}
	for _, text := range fallbackOperandQueries() { // target_info changes after 30 hours.
		instant := m.check(oracleQuery{text: text, start: base + 31*hour})
		graph := m.check(oracleQuery{text, base + 27*hour, base + 34*hour, 2 * time.Minute})
		if !instant.hasResult() && !graph.hasResult() {
			t.Errorf("%s: no result", text)
		}
	}
	for _, text := range []string{
		`shift`, `timestamp(shift)`, `sum by (pod) (shift)`, `count_over_time(shift[5m])`, `increase(energy_total[3h])`,
	} {
		// Put the steps on, and 1 ms to either side of, the boundaries between the last day, today's blocks and the
		// head.
		for _, offset := range []int64{-1, 0, 1} {
			m.check(oracleQuery{text, lastMidnight - hour + offset, lastUpload + hour, 5 * time.Minute})
		}
	}
	m.requireCoverage()
	today.requireCopiesRead(0) // Queries must have read the raw (resolution 0) copies of today's 2h ranges.
}

// fallbackOperandQueries returns queries in which Prometheus' engine would look into an operand that Varve evaluates.
func fallbackOperandQueries() []string {
	early := fmt.Sprint(" @ ", (base+29*hour)/second)
	return []string{
		`info(served_total)`, `info(served_total % 3 > 0)`, `info(info(served_total offset 2h), {version=~".+"})`,
		`info(served_total offset 2h)`, `info(rate(served_total[10m] offset -2h) * time())`,
		`info(served_total` + early + `)`, `info(served_total` + early + ` offset -2h * time())`,
		`info(served_total offset 2h + served_total)`, `info(served_total offset 2h or vector(1))`,
		`info(served_total offset 2h * scalar(served_total))`,
		`info(max_over_time((served_total offset 1h)[10m:1m] offset 1h))`,
		`info(max_over_time(served_total[10m:1m]` + early + `) + served_total` + early + `)`,
		`info(label_replace(label_replace(native_turned, "job", "y", "", ""), "instance", "x", "", ""))`,
		`predict_linear((served_total % 7 > 2)[1h:1m]` + early + ` offset 5m, time() % 100)`,
		`predict_linear(served_total[1h]` + early + `, scalar(served_total))`,
		`quantile_over_time(scalar(served_total) % 2, native_turned[5m]) or served_total`,
	}
}

// oracleMatrix runs queries on each layout of the data, and with each way of executing them.
type oracleMatrix struct {
	t       *testing.T
	oracle  *oracle
	layouts []oracleLayout

	queries, results, errors, failures int

	// projectsWindows is set if range functions read projections. That cuts a query into pieces too.
	projectsWindows bool
}

// oracleLayout holds several queriers that read the same storage.
type oracleLayout struct {
	name     string
	queriers map[string]*server // by oracleModes
}

// oracleModes lists the ways of executing a query: as is, with each scan divided among three goroutines, with the
// ingester behind gRPC, through the results cache, and split among several queriers.
var oracleModes = []string{"default", "parts", "remote", "cache", "split"}

// newOracleMatrix stores sent in Varve. The oracle gets data, which is what PromQL should make of it.
func newOracleMatrix(t *testing.T, data, sent []oracleSeries) *oracleMatrix {
	db := queriertest.OpenDB(t, chunkenc.EncXOR2)
	queriertest.Fill(t, db, func(app storage.AppenderV2) {
		appendOracle(t, app, data, func(sample) bool { return true })
	})
	m := &oracleMatrix{t: t, oracle: &oracle{engine: referenceEngine(), db: db}}
	m.addLayout("head", newHeadServer(t, sent))
	m.addLayout("uncompacted", newBucketServer(t, sent, nil))
	m.addLayout("compacted", newBucketServer(t, sent, runCompactor(t)))
	return m
}

func (m *oracleMatrix) addLayout(name string, s *server) {
	listen := func(configure func(*querier.Config, *querier.Options)) *server {
		other := &server{Server: &queriertest.Server{
			T: m.t, Ingester: s.Ingester, Bucket: s.Bucket, Store: s.Store, Registry: prometheus.NewRegistry(),
		}}
		other.Listen(configure)
		return other
	}
	m.layouts = append(m.layouts, oracleLayout{name, map[string]*server{
		"default": s,
		"parts": listen(func(c *querier.Config, _ *querier.Options) {
			c.Tune(3, 0)
			c.RejectOverlaps()
		}),
		// With a limit of 300 bytes, most repeated subexpressions are too large to keep.
		"remote": listen(remoteIngester(m.t, 0, func(c *querier.Config) { c.Tune(2, 300) })),
		"split":  startSplitting(m.t, s, 1, nil)[0].server,
		"cache": listen(func(c *querier.Config, opts *querier.Options) {
			c.CacheBytes = 64 << 20
			opts.Ingesters = unchangingIngester{s.Ingester}
		}),
	}})
}

// unchangingIngester supports the results cache, provided that nothing is appended to it.
type unchangingIngester struct{ *queriertest.Ingester }

func (unchangingIngester) AddVersions(context.Context, string, versions.Hours) error { return nil }

// check runs q once on each layout, taking the modes in turn, and returns the oracle's response.
func (m *oracleMatrix) check(q oracleQuery) apiResponse {
	m.t.Helper()
	want := m.oracle.execute(m.t, q, inputOrder)
	m.queries++
	if want.hasResult() {
		m.results++
	} else if want.ErrorType == "execution" {
		m.errors++
	}
	for i, layout := range m.layouts {
		mode := oracleModes[(m.queries+i)%len(oracleModes)]
		s := layout.queriers[mode]
		if step := q.step.Milliseconds(); mode == "cache" && step > 0 { // Cache some steps in the middle.
			third := (q.end - q.start) / step / 3 * step
			s.execute(oracleQuery{q.text, q.start + third, q.end - third, q.step})
		}
		got := s.execute(q)
		if cutsQueries(mode) || m.projectsWindows {
			got = withPositionsOf(want, got)
		}
		// The tenant has HA replicas, so only lasting duplicates fail. One mode ignores that, and must match exactly.
		if mode != "parts" {
			isOverlap := func(info string) bool { return strings.Contains(info, overlapInfo) }
			if isDuplicateError(want) && (isDuplicateError(got) || slices.ContainsFunc(got.Infos, isOverlap)) {
				continue
			}
			got.Infos = slices.DeleteFunc(got.Infos, isOverlap)
		}
		if diff := m.oracle.diff(m.t, q, want, got); diff != "" {
			m.t.Errorf("%s, %s, VARVE_SEED=%d: %s\n%s", layout.name, mode, testSeed(m.t), q, diff)
			m.failures++
			if m.failures == 20 {
				m.t.Fatal("too many failures")
			}
			break
		}
	}
	return want
}

func cutsQueries(mode string) bool { return mode == "cache" || mode == "split" }

// withPositionsOf returns got with the positions that want gives for the same annotations. If several operators cause
// an annotation, Prometheus reports the position of the last. A piece of a query may see only an earlier one cause it.
func withPositionsOf(want, got apiResponse) apiResponse {
	for _, wanted := range slices.Concat(want.Warnings, want.Infos) {
		for _, annos := range [][]string{got.Warnings, got.Infos} {
			for i, anno := range annos {
				if position.ReplaceAllString(anno, "") == position.ReplaceAllString(wanted, "") {
					annos[i] = wanted
				}
			}
		}
	}
	return got
}

var position = regexp.MustCompile(` \(\d+:\d+\)$`)

// requireCoverage fails if too few queries have taken the paths that the matrix is meant to test.
// The fractions are empirical floors, not properties of the query generator.
func (m *oracleMatrix) requireCoverage() {
	total := func(layouts []oracleLayout, metric, label string) (n int) {
		for _, layout := range layouts {
			for _, s := range layout.queriers {
				n += int(counterValue(m.t, s.Registry, metric, label))
			}
		}
		return n
	}
	compacted := slices.DeleteFunc(slices.Clone(m.layouts), func(l oracleLayout) bool { return l.name != "compacted" })
	for _, c := range []struct {
		what      string
		got, want int
	}{
		{"results", m.results, m.queries / 3},
		{"errors", m.errors, m.queries / 300},
		{"raw scans", total(compacted, "varve_query_scans_total", "raw"), m.queries / 10},
		{"downsampled scans", total(compacted, "varve_query_scans_total", "downsampled"), m.queries / 50},
		{"remote pieces", total(m.layouts, "varve_query_pieces_total", "remote"), m.queries / 10},
		{"cache hits", total(m.layouts, "varve_query_cache_requests_total", "hit"), m.queries / 20},
	} {
		m.t.Logf("%d %s in %d queries", c.got, c.what, m.queries)
		if c.got < c.want {
			m.t.Errorf("VARVE_SEED=%d: want at least %d %s", testSeed(m.t), c.want, c.what)
		}
	}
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
	return newOverlappingServer(t, data, process, 10*minute)
}

// newOverlappingServer is like newBucketServer, given how many ms of the last complete day the ingester has too.
func newOverlappingServer(t testing.TB, data []oracleSeries, process func(*bucket.Client), overlap int64) *server {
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
		appendOracle(t, app, data, func(p sample) bool { return p.at >= lastMidnight-overlap })
	})
	return s
}

// runCompactor returns a function that runs a compactor long after the last sample, leaving only daily blocks.
func runCompactor(t testing.TB) func(*bucket.Client) {
	return runCompactorAt(t, time.Now().Add(100*time.Hour))
}

func runCompactorAt(t testing.TB, start time.Time) func(*bucket.Client) {
	return func(b *bucket.Client) {
		cfg := compactor.DefaultConfig(2 * time.Hour)
		cfg.Dir = filepath.Join(t.TempDir(), "compactor")
		cfg.MinFreeDisk = 1
		// Sharded blocks get projections, and today's ranges get copies, however small they are.
		cfg.MinShards = 4
		now := start
		c, err := compactor.New(cfg, compactor.Options{
			Bucket: b, Now: func() time.Time { return now }, Uptime: uptime(&now),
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
	path := "/api/v1/query"
	form := url.Values{"query": {q.text}, "time": {formatTime(q.start)}}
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

func (r apiResponse) hasResult() bool {
	return r.Status == "success" && !bytes.HasSuffix(r.Data, []byte(`"result":[]}`))
}

type oracle struct {
	engine promql.QueryEngine
	db     storage.Queryable
	// singleFault promises that the operands of a query's outermost operator succeed at the query's own steps.
	singleFault bool
}

// execute runs q and encodes the result as Prometheus' API does.
func (o *oracle) execute(t testing.TB, q oracleQuery, ties tieBreak) (r apiResponse) {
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
	oneStep := q.step == 0 || q.end-q.start < q.step.Milliseconds()
	ties.apply(t, &query.Statement().(*parser.EvalStmt).Expr, oneStep)
	defer query.Close()
	result := query.Exec(t.Context())
	if result.Err != nil {
		return apiResponse{Status: "error", ErrorType: "execution", Error: result.Err.Error()}
	}
	data := &v1.QueryData{ResultType: result.Value.Type(), Result: result.Value}
	response := v1.Response{Status: "success", Data: data}
	response.Warnings, response.Infos = result.Warnings.AsStrings(q.text, 10, 10)
	encoded, err := v1.JSONCodec{}.Encode(&response)
	if err != nil {
		t.Fatalf("%s: encode oracle response: %v", q, err)
	}
	if err := json.Unmarshal(encoded, &r); err != nil {
		t.Fatalf("%s: decode oracle response: %v", q, err)
	}
	return r
}

// diff describes how got differs from want, or returns "" if it is another response that Prometheus may give. Those
// depend on the order in which its engine meets the series, which is often that of a map.
func (o *oracle) diff(t testing.TB, q oracleQuery, want, got apiResponse) string {
	t.Helper()
	// Prometheus has no aliases, and hence no annotations about them.
	got.Infos = slices.DeleteFunc(got.Infos, func(info string) bool { return strings.Contains(info, " alias") })
	if isDuplicateError(want) && isDuplicateError(got) {
		return o.diffDuplicateErrors(t, q, got)
	}
	if dependsOnRounding(q) {
		want.Data = got.Data
	}
	inOrder := got
	got = sortedByLabels(got)
	compare := func(want apiResponse) string {
		want = sortedByLabels(want)
		diff := diffResponses(want, got)
		if diff == "" || !o.omitsSteps(t, q) {
			return diff
		}
		// Prometheus has evaluated more steps than Varve, so it may have met more errors and annotations.
		if want.ErrorType == "execution" && got.Status == "success" {
			return ""
		}
		got := got
		got.Infos = slices.DeleteFunc(slices.Clone(got.Infos), monotonicityCount.MatchString) // It sums up all steps.
		want.Warnings = commonStrings(want.Warnings, got.Warnings)
		want.Infos = commonStrings(want.Infos, got.Infos)
		return diffResponses(want, got)
	}
	diff := compare(want)
	for attempt := 0; diff != "" && attempt < 50; attempt++ {
		// Try labelsWin, then sortedInputs, and from then on inputOrder, whose result can differ from run to run.
		ties := max(inputOrder, labelsWin-tieBreak(attempt))
		if compare(o.execute(t, q, ties)) == "" {
			diff = ""
		}
	}
	if diff == "" {
		return o.diffOrder(t, q, inOrder)
	}
	// No tieBreak models a query such as topk(1, x or y). Accept the difference if Prometheus' own result changes when
	// the stored series are shuffled.
	if breaksTiesByOrder(q) && o.dependsOnStorageOrder(t, q, want) {
		return ""
	}
	return diff
}

// omitsSteps reports whether Varve omits steps of a subquery, and with them their errors and annotations.
func (o *oracle) omitsSteps(t testing.TB, q oracleQuery) bool {
	start, end := time.UnixMilli(q.start), time.UnixMilli(max(q.start, q.end))
	query, err := o.engine.NewRangeQuery(t.Context(), o.db, nil, q.text, start, end, q.step)
	if err != nil {
		return false
	}
	defer query.Close()
	root := plan.New(query.Statement().(*parser.EvalStmt), plan.Options{SubqueryStep: minute})
	return slices.ContainsFunc(root.Nodes(), func(n *plan.Node) bool { return n.Steps != n.Steps.Dense() })
}

func commonStrings(a, b []string) []string {
	return slices.DeleteFunc(slices.Clone(a), func(s string) bool { return !slices.Contains(b, s) })
}

func isDuplicateError(r apiResponse) bool {
	return strings.HasPrefix(r.Error, "found duplicate series") || strings.HasPrefix(r.Error, "multiple matches") ||
		strings.HasSuffix(r.Error, "same labelset")
}

// diffDuplicateErrors checks an error about duplicate series. If a query has several such faults, Prometheus reports
// that of the first operator and step, and Varve the first that a stream runs into.
func (o *oracle) diffDuplicateErrors(t testing.TB, q oracleQuery, got apiResponse) string {
	t.Helper()
	want := o.execute(t, q, labelsWin)
	// Any error about duplicates passes if several operators may fail. That includes subqueries, because singleFault
	// promises nothing about their steps.
	if got.Error == want.Error || !o.singleFault || subqueryRange.MatchString(q.text) {
		return ""
	}
	// Only the outermost operator fails, so accept the error that Prometheus reports for any single step.
	for at := q.start; q.step > 0 && at <= q.end; at += q.step.Milliseconds() {
		text := strings.NewReplacer("start()", queriertest.Seconds(q.start), "end()", queriertest.Seconds(q.end))
		if o.execute(t, oracleQuery{text: text.Replace(q.text), start: at}, labelsWin).Error == got.Error {
			return ""
		}
	}
	return fmt.Sprintf("got error %q, want %q", got.Error, want.Error)
}

var subqueryRange = regexp.MustCompile(`\[\w+:\w*]`)

// dependsOnRounding reports whether the order of terms can visibly change the result of q, because q makes labels of
// rounded values, or takes the variance of values that differ only in their last digits.
func dependsOnRounding(q oracleQuery) (found bool) {
	if varianceOfSaturated.MatchString(q.text) {
		return true
	}
	expr, err := corpusParser().ParseExpr(q.text)
	if err != nil || !strings.Contains(q.text, "count_values") {
		return false
	}
	parser.Inspect(expr, func(node parser.Node, _ []parser.Node) error {
		if e, ok := node.(*parser.AggregateExpr); ok && e.Op == parser.COUNT_VALUES {
			found = found || roundedOperation.MatchString(e.Expr.String())
		}
		return nil
	})
	return found
}

var varianceOfSaturated = regexp.MustCompile(`\bstd(dev|var)\b.*\b(atan|tanh)\(`)

var roundedOperation = regexp.MustCompile(`\b(avg|stddev|stdvar|sum_over_time|rate|increase|delta)`)

// diffResponses describes the first difference between two responses, or returns "" if there is none.
func diffResponses(want, got apiResponse) string {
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
	return diffJSON("data", decodeData(want), decodeData(got))
}

// comparableAnnotations sorts annotations. If there are more than ten, the API returns an arbitrary ten and a count of
// the rest, so only that count is comparable.
func comparableAnnotations(annos []string) []string {
	if len(annos) > 10 {
		return annos[10:]
	}
	annos = slices.Clone(annos)
	for i := range annos {
		annos[i] = monotonicityCount.ReplaceAllString(annos[i], "$1")
	}
	slices.Sort(annos)
	return annos
}

// monotonicityCount matches the number of samples in the annotation about nonmonotonic buckets, which Prometheus counts
// several times, and the position, which is that of any of the calls.
var monotonicityCount = regexp.MustCompile(`, over -?\d+ samples( from .*) \(\d+:\d+\)$`)

func decodeData(resp apiResponse) map[string]any {
	var data map[string]any
	if err := json.Unmarshal(resp.Data, &data); err != nil {
		return map[string]any{"unreadable": string(resp.Data)}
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
			path += fmt.Sprint(metric)
			if fmt.Sprint(metric) != fmt.Sprint(g["metric"]) {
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
		sameNumber := errA == nil && errB == nil && a == b // max() returns whichever of 0 and -0 comes first
		withinRounding := !math.IsInf(largest, 0) && math.Abs(a-b) < 1e-9*largest
		if w == g || sameNumber || withinRounding {
			return ""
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
