package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// panel is a range query over the time before end, or before the current time if end is zero.
type panel struct {
	query      string
	span, step time.Duration
	end        time.Time
	params     string
	header     http.Header
}

// load returns the panel's response in a form that is independent of rounding errors and the order of annotations.
func (s *simulation) load(p panel, header ...string) string {
	end := p.end
	if end.IsZero() {
		end = s.now.Truncate(p.step)
	}
	r := httptest.NewRequestWithContext(s.t.Context(), http.MethodGet, "/api/v1/query_range?"+p.params+"&"+url.Values{
		"query": {p.query}, "step": {seconds(p.step.Milliseconds())},
		"start": {seconds(end.Add(-p.span).UnixMilli())}, "end": {seconds(end.UnixMilli())},
	}.Encode(), nil)
	maps.Copy(r.Header, p.header)
	for pair := range slices.Chunk(header, 2) {
		r.Header.Set(pair[0], pair[1])
	}
	w := httptest.NewRecorder()
	s.server.http.Handler.ServeHTTP(w, r)

	var body struct {
		Warnings, Infos []string
		Data            struct {
			Result []struct {
				Metric map[string]string
				Values [][2]any
			}
		}
	}
	require.Equal(s.t, http.StatusOK, w.Code, "%+v: %s", p, w.Body)
	require.NoError(s.t, json.Unmarshal(w.Body.Bytes(), &body))

	lines := slices.Sorted(slices.Values(slices.Concat(body.Warnings, body.Infos)))
	for _, r := range body.Data.Result {
		lines = append(lines, fmt.Sprint(r.Metric))
		for _, point := range r.Values {
			// Rounding to 32 bits hides differences in the order of summation.
			v, err := strconv.ParseFloat(point[1].(string), 32)
			require.NoError(s.t, err)
			lines = append(lines, fmt.Sprint(time.UnixMilli(int64(point[0].(float64)*1000)).UTC(), v))
		}
	}
	return strings.Join(lines, "\n")
}

// refresh loads a panel, and checks that the cache does not affect the response.
func (s *simulation) refresh(p panel) string {
	s.t.Helper()
	require.NoError(s.t, s.server.bucketStore.Sync(s.t.Context(), modelTenant))
	before := s.load(p, "Cache-Control", "no-store")
	got := s.load(p)
	const approximate = "merged per downsampling interval"
	if strings.Contains(before, approximate) && !strings.Contains(got, approximate) {
		return got // The planner chose raw samples for each piece, but aggregates for the whole range.
	}
	if got != before { // The ingester may have deleted a block in the meantime.
		require.Equal(s.t, s.load(p, "Cache-Control", "no-store"), got, "%+v", p)
	}
	return got
}

// cachedSteps returns the number of steps that the cache serves while f runs.
func (s *simulation) cachedSteps(f func()) int {
	count := func() int {
		_, text := s.server.request(s.t, http.MethodGet, "/metrics", "")
		match := regexp.MustCompile(`varve_query_cache_steps_total{result="hit"} (\S+)`).FindStringSubmatch(text)
		n, err := strconv.ParseFloat(match[1], 64)
		require.NoError(s.t, err)
		return int(n)
	}
	before := count()
	f()
	return count() - before
}

// send writes a sample per scrape interval in [from, to), and returns the status code. Values grow at the given rate.
func (s *simulation) send(from, to time.Time, rate float64, pairs ...string) int {
	encoder := remotewrite.NewEncoder(remotewrite.Protocol2)
	encoder.Series(series.FromStrings(pairs...))
	for t := from; t.Before(to); t = t.Add(scrapeInterval) {
		encoder.Sample(0, t.UnixMilli(), rate*t.Sub(earliest).Minutes())
	}
	r := httptest.NewRequestWithContext(s.t.Context(), http.MethodPost, "/api/v1/write",
		strings.NewReader(string(encoder.Snappy())))
	remotewrite.SetRequestHeaders(r.Header, remotewrite.Protocol2)
	w := httptest.NewRecorder()
	s.server.http.Handler.ServeHTTP(w, r)
	if strings.Contains(w.Body.String(), "being flushed") { // The clock has just passed the idle timeout.
		time.Sleep(10 * time.Millisecond)
		return s.send(from, to, rate, pairs...)
	}
	s.logf("write %v %s: %d %s", pairs, describeRange(from.UnixMilli(), to.UnixMilli()), w.Code, w.Body)
	return w.Code
}

func (s *simulation) mustSend(from, to time.Time, rate float64, pairs ...string) {
	require.Equal(s.t, http.StatusNoContent, s.send(from, to, rate, pairs...))
}

// TestCachedResultsMatchUncached refreshes a dashboard between random operations.
func TestCachedResultsMatchUncached(t *testing.T) {
	t.Parallel()
	for _, seed := range testSeeds(t, scaled(1, 10)) {
		t.Run(fmt.Sprint("VARVE_SEED=", seed), func(t *testing.T) {
			s := newSimulation(t, seed)
			if seed%2 == 1 {
				s.rules = []modelRule{{selector(`{team="1"}`), day, 12 * day}, {selector(`{}`), 3 * day, 1000 * day}}
				s.restart()
			}
			panels := make([]panel, 8)
			operations := []func(){
				s.scrape, s.scrape, s.scrape, s.scrape, s.scrape, s.scrape, s.scrape, s.scrape, s.writeLate, s.writeLate,
				s.write, s.importBlock, s.importBlock, s.delete, s.cancelDeletion, s.advance, s.compact, s.compact,
			}
			hits := s.cachedSteps(func() {
				for range scaled(15, 80) {
					pick(s, operations...)()
					for i := range panels {
						if panels[i].query == "" || s.rng.IntN(20) == 0 {
							panels[i] = s.randomPanel()
						}
						s.refresh(panels[i])
					}
				}
			})
			// The bound is loose. It only shows that the comparisons have exercised the cache.
			require.Greater(t, hits, scaled(1000, 10_000))
		})
	}
}

// scrape advances the clock while two HA replicas with different values write, either of which may fail.
func (s *simulation) scrape() {
	from := s.now
	s.setTime(from.Add(pick(s, time.Minute, 4*time.Minute, 7*time.Minute, 25*time.Minute, 70*time.Minute)))
	for i, replica := range []string{"a", "b"} {
		if s.rng.IntN(4) > 0 {
			s.send(from, s.now, float64(2+i), "__name__", pick(s, "x", "x", "y"), "team", "2", "prometheus_replica", replica)
		}
	}
	s.noteDay(from)
}

// writeLate fills some gaps of an HA replica.
func (s *simulation) writeLate() {
	from := s.now.Add(-time.Duration(1+s.rng.IntN(115)) * time.Minute)
	replicas := []string{"a", "b"}
	i := s.rng.IntN(len(replicas))
	to := from.Add(min(s.now.Sub(from), pick(s, time.Minute, time.Hour)))
	rate := float64(2 + i) // As in scrape.
	s.send(from, to, rate, "__name__", "x", "team", "2", "prometheus_replica", replicas[i])
}

func (s *simulation) randomPanel() panel {
	p := panel{
		query: pick(s,
			`x`, `y`, `sum(x)`, `sum by (team) (rate(x[10m]))`, `count_over_time(x[3h])`, `max_over_time(x[1h] offset 1d)`,
			`x - x offset -45m`, `max_over_time(sum(x)[2h:20m])`, `topk(1, x)`, `sort(x) * step()`, `absent(x)`,
			`x - on () group_left () sum(x @ end())`, `timestamp(x)`, `quantile_over_time(0.5, x[1d])`,
			`sum by (prometheus_replica) (x)`, `increase(y[1h]) or vector(time())`,
		),
		params: pick(s, "", "", "", "dedup=false", "aliases=false", "max_source_resolution=0s", "lookback_delta=2h"),
		step:   pick(s, 4*time.Minute, 5*time.Minute, 17*time.Minute, time.Hour),
	}
	p.span = time.Duration(50+s.rng.IntN(200)) * p.step
	if len(s.days) > 0 && s.rng.IntN(2) == 0 {
		p.end = pick(s, s.days...).Add(day + pick(s, 0, 17*time.Second))
		p.span += pick(s, 0, p.step/2)
	}
	return p
}

// TestCacheInvalidation changes the result of cached steps in every way that there is.
func TestCacheInvalidation(t *testing.T) {
	t.Parallel()
	var (
		s   *simulation
		ago = func(minutes time.Duration) time.Time { return simulationStart.Add(-minutes * time.Minute) }
	)
	post := func(path string, params url.Values) string {
		resp := s.post("/api/v1/admin/tsdb/"+path, params, nil)
		require.Less(s.t, resp.Code, 300, resp.Body)
		return resp.Header().Get("X-Varve-Deletion-Id")
	}
	remove := func() string {
		return post("delete_series", url.Values{
			"match[]": {"m"}, "start": {seconds(ago(300).UnixMilli())}, "end": {seconds(ago(290).UnixMilli())},
		})
	}
	compactAfter := func(d time.Duration) {
		require.NoError(s.t, s.server.ingester.Flush(s.t.Context()))
		s.setTime(s.now.Add(d))
		s.compact()
	}
	var deletion string
	for name, c := range map[string]struct {
		query          string
		retention      time.Duration // of raw samples; aggregates are kept three times as long
		before, change func()
		uploaded       func() // runs once the earlier samples are only in the bucket
	}{
		"out-of-order sample": {query: `m`, change: func() { s.mustSend(ago(100), ago(99), 1, "__name__", "m", "a", "1") }},
		"range":               {query: `count_over_time(m[4h])`, change: func() { remove() }},
		"negative offset": {query: `m offset -5h`, change: func() {
			s.mustSend(ago(100), ago(99), 1, "__name__", "m", "a", "1")
		}},
		// simulationStart is 22:00, so ago(120) to ago(60) is one clock hour. It comes from b until a is complete.
		"late HA replica": { // The last sample of an hour decides which replica all of that hour comes from.
			query: `ha`,
			before: func() {
				s.mustSend(ago(120), ago(70), 1, "__name__", "ha", "prometheus_replica", "a")
				s.mustSend(ago(120), ago(0), 2, "__name__", "ha", "prometheus_replica", "b")
			},
			change: func() { s.mustSend(ago(70), ago(60), 1, "__name__", "ha", "prometheus_replica", "a") },
		},
		"passing time": { // Replica a is preferred until its next sample is overdue.
			query: `ha`,
			before: func() {
				s.setTime(ago(20))
				s.mustSend(ago(60), ago(20), 1, "__name__", "ha", "prometheus_replica", "a")
				s.mustSend(ago(60), ago(15), 2, "__name__", "ha", "prometheus_replica", "b")
			},
			change: func() { s.setTime(ago(15)) },
		},
		"deletion": {query: `m`, change: func() { remove() }},
		"canceled deletion": {
			query: `m`, before: func() { deletion = remove() },
			change: func() { post("cancel_deletion", url.Values{"id": {deletion}}) },
		},
		"import": {query: `count({__name__=~"m|x|y"})`, before: func() { compactAfter(2 * day) }, change: func() {
			s.importSeries(pastSeries{"x", ago(400), ago(300)})
		}},
		"expiry of raw samples": {
			query: `changes(m[7m])`, retention: 3 * day, before: func() {
				s.rules = slices.Insert(s.rules, 0, modelRule{selector(`other`), day, 9 * day}) // Expires earlier.
				s.restart()
				s.mustSend(ago(20), ago(19), 1, "__name__", "other")
				compactAfter(2 * day)
			},
			change: func() { s.setTime(s.now.Add(2 * day)) },
		},
		"expiry of aggregates": {
			query: `count_over_time(m[1h])`, retention: 3 * day, before: func() { compactAfter(5 * day) },
			change: func() { s.setTime(s.now.Add(5 * day)) },
		},
		"late sample for an expired day": { // It adds a warning.
			query: `count_over_time(m[1h])`, retention: 3 * day, before: func() { compactAfter(5 * day) },
			uploaded: func() { s.mustSend(ago(20), ago(19), 1, "__name__", "other") }, // Opens the TSDB again.
			change:   func() { s.mustSend(ago(10), ago(9), 1, "__name__", "m") },
		},
		"data loss": {query: `m`, change: func() {
			lost := series.LostRange{MinTime: ago(300).UnixMilli(), MaxTime: ago(300).UnixMilli()}
			require.NoError(s.t, s.server.standalone.ReportLoss(lost))
		}},
		"renamed label": { // The cached steps have only the old name.
			query:  `dcgm_m`,
			before: func() { s.mustSend(ago(100), ago(80), 1, "__name__", "dcgm_m", "Hostname", "a") },
			change: func() { s.mustSend(ago(10), ago(0), 1, "__name__", "dcgm_m", "hostname", "a") },
		},
	} {
		t.Run(name, func(t *testing.T) {
			s = newSimulation(t, 0)
			if c.retention > 0 {
				s.rules = []modelRule{{selector(`{}`), c.retention, 3 * c.retention}}
				s.restart()
			}
			s.mustSend(ago(600), ago(30), 1, "__name__", "m")
			if c.before != nil {
				c.before()
			}
			// Finish the ingester's background work, which would also invalidate steps.
			require.NoError(t, s.server.ingester.Flush(t.Context()))
			// Only the cases that have advanced the clock are past the ingester's local retention.
			if s.now.After(simulationStart) {
				s.waitUntilUploadsAreDeleted()
			}
			if c.uploaded != nil {
				c.uploaded()
			}

			p := panel{query: c.query, span: 20 * time.Hour, step: 5 * time.Minute, end: ago(0)}
			if c.retention > 0 { // Aggregates give exact results for whole hours.
				p.span = 200 * time.Hour
				p.step = time.Hour
			}
			before := s.refresh(p)
			// A new block list or a TSDB that is still closing may invalidate the first results.
			// Wait until about half of the panel's 201 or 241 steps come from the cache.
			for attempts := 0; s.cachedSteps(func() { s.refresh(p) }) <= 100; attempts++ {
				require.Less(t, attempts, 10, "the steps are not cached")
			}
			c.change()
			require.NotEqual(t, before, s.refresh(p))
		})
	}
}

func (s *simulation) waitUntilUploadsAreDeleted() {
	require.Eventually(s.t, func() bool {
		deletion := block.StoredTombstone{To: s.now.UnixMilli()}
		return s.server.ingester.CheckDeleted(s.t.Context(), modelTenant, deletion) == nil
	}, time.Minute, 10*time.Millisecond)
}

func TestDashboardRefreshEvaluatesOnlyNewSteps(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	write := func(from, to time.Time) {
		for _, replica := range []string{"a", "b"} {
			s.mustSend(from, to, 1, "__name__", "dcgm_m", "Hostname", "n", "prometheus_replica", replica)
		}
	}
	for from := s.now.Add(-day); from.Before(s.now); from = from.Add(time.Hour) {
		write(from, from.Add(time.Hour))
	}
	require.NoError(t, s.server.ingester.Flush(t.Context())) // Uploads would otherwise invalidate steps at any time.
	p := panel{query: `rate(dcgm_m[5m])`, span: day, step: time.Minute}
	require.Contains(t, s.refresh(p), "might not be a counter")
	for range 3 {
		write(s.now, s.now.Add(2*time.Minute))
		s.setTime(s.now.Add(2 * time.Minute))
		// The last hour or so is not cached, because its choice of HA replica may still change; see query.reads in
		// querier/cache. A tenth of the day's steps leaves room for that.
		require.Greater(t, s.cachedSteps(func() { s.load(p) }), 1440*9/10)
	}
	s.refresh(p)

	// A late sample of any metric invalidates the steps around its hour, but most of the day's 1440 stay cached.
	s.mustSend(s.now.Add(-100*time.Minute), s.now.Add(-99*time.Minute), 1, "__name__", "lagging")
	require.Greater(t, s.cachedSteps(func() { s.refresh(p) }), 1440*8/10)

	// None of these variants of the panel may use its cached steps.
	for _, change := range []func(*panel){
		func(p *panel) { p.header = http.Header{"Cache-Control": {"max-age=0, No-Store"}} },
		func(p *panel) { p.header = http.Header{"X-Scope-Orgid": {"other"}} },
		func(p *panel) { p.header = http.Header{"X-Prometheus-Use-Start-Timestamps": {"true"}} },
		func(p *panel) { p.end = s.now.Add(-17 * time.Second) },
		func(p *panel) { p.step *= 2 },
		func(p *panel) { p.params = "dedup=false" },
		func(p *panel) { p.params = "aliases=false" },
		func(p *panel) { p.params = "max_source_resolution=0s" },
		func(p *panel) { p.params = "max_source_resolution=5m" },
		func(p *panel) { p.params = "lookback_delta=1m" },
		func(p *panel) { p.params = "stats=all" },
	} {
		other := p
		change(&other)
		require.Zero(t, s.cachedSteps(func() { s.load(other) }), "%+v", other)
	}
}

// TestCacheKeepsAnnotationsBetweenSteps has an alias whose only sample lies between a cached step and a new one.
// The simulation's server has y as an alias of x.
func TestCacheKeepsAnnotationsBetweenSteps(t *testing.T) {
	s := newSimulation(t, 0)
	p := panel{query: `x`, span: day, step: time.Hour, end: s.now.Add(-3 * time.Hour)}
	s.mustSend(p.end.Add(30*time.Minute), p.end.Add(31*time.Minute), 1, "__name__", "y")
	require.Empty(t, s.refresh(p))
	p.end = p.end.Add(p.step)
	require.NotZero(t, s.cachedSteps(func() { require.Contains(t, s.refresh(p), "its alias y") }))
}

// The cache defaults to 1/32 of --memory.limit, and may be at most a quarter of it.
func TestCacheSizeFlag(t *testing.T) {
	for arg, want := range map[string]int64{
		"--log.level=info":          32 << 20,
		"--query.cache-size=0":      0,
		"--query.cache-size=100MiB": 100 << 20,
	} {
		f, err := parseServe(t, "", "--memory.limit=1GiB", arg)
		require.NoError(t, err)
		require.Equal(t, want, f.querierConfig().CacheBytes)
	}
	_, err := parseServe(t, "query: {cache-size: 1GiB}", "--memory.limit=1GiB")
	require.ErrorContains(t, err, "--query.cache-size: must be between 0 and 256MiB")
}

func TestCacheStatus(t *testing.T) {
	s, _ := startServer(t, "--storage.path="+t.TempDir())
	s.waitReady(t, 200, "ready")
	s.writeSample(t)
	// Each request finds what the previous ones have cached.
	for _, c := range []struct{ params, want string }{
		{"end=540", `Varve; fwd=miss; detail="0 of 10 steps cached"`},
		{"end=540", `Varve; hit; detail="10 of 10 steps cached"`},
		{"end=600", `Varve; fwd=partial; detail="10 of 11 steps cached"`},
		{"end=600&stats=all", `Varve; fwd=bypass`},
	} {
		w := httptest.NewRecorder()
		s.http.Handler.ServeHTTP(w, httptest.NewRequestWithContext(
			t.Context(), http.MethodGet, "/api/v1/query_range?query=x&start=0&step=60&"+c.params, nil))
		require.Equal(t, c.want, w.Header().Get("Cache-Status"), c.params)
	}
}
