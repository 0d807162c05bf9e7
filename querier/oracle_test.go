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
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// The oracle is Prometheus' engine over one TSDB, without any of our code. Wherever the samples lie, Varve must give
// the same answers over HTTP. VARVE_SEED repeats a run; VARVE_ORACLE is how many random expressions are asked.
func TestOracle(t *testing.T) {
	t.Parallel()
	seed := seedOf(t)
	rnd := rand.New(rand.NewPCG(seed, 0))
	data := oracleData(rnd)
	db := queriertest.OpenDB(t, chunkenc.EncXOR2)
	queriertest.Fill(t, db, func(app storage.AppenderV2) { appendStored(t, app, data, func(sample) bool { return true }) })
	o := &oracle{bareEngine(), db}
	servers := map[string]*server{
		"all recent":      allRecent(t, data),
		"days in blocks":  daysInBucket(t, data, nil),
		"days in columns": daysInBucket(t, data, compacted(t)),
	}

	a := asker{rnd}
	questions := append(a.table(t), a.random(data, int(numberFrom(t, "VARVE_ORACLE", 1000)))...)
	results, failures := 0, 0
	for _, q := range questions {
		want := o.answer(t, q)
		if want.Status == "success" && !bytes.HasSuffix(want.Data, []byte(`"result":[]}`)) {
			results++
		}
		for name, s := range servers {
			if name == "days in columns" && strings.Contains(q.text, "count_values") {
				continue // a value that becomes a label shows its last bit
			}
			if diff := o.difference(t, q, want, s.answer(q)); diff != "" {
				t.Errorf("%s, VARVE_SEED=%d: %s\n%s", name, seed, q, diff)
				if failures++; failures == 20 {
					t.Fatal("no more is asked")
				}
			}
		}
	}
	if n := leavesFrom(t, servers["days in columns"].Registry, "raw"); int(n) < len(questions)/10 {
		t.Errorf("only %v leaves were evaluated on columns, %v by the engine", n, leavesFrom(t, servers["days in columns"].Registry, "engine"))
	}
	if results < len(questions)/3 {
		t.Errorf("VARVE_SEED=%d: only %d of %d questions have results", seed, results, len(questions))
	}
}

// seedOf returns the seed of a run. A usual run is always the same one, so that what it finds has to do with the change
// that is tested. `make explore` tries others.
func seedOf(t testing.TB) uint64 {
	if os.Getenv("VARVE_SOAK") != "" {
		return numberFrom(t, "VARVE_SEED", rand.Uint64N(1e9))
	}
	return numberFrom(t, "VARVE_SEED", 1)
}

func numberFrom(t testing.TB, variable string, otherwise uint64) uint64 {
	t.Helper()
	text := os.Getenv(variable)
	if text == "" {
		return otherwise
	}
	n, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		t.Fatalf("read %s: %v", variable, err)
	}
	return n
}

func allRecent(t testing.TB, data []stored) *server {
	s := serve(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		appendStored(t, app, withTwins(data), func(sample) bool { return true })
	})
	return s
}

// daysInBucket puts a block for each day into the bucket, and another one of its samples that came late. Then change, if there is
// one, may make something else of them. What is newer is recent.
func daysInBucket(t testing.TB, data []stored, change func(*bucket.Client)) *server {
	s := serve(t, nil)
	s.Registry = prometheus.NewRegistry()
	s.Listen(nil)
	data = withTwins(data)
	upload := func(chosen func(sample) bool) {
		block := blocktest.Write(t, func(app storage.AppenderV2) { appendStored(t, app, data, chosen) })
		buildtest.Ship(t, s.Bucket, fleet, block, querier.DefaultConfig().ReplicaLabels...)
	}
	for midnight := base - base%day + day; midnight <= lastMidnight; midnight += day {
		for _, late := range []bool{false, true} {
			upload(func(p sample) bool { return p.late == late && p.at >= midnight-day && p.at < midnight })
		}
	}
	if change != nil {
		change(s.Bucket)
	}
	if err := s.Store.Sync(t.Context(), fleet); err != nil {
		t.Fatal(err)
	}
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		appendStored(t, app, data, func(p sample) bool { return p.at >= lastMidnight-10*minute })
	})
	return s
}

// answer asks over HTTP.
func (s *server) answer(q question) (r v1Answer) {
	s.T.Helper()
	path, form := "/api/v1/query", url.Values{"query": {q.text}, "time": {stamp(q.start)}}
	if q.step > 0 {
		path = "/api/v1/query_range"
		form = url.Values{"query": {q.text}, "start": {stamp(q.start)}, "end": {stamp(q.end)}}
		form.Set("step", model.Duration(q.step).String())
	}
	a := s.Do(http.MethodPost, path, form)
	if err := json.Unmarshal([]byte(a.Body), &r); err != nil {
		s.T.Fatalf("%s: the answer %.300s is no JSON: %v", q, a.Body, err)
	}
	return r
}

// v1Answer is an answer of Prometheus' API.
type v1Answer struct {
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

// answer evaluates a question, and encodes the result as Prometheus does.
func (o *oracle) answer(t testing.TB, q question) (r v1Answer) {
	t.Helper()
	var query promql.Query
	var err error
	if start := time.UnixMilli(q.start); q.step == 0 {
		query, err = o.engine.NewInstantQuery(t.Context(), o.db, nil, q.text, start)
	} else {
		query, err = o.engine.NewRangeQuery(t.Context(), o.db, nil, q.text, start, time.UnixMilli(q.end), q.step)
	}
	if err != nil {
		return v1Answer{Status: "error", ErrorType: "bad_data", Error: `invalid parameter "query": ` + err.Error()}
	}
	defer query.Close()
	result := query.Exec(t.Context())
	if result.Err != nil {
		return v1Answer{Status: "error", ErrorType: "execution", Error: result.Err.Error()}
	}
	data := &v1.QueryData{ResultType: result.Value.Type(), Result: result.Value}
	response := v1.Response{Status: "success", Data: data}
	response.Warnings, response.Infos = result.Warnings.AsStrings(q.text, 10, 10)
	document, err := v1.JSONCodec{}.Encode(&response)
	if err == nil {
		err = json.Unmarshal(document, &r)
	}
	if err != nil {
		t.Fatalf("%s: encode the plain engine's answer: %v", q, err)
	}
	return r
}

// difference says where an answer differs from all that the oracle gives, "" where it does not. The engine adds up, and
// compares 0 with -0, in the order of a map, another one each time. So there may be several right answers.
func (o *oracle) difference(t testing.TB, q question, want, got v1Answer) string {
	t.Helper()
	diff := firstDifference(q, want, got)
	for again := 0; diff != "" && again < 50; again++ {
		if firstDifference(q, o.answer(t, q), got) == "" {
			return ""
		}
	}
	return diff
}

// firstDifference says where an answer first differs from what it should be, "" where it does not.
func firstDifference(q question, want, got v1Answer) string {
	// Which series an error names depends on the order in which they were read.
	wantError, _, _ := strings.Cut(want.Error, "{")
	gotError, _, _ := strings.Cut(got.Error, "{")
	switch {
	case want.ErrorType != got.ErrorType || wantError != gotError:
		return fmt.Sprintf("got error %q (%s), want %q (%s)", got.Error, got.ErrorType, want.Error, want.ErrorType)
	case !slices.Equal(notes(want.Warnings), notes(got.Warnings)):
		return fmt.Sprintf("got warnings %q, want %q", got.Warnings, want.Warnings)
	case !slices.Equal(notes(want.Infos), notes(got.Infos)):
		return fmt.Sprintf("got infos %q, want %q", got.Infos, want.Infos)
	case bytes.Equal(want.Data, got.Data):
		return ""
	}
	return differAt("data", dataOf(q, want), dataOf(q, got))
}

// notes sorts annotations. Of more than ten the API shows any ten, and how many it leaves out: that is compared.
func notes(all []string) []string {
	if len(all) > 10 {
		return all[10:]
	}
	return slices.Sorted(slices.Values(all))
}

// dataOf decodes what an answer says. Vectors without an order are sorted by their labels.
func dataOf(q question, a v1Answer) map[string]any {
	var data map[string]any
	if err := json.Unmarshal(a.Data, &data); err != nil {
		return map[string]any{"unreadable": string(a.Data)}
	}
	expr, err := corpusParser().ParseExpr(q.text)
	if series, ok := data["result"].([]any); ok && data["resultType"] == "vector" && err == nil {
		if _, selector := expr.(*parser.VectorSelector); selector || !ordered(expr) {
			labelsOf := func(one any) string { return fmt.Sprint(one.(map[string]any)["metric"]) }
			slices.SortFunc(series, func(a, b any) int { return strings.Compare(labelsOf(a), labelsOf(b)) })
		}
	}
	return data
}

// differAt compares parts of answers. Values are strings in JSON, and may differ by rounding. Times are numbers.
func differAt(place string, want, got any) string {
	switch w := want.(type) {
	case []any:
		g, _ := got.([]any)
		for i := range min(len(w), len(g)) {
			if diff := differAt(fmt.Sprintf("%s[%d]", place, i), w[i], g[i]); diff != "" {
				return diff
			}
		}
		if len(w) == len(g) {
			return ""
		}
	case map[string]any:
		g, _ := got.(map[string]any)
		if metric := w["metric"]; metric != nil {
			if place += fmt.Sprint(metric); fmt.Sprint(metric) != fmt.Sprint(g["metric"]) {
				return fmt.Sprintf("%s: got %v", place, g["metric"])
			}
		}
		for _, name := range slices.Sorted(maps.Keys(w)) {
			if diff := differAt(place+"."+name, w[name], g[name]); diff != "" {
				return diff
			}
		}
		if len(w) == len(g) {
			return ""
		}
	case string:
		g, _ := got.(string)
		a, notA := strconv.ParseFloat(w, 64)
		b, notB := strconv.ParseFloat(g, 64)
		largest := max(math.Abs(a), math.Abs(b))
		if w == g || notA == nil && notB == nil && a == b || !math.IsInf(largest, 0) && math.Abs(a-b) < 1e-9*largest {
			return "" // of 0 and -0, max() gives the first one
		}
	default:
		if want == got {
			return ""
		}
	}
	return fmt.Sprintf("%s: got\n%.1000v\nwant\n%.1000v", place, got, want)
}

// Below histogram_avg, the engine looks for a selector with an @ at later times than it has asked for.
func TestHistogramsAfterTheTimeThatWasAskedFor(t *testing.T) {
	t.Parallel()
	s := daysInBucket(t, oracleData(rand.New(rand.NewPCG(392791469, 0))), nil)
	q := question{
		"histogram_avg(sin(energy_total) unless (native_custom @ 1760114002.714 * served_total @ 1760300405.972))",
		1760225922826, 1760228202735, time.Minute,
	}
	s.answer(question{text: `count({__name__=~".+"})`, start: q.start}) // from now on the querier expects HA twins
	if a := s.answer(q); a.Status != "success" {
		t.Errorf("%+v", a)
	}
}
