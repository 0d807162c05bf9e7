package main

import (
	"encoding/json"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// Series and rules in these tests have one sample a minute, so 1440 is the count of one day, and 2880 of two. Checks
// in a "for range 2" loop that ends with compactFully run both before and after compaction.

// pastDay returns the start of day n of the tests' history. The simulation starts at 22:00 on day 10.
func pastDay(n int) time.Time {
	return simulationStart.Truncate(day).Add(time.Duration(n-10) * day)
}

// ruleFile returns a file with one group for each pair of a name and an expression.
func ruleFile(pairs ...string) string {
	file := "groups:\n"
	for p := range slices.Chunk(pairs, 2) {
		file += fmt.Sprintf("- {name: %q, rules: [{record: %[1]q, expr: %q}]}\n", p[0], p[1])
	}
	return file
}

// replay runs varve rules backfill or backtest. file may be empty.
func (s *simulation) replay(command, file string, from, to time.Time, args ...string) (string, error) {
	args = append([]string{
		"rules", command, "--url=http://" + s.server.listener.Addr().String(),
		"--start=" + from.Format(time.RFC3339), "--end=" + to.Format(time.RFC3339),
	}, args...)
	if file != "" {
		args = append(args, writeConfig(s.t, file))
	}
	var out strings.Builder
	err := run(cli.Env{Ctx: s.t.Context(), Stdout: &out, Stderr: io.Discard, Now: s.readClock}, args)
	return out.String(), err
}

// requireBackfill backfills one day for each of the space-separated outcomes, starting at pastDay(first), and checks
// that the command reports them. It passes --replace if any outcome is "replaced".
func (s *simulation) requireBackfill(file string, first int, outcomes string, args ...string) string {
	s.t.Helper()
	want := strings.Fields(outcomes)
	if slices.Contains(want, "replaced") {
		args = append(args, "--replace")
	}
	out, err := s.replay("backfill", file, pastDay(first), pastDay(first+len(want)), args...)
	if slices.Contains(want, "skipped") && !slices.Contains(want, "replaced") {
		require.EqualError(s.t, err, "no day could be computed")
	} else {
		require.NoError(s.t, err)
	}
	for i, outcome := range want {
		require.Contains(s.t, out, pastDay(first+i).Format(time.DateOnly)+"  "+outcome)
	}
	return out
}

// pastSeries has a sample each minute in [from, to).
type pastSeries struct {
	selector string
	from, to time.Time
}

// each calls f with each sample. The values differ in their low bits, which aggregates must not disturb.
// They are 0 if the series has the label "zero".
func (p pastSeries) each(f func(ls labels.Labels, t int64, v float64)) {
	b := labels.NewBuilder(labels.EmptyLabels())
	for _, m := range selector(p.selector) {
		b.Set(m.Name, m.Value)
	}
	ls := b.Labels()
	for t := p.from; t.Before(p.to); t = t.Add(time.Minute) {
		v := 50 + math.Sin(float64(t.Unix()))
		if ls.Has("zero") {
			v = 0
		}
		f(ls, t.UnixMilli(), v)
	}
}

// importSeries imports one block. The metric hist has native histograms.
func (s *simulation) importSeries(series ...pastSeries) {
	dir := blocktest.Write(s.t, func(app storage.AppenderV2) {
		for _, p := range series {
			p.each(func(ls labels.Labels, t int64, v float64) {
				h := tsdbutil.GenerateTestFloatHistogram((t - p.from.UnixMilli()) / 60_000)
				if p.selector != "hist" {
					h = nil
				}
				_, err := app.Append(0, ls, 0, t, v, nil, h, storage.AppendV2Options{})
				require.NoError(s.t, err)
			})
		}
	})
	args := append([]string{"import", filepath.Dir(dir), "--tenant=" + modelTenant}, s.flags()...)
	require.NoError(s.t, run(cli.Env{Ctx: s.t.Context(), Stdout: io.Discard, Stderr: io.Discard, Now: s.readClock}, args))
}

// sendSeries sends one request by remote write.
func (s *simulation) sendSeries(series ...pastSeries) {
	var req prompb.WriteRequest
	for _, p := range series {
		var ts prompb.TimeSeries
		p.each(func(ls labels.Labels, t int64, v float64) {
			ts.Labels = prompb.FromLabels(ls, nil)
			ts.Samples = append(ts.Samples, prompb.Sample{Timestamp: t, Value: v})
		})
		req.Timeseries = append(req.Timeseries, ts)
	}
	body, err := req.Marshal()
	require.NoError(s.t, err)
	resp := s.postWrite(body)
	require.Equal(s.t, http.StatusNoContent, resp.Code, resp.Body)
}

// result returns the result of an instant query as JSON. params are pairs of a name and a value.
func (s *simulation) result(query string, at time.Time, params ...string) string {
	form := url.Values{"query": {query}, "time": {seconds(at.UnixMilli())}}
	for p := range slices.Chunk(params, 2) {
		form.Set(p[0], p[1])
	}
	require.NoError(s.t, s.server.bucketStore.Sync(s.t.Context(), modelTenant))
	resp := s.post("/api/v1/query", form, nil)
	require.Equal(s.t, http.StatusOK, resp.Code, resp.Body)
	var body struct {
		Data struct{ Result json.RawMessage }
	}
	require.NoError(s.t, json.Unmarshal(resp.Body.Bytes(), &body))
	return string(body.Data.Result)
}

// values returns the values of an instant query, separated by spaces.
func (s *simulation) values(query string, at time.Time, params ...string) string {
	var vector []struct{ Value [2]any }
	require.NoError(s.t, json.Unmarshal([]byte(s.result(query, at, params...)), &vector))
	var values []string
	for _, sample := range vector {
		values = append(values, fmt.Sprint(sample.Value[1]))
	}
	return strings.Join(values, " ")
}

// requireValues checks a query at every resolution.
func (s *simulation) requireValues(want, query string, at time.Time) {
	s.t.Helper()
	for _, resolution := range []string{"0s", "5m", "1h"} {
		require.Equal(s.t, want, s.values(query, at, "max_source_resolution", resolution), "%s at %s", query, resolution)
	}
}

func (s *simulation) storedBlocks() []*block.Manifest {
	view, err := s.server.bucketStore.View(s.t.Context(), modelTenant, math.MinInt64, math.MaxInt64)
	require.NoError(s.t, err)
	stored, _ := view.Stored()
	return stored
}

// storedMetrics returns the metrics in the day's blocks of a resolution, which is in milliseconds.
func (s *simulation) storedMetrics(n int, resolution int64) (names []string) {
	require.NoError(s.t, s.server.bucketStore.Sync(s.t.Context(), modelTenant))
	for _, m := range s.storedBlocks() {
		if m.From == pastDay(n).UnixMilli() && m.Resolution == resolution {
			names = append(names, m.MetricNames()...)
		}
	}
	return names
}

// This follows "Speed up a long query" in docs/guides/rules.md.
func TestBackfillSpeedsUpFleetWideRate(t *testing.T) {
	t.Parallel()
	const (
		original       = "sum by (cluster) (rate(gpu_energy_total[5m]))"
		recorded       = "cluster:gpu_energy:rate5m"
		gpusPerCluster = 32
	)
	s := newSimulation(t, 0)
	var fleet []pastSeries
	for _, cluster := range []string{"eu", "us"} {
		for gpu := range gpusPerCluster {
			name := fmt.Sprintf(`gpu_energy_total{cluster=%q,gpu="%d"}`, cluster, gpu)
			firstScrape := pastDay(0).Add(time.Duration(len(fleet)) * time.Second) // Gives each GPU its own values.
			fleet = append(fleet, pastSeries{name, firstScrape, pastDay(2)})
		}
	}
	s.importSeries(fleet...)
	s.requireBackfill(ruleFile(recorded, original), 0, "added added")
	s.compactFully()

	for _, step := range []time.Duration{time.Minute, 2 * time.Hour} {
		slow := panel{query: original, span: 44 * time.Hour, step: step, end: pastDay(2).Add(-2 * time.Hour)}
		fast := slow
		fast.query = recorded
		want := s.refresh(slow)
		require.Greater(t, strings.Count(want, "\n"), 2*int(slow.span/step), "both clusters must have every step")
		got := strings.ReplaceAll(s.refresh(fast), "__name__:"+recorded+" ", "")
		require.Equal(t, want, got, "step %s", step)

		before := s.samplesRead(slow)
		after := s.samplesRead(fast)
		t.Logf("step %s: read %d samples instead of %d", step, after, before)
		require.Positive(t, after)
		require.Less(t, after, before/10, "step %s", step)
	}
}

// samplesRead returns the number of samples that a panel with a fixed end reads.
func (s *simulation) samplesRead(p panel) int {
	resp := s.post("/api/v1/explain", url.Values{
		"query": {p.query}, "analyze": {"true"}, "step": {seconds(p.step.Milliseconds())},
		"start": {seconds(p.end.Add(-p.span).UnixMilli())}, "end": {seconds(p.end.UnixMilli())},
	}, nil)
	require.Equal(s.t, http.StatusOK, resp.Code, resp.Body)
	var body struct {
		Data struct{ Total struct{ SamplesRead int } }
	}
	require.NoError(s.t, json.Unmarshal(resp.Body.Bytes(), &body))
	return body.Data.Total.SamplesRead
}

func TestBackfillDependentRules(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{"hist", pastDay(0), pastDay(1)}, pastSeries{"in", pastDay(0), pastDay(1)})
	file := ruleFile("c", "b - a", "b", "a + 1", "a", "vector(time())", "lag", "a - a offset 1h",
		"h:rate", "rate(hist[5m])", "h:count", "histogram_count(h:rate)", "in:now", "in and timestamp(in) == time()")
	out, err := s.replay("backfill", file, pastDay(0), pastDay(2), "--dry-run")
	require.NoError(t, err)
	require.Contains(t, out, `{__name__="h:rate"}`)
	require.Empty(t, s.values("a", pastDay(1)))

	s.requireBackfill(file, 0, "added added")
	require.Equal(t, "2880", s.values("sum_over_time(c[3d])", pastDay(2)))
	require.Equal(t, "1", s.values("max_over_time(c[3d])", pastDay(2)))
	require.Equal(t, "3600", s.values("min_over_time(lag[3d])", pastDay(2)))
	// The first hour has no value at the offset.
	require.Equal(t, "2820", s.values("count_over_time(lag[3d])", pastDay(2)))
	at := pastDay(0).Add(7 * time.Hour)
	require.Equal(t, s.result("sum(rate(hist[5m]))", at), s.result("sum(h:rate)", at))
	require.Equal(t, s.values("histogram_count(rate(hist[5m]))", at), s.values("h:count", at))
	// Stale markers end series, even at the first step of a day.
	require.NotEmpty(t, s.values("in:now", pastDay(1).Add(-time.Second)))
	require.Empty(t, s.values("in:now", pastDay(1)))
	// hist ends at 23:59, so its last rate is at 00:02. Without a stale marker, the lookback would still find that.
	require.Empty(t, s.values("h:rate", pastDay(1).Add(4*time.Minute)))

	// A rule that reads itself continues from the previous day, and ignores the results that it replaces.
	counter := "groups: [{name: g, interval: 4m, rules: [{record: n, expr: (sum(n) or vector(0)) + 1}]}]"
	for range 2 {
		s.requireBackfill(counter, 0, "replaced replaced")
		// Two days have 720 steps of four minutes.
		require.Equal(t, "720", s.values("n", pastDay(2).Add(-time.Second)))
	}
}

func TestBackfillReplacesOnlyItsSeries(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0, "--compactor.ha-replica-retention=35d")
	s.importSeries(
		pastSeries{`in{i="1",prometheus_replica="a"}`, pastDay(0), pastDay(3)},
		pastSeries{`in{i="1",prometheus_replica="b"}`, pastDay(0).Add(time.Second), pastDay(3)},
		pastSeries{`in:count{owner="other"}`, pastDay(0), pastDay(3)}, pastSeries{"hist", pastDay(0), pastDay(1)})
	others := func() string {
		const query = `{__name__=~".+",owner!="rule"}[4d]`
		return s.result(query, pastDay(3)) + s.result(query, pastDay(3), "dedup", "false")
	}
	rule := func(expr string) string {
		return fmt.Sprintf("groups: [{name: g, rules: [{record: 'in:count', labels: {owner: rule}, expr: %q}]}]", expr)
	}
	const total = `sum_over_time(in:count{owner="rule"}[5d])`
	s.setTime(s.now.Add(time.Hour))
	s.compact()
	want := others()
	s.requireBackfill(rule("count by (i) (in)"), 0, "replaced replaced replaced")
	s.compactFully()
	// The HA pair counts as one series, at each of the 3 * 1440 steps.
	s.requireValues("4320", total, pastDay(4))

	s.requireBackfill(rule("2 * count(in)"), 0, "replaced replaced replaced")
	s.requireValues("8640", total, pastDay(4))
	require.True(t, want == others())
	s.compactFully()
	s.requireValues("8640", total, pastDay(4))
	require.True(t, want == others())

	// The days are now in monthly blocks, and lose their HA replicas.
	s.compactFully()
	// With the lookback, 56 samples raise the count at 60 steps, and so the total by 120.
	s.importSeries(pastSeries{`in{i="2"}`, pastDay(1), pastDay(1).Add(56 * time.Minute)})
	want = others()
	s.requireBackfill(rule("2 * count(in)"), 1, "replaced replaced")
	s.requireValues("8760", total, pastDay(4))
	s.compactFully()
	s.requireValues("8760", total, pastDay(4))
	require.True(t, want == others())
}

func TestBackfillResumesAfterCrash(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{"in", pastDay(0), pastDay(2)})
	// Crash at the nth write to the bucket, for ever larger n, until the backfill needs fewer writes than that.
	for n := int64(1); ; n += int64(scaled(4, 1)) {
		file := ruleFile("r", fmt.Sprintf(`label_replace(vector(1), "version", "%d", "", "")`, n))
		s.bucket.crashAt.Store(s.bucket.writes.Load() + n)
		out, err := s.replay("backfill", file, pastDay(0), pastDay(2), "--replace")
		s.bucket.crashAt.Store(0)
		for d := 1; d <= 2 && n > 1; d++ { // Each day has one whole version.
			require.Equal(t, "1440", s.values("count_over_time(r[1d])", pastDay(d).Add(-time.Second)), n)
		}
		if err == nil {
			// An empirical lower bound on the writes, which shows that the earlier rounds did crash.
			require.Greater(t, n, int64(8))
			break
		}
		// Resume with the first day that the output does not report as done.
		_, err = s.replay("backfill", file, pastDay(strings.Count(out, "replaced")), pastDay(2), "--replace")
		require.NoError(t, err)
		require.Equal(t, "2880", s.values(fmt.Sprintf(`count_over_time(r{version="%d"}[3d])`, n), pastDay(2)))
	}
	s.compactFully()
	s.requireValues("2880", "count_over_time(r[5d])", pastDay(4))
	s.requireValues("2880", "count_over_time(in[5d])", pastDay(4))
}

// Two processes replace the same series, and neither sees the other before it publishes its block.
func TestConcurrentBackfills(t *testing.T) {
	t.Parallel()
	flag := "--objstore.config-file=" + writeConfig(t, "{type: FILESYSTEM, config: {directory: "+t.TempDir()+"}}")
	s := newSimulation(t, 0, flag, "--ingester.heartbeat-interval=0s") // It must not notice the takeover.
	other := newSimulation(t, 0, flag, takeOverFlag(t, flag, "--storage.path="+t.TempDir()))
	const old = `label_replace(vector(1), "old", "true", "", "")`
	s.requireBackfill(ruleFile("a", old, "b", old), 0, "replaced")
	s.bucket.beforeManifest.Store(new(func() {
		file := ruleFile("a", "vector(1)", "b", "vector(2)")
		_, err := other.replay("backfill", file, pastDay(0), pastDay(1), "--replace")
		assert.NoError(t, err)
	}))
	s.requireBackfill(ruleFile("a", "vector(3)"), 0, "replaced")
	s.compactFully()
	// s commits last, so its a = 3 wins. It does not record b, so the other process's b = 2 stays.
	s.requireValues("4320", "sum_over_time(a[3d])", pastDay(2))
	s.requireValues("2880", "sum_over_time(b[3d])", pastDay(2))
}

func TestBackfillAndRetention(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{"in", pastDay(0), pastDay(1)}, pastSeries{"brief", pastDay(0), pastDay(1)})
	s.requireBackfill(ruleFile("r", `label_replace(in > bool 0, "old", "true", "", "")`, "b", "brief > bool 0"), 0,
		"replaced")
	s.compactFully() // Raw samples do not expire on a day whose backfill can be undone.
	// This retention rule keeps raw samples for one day, and aggregates for 1000.
	s.rules = []modelRule{{selector("brief"), day, 1000 * day}}
	s.restart()
	s.setTime(s.now.Add(time.Hour))
	s.compact()
	for range 2 { // First hidden, and then deleted.
		require.Contains(t, s.requireBackfill(ruleFile("b", "2 * brief"), 0, "skipped"), "have expired")
		// The range of this rule reaches back from day 1 into the expired samples of day 0.
		s.requireBackfill(ruleFile("b", "avg_over_time(brief[1d])"), 1, "skipped")
		s.compactFully()
	}
	require.NotContains(t, s.storedMetrics(0, 0), "brief")

	// The aggregates of an unrelated metric survive, and those of the old series do not.
	s.requireBackfill(ruleFile("r", "2 * (in > bool 0)"), 0, "replaced")
	for range 2 {
		s.requireValues("2880", "sum_over_time(r[3d])", pastDay(2))
		s.requireValues("1440", "sum_over_time(b[3d])", pastDay(2))
		require.Equal(t, "1440", s.values("count_over_time(brief[3d])", pastDay(2)))
		s.compactFully()
	}
	resp := s.post("/api/v1/series", url.Values{"match[]": {"r"}}, nil)
	require.JSONEq(t, `{"status":"success","data":[{"__name__":"r"}]}`, resp.Body.String())

	// If any series of the rule's metric has expired, the old aggregates of all would be kept.
	s.rules = append(s.rules, modelRule{selector(`r{team="1"}`), day, 1000 * day})
	s.restart()
	s.requireBackfill("groups: [{name: g, rules: [{record: r, labels: {team: '0'}, expr: in}]}]", 0, "skipped")
}

func TestBackfillAndDeletions(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{`in{i="1"}`, pastDay(0), pastDay(1)}, pastSeries{`in{i="2"}`, pastDay(0), pastDay(1)})
	file := ruleFile("r", "count(in)")
	remove := func(match string) string {
		s.setTime(s.now.Add(time.Minute))
		resp := s.post("/api/v1/admin/tsdb/delete_series", url.Values{"match[]": {match}}, nil)
		require.Less(t, resp.Code, 300, resp.Body)
		return resp.Header().Get("X-Varve-Deletion-Id")
	}
	s.requireBackfill(file, 0, "replaced")
	id := remove(`in{i="2"}`)
	require.Contains(t, s.requireBackfill(file, 0, "skipped"), "can still be canceled")
	require.Equal(t, http.StatusNoContent, s.post("/api/v1/admin/tsdb/cancel_deletion", url.Values{"id": {id}}, nil).Code)
	s.requireValues("2880", "sum_over_time(r[3d])", pastDay(2))
	for _, match := range []string{`in{i="2"}`, "r"} {
		remove(match)
		s.compact()
		s.setTime(s.now.Add(catalog.DefaultUndoWindow))
		s.compact()
		s.requireBackfill(file, 0, "replaced")
		s.compactFully()
		s.requireValues("1440", "sum_over_time(r[3d])", pastDay(2))
		s.requireValues("1440", "count_over_time(in[3d])", pastDay(2))
	}
}

func TestBackfillAddsUnlessToldToReplace(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	noon := pastDay(0).Add(12 * time.Hour)
	s.importSeries(pastSeries{"in", pastDay(0), pastDay(1)},
		pastSeries{`r{site="a"}`, noon.Add(-time.Second), noon.Add(59 * time.Minute)})
	const imported = `{__name__=~"in|r",site="a"}[3d]`
	const counts = "sort(count_over_time(r[3d]))"
	want := s.result(imported, pastDay(2))
	s.requireBackfill(ruleFile("r", "in > bool 0", "reader", "count(r)"), 0, "added")
	s.requireBackfill(ruleFile("r", "2 * in", "in", "vector(1)"), 0, "unchanged")
	require.Contains(t, s.requireBackfill(ruleFile("r", "typo"), 0, "unchanged", "--replace"), "replaces nothing")
	s.mustSend(s.now.Add(-time.Hour), s.now, 1, "__name__", "r")
	for range 2 {
		// The rule skips the 60 steps at which the imported series has its name, and records the other 1380.
		s.requireValues("60 1380", counts, pastDay(2))
		s.requireValues("1380", `sum_over_time(r{site=""}[3d])`, pastDay(2))
		require.Equal(t, "1", s.values("reader", noon.Add(30*time.Minute)))
		require.Equal(t, want, s.result(imported, pastDay(2)))
		s.compactFully()
	}

	require.Regexp(t, `(?s)2 stored series.*site="a".*replaced`, s.requireBackfill(ruleFile("r", "in"), 0, "replaced"))
	s.requireValues("1440", counts, pastDay(2))
	s.serveFlags = []string{"--web.enable-admin-api=false"}
	s.restart()
	_, err := s.replay("backfill", ruleFile("r", "in"), pastDay(0), pastDay(1), "--replace")
	require.ErrorContains(t, err, "needs --web.enable-admin-api")
}

func TestBackfillReportsFailingSteps(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{"in", pastDay(0), pastDay(1)},
		pastSeries{`in{twin="true"}`, pastDay(0).Add(time.Hour), pastDay(0).Add(61 * time.Minute)})
	out, err := s.replay("backfill", ruleFile("r", "vector(1) * on () in"), pastDay(0), pastDay(1))
	// The twin has one sample, which makes the join ambiguous for the five minutes of the lookback.
	require.ErrorContains(t, err, "5 evaluations failed")
	require.Contains(t, out, "01:04:00, rule r failed")
	require.Equal(t, "1435", s.values("count_over_time(r[3d])", pastDay(2)))
}

func TestImportLeavesLoadedRulesAlone(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(dir, modelTenant), 0o777))
	require.NoError(t, os.WriteFile(filepath.Join(dir, modelTenant, "a.yml"), []byte(ruleFile("r", "in")), 0o666))
	s := newSimulation(t, 0, append(gpuModelFlags, "--rules.dir="+dir)...)
	s.importSeries(pastSeries{"in", pastDay(7), pastDay(8)}, pastSeries{"r", pastDay(7).Add(time.Second), pastDay(8)})
	s.settle()
	require.Equal(t, "1440", s.values("count_over_time(r[3d])", pastDay(9)))
}

func (s *simulation) doctor() string {
	var out strings.Builder
	env := cli.Env{Ctx: s.t.Context(), Stdout: &out, Stderr: io.Discard, Now: s.readClock}
	// The command fails, because no GPU is reporting.
	_ = run(env, []string{"gpu", "doctor", "--format=json", "--url=http://" + s.server.listener.Addr().String()})
	return out.String()
}

// The GPU model is the built-in group that records the varve:* series. An import normally has it recomputed. In each of
// these cases that could lose results, so they must stay until an operator replaces them.
func TestGPUModelKeepsWhatItCannotReproduce(t *testing.T) {
	t.Parallel()
	from, to := pastDay(7).Add(time.Hour), pastDay(7).Add(2*time.Hour)
	for _, c := range []struct {
		name    string
		reason  string // What the doctor says.
		prepare func(*simulation)
	}{
		{name: "imported results", reason: "were imported", prepare: func(s *simulation) {
			s.importSeries(pastSeries{`varve:ledger_gpu_seconds{uuid="elsewhere"}`, from, to})
		}},
		{name: "changed settings", reason: "other sources or settings", prepare: func(s *simulation) {
			s.serveFlags = append(gpuModelFlags, "--gpu.team-labels=owner")
			s.restart()
		}},
		{name: "deleted results", reason: "results were deleted", prepare: func(s *simulation) {
			s.mustAdmin("tsdb/delete_series", url.Values{"match[]": {`{__name__=~"varve:.+"}`}})
		}},
		{name: "deleted inputs", reason: "were deleted", prepare: func(s *simulation) {
			s.mustAdmin("tsdb/delete_series", url.Values{"match[]": {`{UUID="1"}`}})
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newSimulation(t, 0, append(gpuModelFlags, "--gpu.expiry=1h")...)
			s.importSeries(gpuSeries("0", from, to), gpuSeries("1", from, to))
			s.settle()
			c.prepare(s)
			s.compactFully()
			const ledger = "varve:ledger_gpu_seconds[1h]"
			want := s.result(ledger, to)
			s.importSeries(gpuSeries("2", from, to))
			s.settle()
			require.Equal(t, want, s.result(ledger, to))
			require.Regexp(t, c.reason+".*backfill --gpu --replace", s.doctor())
			s.requireBackfill("", 7, "replaced", "--gpu")
			require.Contains(t, s.result(ledger, to), `"uuid":"2"`)
			require.NotContains(t, s.doctor(), c.reason)
		})
	}
}

func TestRejectedSamplesAreNotLate(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.sendSeries(gpuSeries("0", s.now, s.now.Add(time.Second)))
	invalid := prompb.Histogram{Timestamp: s.now.Add(-35 * day).UnixMilli(), ZeroThreshold: -1}
	body, err := (&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{{
		Labels:     []prompb.Label{{Name: "__name__", Value: "DCGM_FI_DEV_GPU_UTIL"}},
		Histograms: []prompb.Histogram{invalid, invalid},
	}}}).Marshal()
	require.NoError(t, err)
	require.Equal(t, http.StatusBadRequest, s.post("/api/v1/write", nil, snappy.Encode(nil, body)).Code)
	s.server.distributor.ReportLate(t.Context())
	queues, err := late.List(t.Context(), s.server.bucket, "")
	require.NoError(t, err)
	require.Empty(t, queues)
}

func TestBackfillReplacesResultsInIngesters(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	start := s.now.Add(-time.Hour)
	s.sendSeries(pastSeries{"in", start, s.now},
		pastSeries{`r{old="true"}`, start.Add(20 * time.Minute), start.Add(30 * time.Minute)})
	s.requireBackfill(ruleFile("r", "in > bool 0"), 10, "replaced")
	for range 2 { // The replacement would hide these samples.
		require.Equal(t, http.StatusBadRequest, s.send(start, s.now.Add(-5*time.Minute), 1, "__name__", "r", "site", "b"))
		s.mustSend(start, s.now, 1, "__name__", "other")
		s.restart()
	}
	for range 2 {
		// The backfill stops before now minus the query offset of one minute, which leaves 59 steps of the hour.
		s.requireValues("59", "sum_over_time(r[1d])", simulationStart)
		require.NoError(t, s.server.ingester.Flush(t.Context()))
		s.requireValues("59", "sum_over_time(r[1d])", simulationStart)
		s.compactFully()
	}
	require.Greater(t, s.now.Sub(start), 7*day)
	view, err := s.server.bucketStore.View(t.Context(), modelTenant, 0, s.now.UnixMilli())
	require.NoError(t, err)
	require.Len(t, view.Tombstones(0, s.now.UnixMilli()), 1,
		"an ingester that has been down may still have the old results")
}

// A backfill leaves the blocks of raw samples as they are, and a later import of the same series is visible.
func TestBackfillOnlyAddsABlock(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{"in", pastDay(0), pastDay(1)})
	s.requireBackfill(ruleFile("r", "in"), 0, "replaced")
	require.ElementsMatch(t, []string{"in", "r"}, s.storedMetrics(0, 0))
	require.Len(t, s.storedBlocks(), 2)
	s.importSeries(pastSeries{`r{from="elsewhere"}`, pastDay(0), pastDay(1)})
	for range 2 {
		s.requireValues("1440 1440", "count_over_time(r[3d])", pastDay(2))
		s.compactFully()
	}
}

var gpuModelFlags = []string{"--gpu.model", "--rules.poll-interval=60ms"}

func gpuSeries(uuid string, from, to time.Time) pastSeries {
	return pastSeries{fmt.Sprintf(`DCGM_FI_DEV_POWER_USAGE{UUID=%q,gpu=%[1]q,Hostname="node"}`, uuid), from, to}
}

// settle lets time pass until the rulers' queue is empty. The clock stands still during a job, or a slow machine would
// miss steps faster than it fills them.
// The queue holds the ranges with late samples or missed steps, so the GPU model is up to date afterward.
func (s *simulation) settle() {
	s.t.Helper()
	s.server.distributor.ReportLate(s.t.Context())
	require.Eventually(s.t, func() bool {
		queues, err := late.List(s.t.Context(), s.server.bucket, "")
		_, metrics := s.server.request(s.t, http.MethodGet, "/metrics", "")
		if len(queues) > 0 && strings.Contains(metrics, "\nvarve_ruler_gap_jobs 0\n") {
			s.setTime(s.now.Add(30 * time.Second))
		}
		return err == nil && len(queues) == 0
	}, 10*time.Minute, 60*time.Millisecond)
}

func TestGPUModelIsComputedAfterImport(t *testing.T) {
	t.Parallel()
	interval := fmt.Sprintf("--rules.evaluation-interval=%dm", scaled(5, 1))
	s := newSimulation(t, 0, append(gpuModelFlags, interval)...)
	s.stop()
	end := pastDay(2).Add(time.Hour)
	s.importSeries(gpuSeries("0", pastDay(0), end), gpuSeries("1", pastDay(0), pastDay(0).Add(time.Hour)))
	s.start()
	report := func() string {
		return s.post("/api/v1/capacity", url.Values{"start": {pastDay(0).Format(time.DateOnly)}}, nil).Body.String()
	}
	require.Contains(t, report(), `"provisionalFrom":"`+pastDay(0).Format(time.DateOnly))
	s.settle()
	require.NotContains(t, report(), "rovisional")
	// GPU 0 still reports. GPU 1 stopped after an hour, and stays in the inventory as missing.
	require.Equal(t, "1 0", s.values("varve:gpu_healthy", end))

	// Older history changes the inventory of the following days.
	s.compactFully()
	s.restart()
	s.importSeries(gpuSeries("2", pastDay(0), pastDay(0).Add(time.Hour)))
	s.settle()
	require.Equal(t, "1 0 0", s.values("varve:gpu_healthy", end))
	// Three GPUs for 86,400 seconds.
	s.requireValues("259200", "sum(sum_over_time(varve:ledger_team_seconds[1d]))", pastDay(2))

	// The model outlives its inputs.
	resp := s.post("/api/v1/admin/tsdb/delete_series", url.Values{"match[]": {"DCGM_FI_DEV_POWER_USAGE"}}, nil)
	require.Less(t, resp.Code, 300, resp.Body)
	s.compactFully()
	s.importSeries(pastSeries{"up", pastDay(1), pastDay(2)})
	s.settle()
	s.requireBackfill("", 1, "skipped", "--gpu", "--replace")
	require.Equal(t, "1 0 0", s.values("varve:gpu_healthy", pastDay(1).Add(12*time.Hour)))
}

func TestGPUModelWithAShorterInterval(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0, append(gpuModelFlags, "--rules.evaluation-interval=5m")...)
	start, end := pastDay(10).Add(time.Minute), pastDay(10).Add(time.Hour)
	s.sendSeries(gpuSeries("0", start, end.Add(30*time.Minute)))
	s.settle()
	const total = "sum(sum_over_time(varve:ledger_gpu_seconds[1h]))"
	require.Equal(t, "3600", s.values(total, end))
	s.serveFlags = gpuModelFlags
	s.restart()
	s.requireBackfill("", 10, "replaced", "--gpu")
	require.Equal(t, "3600", s.values(total, end))
}

// Varve and its sender are down, and Varve catches up before the backlog arrives.
func TestOnlyTheModelFollowsABacklog(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(dir, modelTenant), 0o777))
	file := ruleFile("r:gpus", "count(DCGM_FI_DEV_POWER_USAGE)", "r:none", "absent(DCGM_FI_DEV_POWER_USAGE)")
	require.NoError(t, os.WriteFile(filepath.Join(dir, modelTenant, "a.yml"), []byte(file), 0o666))
	s := newSimulation(t, 0, append(gpuModelFlags, "--rules.dir="+dir)...)
	outage := s.now
	s.sendSeries(gpuSeries("0", outage.Add(-10*time.Minute), outage))
	for _, d := range []time.Duration{5 * time.Minute, 40 * time.Minute, 5 * time.Hour} {
		s.settle()
		s.stop() // A restart wakes the groups.
		s.setTime(s.now.Add(d))
		s.start()
		require.Eventually(t, func() bool {
			s.setTime(s.now.Add(time.Second)) // Groups without alerts wait for senders.
			_, body := s.server.request(t, http.MethodGet, "/api/v1/rules?type=record", "")
			return strings.Contains(body, "built-in") && !strings.Contains(body, `"health":"unknown"`)
		}, 10*time.Minute, 20*time.Millisecond)
	}

	s.restart() // The gaps have then been queued.
	s.settle()
	end := outage.Add(4 * time.Hour)
	const states = "sum by (state) (sum_over_time(varve:ledger_rack_seconds[3h]))"
	// These three hours, or 180 steps, lie within the outage, and were computed without any input.
	require.Equal(t, "0", s.values("sum_over_time(varve:gpu_healthy[3h])", end))
	require.Equal(t, "180", s.values("sum_over_time(r:none[3h])", end))

	s.sendSeries(gpuSeries("0", outage, s.now), pastSeries{
		`DCGM_FI_DEV_GPU_UTIL{UUID="0",gpu="0",Hostname="node"}`, outage, s.now,
	})
	s.settle()
	for range 2 {
		s.requireValues("180", "sum_over_time(varve:gpu_healthy[3h])", end)
		require.Regexp(t, `^\[{"metric":{"state":"busy"},"value":\[[\d.]+,"10800"]}]$`, s.result(states, end))
		s.requireValues("", "sum_over_time(r:gpus[3h])", end) // The tenant's own results are final.
		s.requireValues("180", "sum_over_time(r:none[3h])", end)
		require.NoError(t, s.server.ingester.Flush(t.Context()))
		s.compactFully()
	}
}

func TestCorrectionKeepsResultsOfARuleThatNowFails(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(dir, modelTenant), 0o777))
	const file = `groups: [{name: varve.gpu.x, rules: [{record: "varve:x", expr: "vector(1) * on () varve:gpu_healthy"}]}]`
	require.NoError(t, os.WriteFile(filepath.Join(dir, modelTenant, "a.yml"), []byte(file), 0o666))
	s := newSimulation(t, 0, append(gpuModelFlags, "--gpu.expiry=1h", "--rules.dir="+dir)...)
	from, to := pastDay(7).Add(time.Hour), pastDay(7).Add(2*time.Hour)
	for _, uuid := range []string{"0", "1"} { // The second GPU makes the join ambiguous.
		s.importSeries(gpuSeries(uuid, from, to))
		s.settle()
		require.Equal(t, "30", s.values("count_over_time(varve:x[30m])", to))
	}
	require.Contains(t, s.doctor(), "fails at steps that it has recorded")
}

func TestBackfillKeepsSeriesOfOtherSchedules(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	from := pastDay(7).Add(time.Hour)
	minute := func(n int) time.Time { return from.Add(time.Duration(n) * time.Minute) }
	stored := []pastSeries{{`in{site="0"}`, from, minute(60)}, {`in{site="1"}`, from, minute(60)}}
	for n := range 10 { // Two sites record in alternate minutes.
		stored = append(stored, pastSeries{fmt.Sprintf(`r{site="%d"}`, n%2), minute(n), minute(n + 1)})
	}
	s.importSeries(stored...)
	s.requireBackfill(ruleFile("r", "in"), 7, "added")
	// Both imported series must still be visible at a minute at which only one has a sample.
	require.Equal(t, "2", s.values("count(r)", minute(5)))

	// A rule with a typo replaces nothing, even if another one records its name.
	const file = `groups: [{name: g, rules: [{record: r, expr: typo}, {record: r, expr: in, labels: {a: b}}]}]`
	s.requireBackfill(file, 7, "replaced")
	require.Equal(t, "2", s.values(`count(r{a=""})`, minute(5)))
}

// A rule records a series, and the backlog of an HA pair then arrives for it. Whichever of them deduplication selects,
// the samples of both remain for as long as the series has aggregates.
func TestRuleAndBacklogOfHAPairAreBothKept(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.rules = []modelRule{{selector: selector(`{__name__=~".+"}`), raw: 20 * day, downsampled: 400 * day}}
	s.restart()
	s.requireBackfill("groups: [{name: g, interval: 30s, rules: [{record: load, expr: vector(2)}]}]", 8, "added")
	for _, replica := range []string{"a", "b"} {
		for _, metric := range []string{"load", "other"} {
			s.sendSeries(pastSeries{fmt.Sprintf(`%s{prometheus_replica=%q}`, metric, replica), pastDay(8), pastDay(9)})
		}
	}
	// Each round takes over ten days, so these outlast the raw retention of 20 days and its undo window. The raw
	// samples of load stay, because it arrived both with and without a replica label; see keepMixed in package
	// retention.
	for range 4 {
		s.compactFully()
	}
	require.Equal(t, []string{"load"}, slices.Compact(s.storedMetrics(8, 0)), "other raw samples must expire")
	end := pastDay(9).Add(-time.Second)
	// These are the two HA replicas, and the rule with its interval of 30s.
	require.Equal(t, "1440 1440 2880", s.values("sort(count_over_time(load[1d]))", end, "dedup", "false"))
	require.Equal(t, "1440 1440", s.values(`count_over_time(load{prometheus_replica=~".+"}[1d])`, end))
	// Deduplication selects the rule's series, because its interval is shorter; see isSlower in package dedup.
	s.requireValues("2880", "count_over_time(load[3d])", pastDay(10))
	require.Equal(t, "1440", s.values("count_over_time(other[3d])", pastDay(10)))

	s.setTime(s.now.Add(400 * day))
	s.compactFully()
	require.Empty(t, s.storedMetrics(8, 0))
}
