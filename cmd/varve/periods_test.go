package main

import (
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// scraper is one replica of an HA pair. It reads the counter c, which grows by one each second, from each GPU.
type scraper struct {
	replica    string
	offset     time.Duration // Of its scrapes from the full minute.
	readingAge time.Duration
}

var (
	// b scrapes a second after a, but its reading is two seconds older. A careless switch from a to b, as at midnight,
	// thus makes the counter fall, which looks like a reset.
	scraperA = scraper{replica: "a", offset: 59500 * time.Millisecond}
	scraperB = scraper{replica: "b", offset: 500 * time.Millisecond, readingAge: 3 * time.Second}
)

// sendScrapes sends the samples in [from, to) by remote write.
func (s *simulation) sendScrapes(by scraper, gpus int, from, to time.Time) {
	var req prompb.WriteRequest
	for gpu := range gpus {
		ls := labels.FromStrings("__name__", "c", "node", fmt.Sprint("n", gpu), "prometheus_replica", by.replica)
		ts := prompb.TimeSeries{Labels: prompb.FromLabels(ls, nil)}
		for at := from.Add(by.offset); at.Before(to); at = at.Add(time.Minute) {
			value := 1e6 + at.Add(-by.readingAge).Sub(simulationStart).Seconds()
			ts.Samples = append(ts.Samples, prompb.Sample{Timestamp: at.UnixMilli(), Value: value})
		}
		req.Timeseries = append(req.Timeseries, ts)
	}
	body, err := req.Marshal()
	require.NoError(s.t, err)
	resp := s.postWrite(body)
	require.Equal(s.t, http.StatusNoContent, resp.Code, resp.Body)
}

func (s *simulation) flush() { require.NoError(s.t, s.server.ingester.Flush(s.t.Context())) }

func (s *simulation) loadListing() catalog.Listing {
	l, err := catalogtest.Load(s.t.Context(), s.bucket, modelTenant)
	require.NoError(s.t, err)
	return l
}

// The first day is compacted before the second arrives. The switch between HA replicas at midnight must still not look
// like a counter reset.
func TestStoredDaysDoNotDependOnArrivalOrder(t *testing.T) {
	t.Parallel()
	midnight := simulationStart.Truncate(day).Add(-3 * day)
	for _, c := range []struct {
		name     string
		firstDay []scraper
		aResumes bool
		// With a bystander, the second day brings no replica that the first lacks.
		bystander bool
	}{
		{name: "a misses some scrapes", firstDay: []scraper{scraperA, scraperB}, aResumes: true},
		{name: "b starts at midnight", firstDay: []scraper{scraperA}, aResumes: true},
		{name: "b takes over at midnight", firstDay: []scraper{scraperA}},
		{name: "b has sent other series before", firstDay: []scraper{scraperA}, bystander: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			s := newSimulation(t, 0, "--compactor.ha-replica-retention=30d")
			requireNoReset := func() {
				t.Helper()
				// Two hours at one per second. Rounding absorbs the seconds by which the replicas' readings differ, but
				// not a false reset, which would add the counter's whole value.
				s.requireValues("7200", "round(increase(c[2h]), 10)", midnight.Add(time.Hour))
				s.requireValues("0", "resets(c[2h])", midnight.Add(time.Hour))
				// The matcher selects every replica, but keeps the query from reading deduplicated blocks.
				s.requireValues(s.values(`c{prometheus_replica!="none"}`, midnight), "c", midnight)
			}
			if c.bystander {
				s.sendSeries(pastSeries{`other{prometheus_replica="b"}`, midnight.Add(-time.Hour), midnight})
			}
			for _, by := range c.firstDay {
				s.sendScrapes(by, 1, midnight.Add(-2*time.Hour), midnight)
			}
			s.flush()
			s.compactFor(time.Hour)
			// The first day is downsampled to 5m and 1h before the second arrives.
			require.Len(t, s.loadListing().Downsampled, 2)

			s.sendScrapes(scraperB, 1, midnight, midnight.Add(2*time.Hour))
			if c.aResumes {
				s.sendScrapes(scraperA, 1, midnight.Add(15*time.Minute), midnight.Add(2*time.Hour))
			}
			requireNoReset() // The second day is in the ingester.
			s.flush()
			requireNoReset()
			s.compactFor(time.Hour)
			requireNoReset()

			firstDay := func() []catalog.Ref {
				isLater := func(ref catalog.Ref) bool { return ref.From >= midnight.UnixMilli() }
				return slices.DeleteFunc(s.loadListing().Version.Blocks, isLater)
			}
			before := firstDay()
			s.sendScrapes(scraperB, 1, midnight.Add(12*time.Hour), midnight.Add(13*time.Hour))
			s.flush()
			s.compactFor(2 * day)
			require.Equal(t, before, firstDay(), "late samples at noon must not rebuild the day before")

			s.compactFor(30*day, 8*day) // Both days lose their HA replicas.
			require.Len(t, s.loadListing().Raw, 2)
			requireNoReset()
		})
	}
}

func TestDayArrivesAfterNextHasLostItsReplicas(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0, "--undo.window=1h", "--ingester.out-of-order-time-window=3d")
	midnight := simulationStart.Truncate(day).Add(-2 * day)
	s.sendScrapes(scraperB, 1, midnight, midnight.Add(2*time.Hour))
	s.sendScrapes(scraperA, 1, midnight.Add(15*time.Minute), midnight.Add(2*time.Hour))
	s.flush()
	s.compactFor(3*day, 2*time.Hour)
	// Only the deduplicated block of the later day is left.
	require.Len(t, s.loadListing().Raw, 1)

	s.stop()
	s.serveFlags = []string{"--compactor.ha-replica-retention=30d"}
	s.start()
	s.sendScrapes(scraperA, 1, midnight.Add(-2*time.Hour), midnight)
	s.sendScrapes(scraperB, 1, midnight.Add(-2*time.Hour), midnight)
	s.flush()
	s.compactFor(time.Hour)
	s.requireValues("7200", "round(increase(c[2h]), 10)", midnight.Add(time.Hour))
}

// today is a server at 22:00 to which an HA pair has sent 02:00 to 08:00, and whose compactor is idle.
type today struct {
	*simulation
	start time.Time
}

const todaysGPUs = 250 // Just enough for projections; see minProjectedSeries in package build.

func newToday(t *testing.T) today {
	t.Parallel()
	s := today{newSimulation(t, 0, "--compactor.wait-period=0s"), simulationStart.Truncate(day).Add(2 * time.Hour)}
	for i := range time.Duration(3) {
		from := s.start.Add(i * 2 * time.Hour)
		s.sendScrapes(scraperB, todaysGPUs, from, from.Add(2*time.Hour))
		s.sendScrapes(scraperA, todaysGPUs, from.Add(i*time.Minute), from.Add(2*time.Hour)) // A gap makes it switch to b.
	}
	s.flush()
	s.compact()
	// Each of the three ranges of two hours has a deduplicated raw block and a projection, which holds the values of
	// the series at fixed instants. These disposable blocks, the "copies" of the tests below, only speed up queries
	// until the day is compacted.
	require.Len(t, s.loadListing().Disposable, 6)
	return s
}

// panel sends a range query from 02:30 to 07:30 and returns the response. params holds pairs of names and values.
func (s today) panel(path, query string, params ...string) string {
	s.t.Helper()
	form := url.Values{"query": {query}, "step": {"30m"}}
	form.Set("start", seconds(s.start.Add(30*time.Minute).UnixMilli()))
	form.Set("end", seconds(s.start.Add(330*time.Minute).UnixMilli()))
	for p := range slices.Chunk(params, 2) {
		form.Set(p[0], p[1])
	}
	resp := s.post(path, form, nil)
	require.Equal(s.t, http.StatusOK, resp.Code, resp.Body)
	return resp.Body.String()
}

// check compares the plans that may read copies with one that merges the received blocks, and returns their result.
func (s today) check() string {
	s.t.Helper()
	const path = "/api/v1/query_range"
	// The matcher selects every series, but rules out the copies, which lack the replica label.
	want := s.panel(path, `sum(c{prometheus_replica!="none"})`)
	require.JSONEq(s.t, want, s.panel(path, "sum(c)"))
	require.JSONEq(s.t, want, s.panel(path, "sum(c)", "max_source_resolution", "0s"))
	return want
}

// requireProjected checks which steps read projections, by their times of day.
func (s today) requireProjected(from, to string) {
	s.t.Helper()
	want := fmt.Sprintf("read %sT%s:00Z to %[1]sT%[3]s:00Z: projections", s.start.Format(time.DateOnly), from, to)
	require.Contains(s.t, s.panel("/api/v1/explain", "sum(c)", "analyze", "true"), want)
}

func (s today) disposableFiles() []string {
	files, err := filepath.Glob(filepath.Join(s.dir, "bucket", block.TenantPrefix(modelTenant), "*/disposable_*/*/*.*"))
	require.NoError(s.t, err)
	return files
}

func TestCopiesFollowLateSamples(t *testing.T) {
	s := newToday(t)
	before := s.check()
	s.requireProjected("02:30", "07:30")

	// These samples fall into the range from 06:00, whose copy is then unusable until the compactor rebuilds it. The
	// step at 06:00 needs the projections on both sides (assignSteps in package querier), so the last is 05:30.
	s.sendSeries(pastSeries{`c{node="late"}`, s.start.Add(305 * time.Minute), s.start.Add(335 * time.Minute)})
	require.NotEqual(t, before, s.check())
	s.requireProjected("02:30", "05:30")
	s.flush()
	s.check()
	s.requireProjected("02:30", "05:30")
	s.compact()
	after := s.check()
	s.requireProjected("02:30", "07:30")

	// The daily block retires the copies, and has both replicas.
	s.compactFor(2*day, 3*time.Hour)
	require.Empty(t, s.loadListing().Disposable)
	require.Empty(t, s.disposableFiles())
	require.Equal(t, after, s.check())
	require.Equal(t, fmt.Sprint(2*todaysGPUs), s.values("count(c)", s.start.Add(time.Hour), "dedup", "false"))
}

func TestFewSeriesAreReadFromIngester(t *testing.T) {
	s := newToday(t)
	const fromCopies = "raw samples from compacted blocks"
	require.Contains(t, s.panel("/api/v1/explain", "c"), fromCopies)
	require.NotContains(t, s.panel("/api/v1/explain", `c{node="n1"}`), fromCopies)
}

func TestCopiesBesideDailyBlock(t *testing.T) {
	s := newToday(t)
	before := s.check()
	// Like the results of a backfill, five hours of samples make a block that spans the day.
	buildtest.Upload(t, s.server.bucket, modelTenant, blocktest.Write(t, func(app storage.AppenderV2) {
		pastSeries{"backfilled", s.start, s.start.Add(5 * time.Hour)}.each(func(ls labels.Labels, at int64, v float64) {
			_, err := app.Append(0, ls, 0, at, v, nil, nil, storage.AppendV2Options{})
			require.NoError(t, err)
		})
	}))
	s.compact()
	require.Equal(t, before, s.check())
	s.requireProjected("02:30", "07:30")
	s.requireValues("300", "count_over_time(backfilled[1d])", s.now)
}

func TestErasureCoversCopies(t *testing.T) {
	s := newToday(t)
	before := s.check()
	id := s.deleteMatching(`c{node="n1"}`)
	s.compact()
	deleted := s.check()
	require.NotEqual(t, before, deleted)
	s.mustAdmin("undo", url.Values{"id": {id}})
	require.Equal(t, before, s.check())
	s.requireProjected("02:30", "07:30")

	s.eraseMatching(`c{node="n1"}`)
	require.NotEmpty(t, s.disposableFiles())
	s.awaitErasure()
	require.Empty(t, s.disposableFiles())
	require.Equal(t, deleted, s.check())
}

func TestLostCopiesAreRebuilt(t *testing.T) {
	s := newToday(t)
	before := s.panel("/api/v1/query_range", `sum(c{prometheus_replica!="none"})`) // This caches none of the copies.
	for _, name := range s.disposableFiles() {
		require.NoError(t, os.Remove(name))
	}
	s.setTime(s.now.Add(time.Hour)) // The ingester deletes its blocks, so that partial responses read the copies too.
	require.Eventually(t, func() bool {
		blocks, _ := filepath.Glob(filepath.Join(s.dir, "ingester", modelTenant, "*/meta.json"))
		return len(blocks) == 0
	}, time.Minute, 20*time.Millisecond)
	require.JSONEq(t, before, s.panel("/api/v1/query_range", "sum(c)", "partial_response", "true"))
	require.Equal(t, before, s.check())
	_, err := s.catalogCommand("verify")
	require.NoError(t, err)
	s.compactFor(time.Minute) // The first pass notices the loss.
	s.requireProjected("02:30", "07:30")
}

func TestCopiesAreNoData(t *testing.T) {
	s := newToday(t)
	s.stop()
	backup := filepath.Join(t.TempDir(), "backup")
	_, err := s.catalogCommand("backup", backup)
	require.NoError(t, err)
	for _, name := range listTree(t, backup) {
		require.NotContains(t, name, "disposable")
	}

	// With a received block and the catalog lost, a rebuild must report the loss, and not adopt the block's copy.
	prefix := filepath.Join(s.dir, "bucket", block.TenantPrefix(modelTenant))
	removeMatching(t, prefix, "resolution=raw/uncompacted_samples")
	removeMatching(t, prefix, "catalog")
	out, _ := s.catalogCommand("rebuild", "--tenant="+modelTenant)
	require.Contains(t, out, "lost")
	require.NotContains(t, out, "adopt")
}
