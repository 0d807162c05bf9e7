package e2e

import (
	"fmt"
	"log/slog"
	"maps"
	"math"
	"net/http"
	"net/url"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// migration is a Varve that imports the fixture of thanos_fixture_test.go.
type migration struct {
	t           *testing.T
	dir, source string
	answers     map[string]points // Those of Thanos.
	*server
}

const replicaFlag = "--deduplication.replica-label=replica"

func newMigration(t *testing.T) *migration {
	t.Parallel()
	m := &migration{t: t, dir: t.TempDir()}
	m.source, m.answers = openThanosFixture(t)
	return m
}

func (m *migration) run(args ...string) string {
	m.t.Helper()
	out, err := exec.Command(filepath.Join(binDir, "varve"), append(args, "--storage.path="+m.dir)...).CombinedOutput()
	require.NoError(m.t, err, "%s", out)
	return string(out)
}

// fail runs a command that must fail, and returns its output.
func (m *migration) fail(args ...string) string {
	m.t.Helper()
	out, err := exec.Command(filepath.Join(binDir, "varve"), append(args, "--storage.path="+m.dir)...).CombinedOutput()
	require.Error(m.t, err, "%s", out)
	return string(out)
}

func (m *migration) importThanos(args ...string) string {
	m.t.Helper()
	return m.run(append([]string{"import", m.source, replicaFlag}, args...)...)
}

func (m *migration) start(args ...string) {
	if m.server != nil {
		m.interrupt()
	}
	m.server = startVarve(m.t, m.dir, slices.Concat(hastyFlags, []string{replicaFlag}, args)...)
}

// counts returns the number of samples that the series of a selector have on a day, by cluster.
func (m *migration) counts(selector string, day int) map[string]float64 {
	at := formatTime(thanosDay(day + 1))
	query := fmt.Sprintf("sum by (cluster) (count_over_time(%s[1d]))", selector)
	result, _ := m.rangePoints(url.Values{"query": {query}, "start": {at}, "end": {at}, "step": {"3600"}})
	counts := map[string]float64{}
	for cluster, values := range result {
		counts[cluster] = values[thanosDay(day+1).Unix()]
	}
	return counts
}

// waitWhole waits until exactly the given clusters have all samples of one series on each of the days.
func (m *migration) waitWhole(selector string, days []int, clusters ...string) {
	m.t.Helper()
	want := map[string]float64{}
	for _, name := range clusters {
		want[name] = float64(24 * time.Hour / thanosScrape)
	}
	for _, day := range days {
		waitFor(m.t, fmt.Sprint(selector, " is ", want, " on day ", day), func() bool {
			return maps.Equal(want, m.counts(selector, day))
		})
	}
}

// estimatedDays has a day with only 1h blocks, and one with 5m blocks of eu and raw blocks of us. One replica of eu has
// a gap on each.
var estimatedDays = []int{5, 15}

// rawTruth returns a function that evaluates a query on all samples of the fixture.
func rawTruth(t *testing.T) func(thanosQuery) points {
	var all []storage.Series
	for _, cluster := range []string{"eu", "us"} {
		for _, s := range thanosSeries(cluster) {
			s.Metric = labels.NewBuilder(s.Metric).Set("cluster", cluster).Labels()
			all = append(all, promql.NewStorageSeries(s))
		}
	}
	dir, err := tsdb.CreateBlock(all, t.TempDir(), 1<<40, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	b, err := tsdb.OpenBlock(nil, dir, nil, nil)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, b.Close()) })
	queryable := storage.QueryableFunc(func(mint, maxt int64) (storage.Querier, error) {
		return tsdb.NewBlockQuerier(b, mint, maxt)
	})
	engine := promql.NewEngine(promql.EngineOpts{MaxSamples: 1e8, Timeout: time.Minute})
	return func(q thanosQuery) points {
		query, err := engine.NewRangeQuery(t.Context(), queryable, nil, q.Expr, q.Start, q.End, q.Step)
		require.NoError(t, err)
		defer query.Close()
		matrix, err := query.Exec(t.Context()).Matrix()
		require.NoError(t, err)
		result := points{}
		for _, s := range matrix {
			values := map[int64]float64{}
			for _, p := range s.Floats {
				values[p.T/1000] = p.F
			}
			result[s.Metric.Get("cluster")] = values
		}
		return result
	}
}

// TestThanosAnswers compares Varve's answers with those of Thanos, and with the truth of the raw samples.
func TestThanosAnswers(t *testing.T) {
	m := newMigration(t)
	m.importThanos()
	m.start()
	m.waitWhole("util", []int{12, 13, 14, 15, 16, 17, 18, 19, 20, 21}, "eu", "us")
	truthOf := rawTruth(t)
	for _, q := range thanosQueries() {
		got, resp := m.rangePoints(q.params())
		assert.Empty(t, resp.Warnings, q)
		assert.Contains(t, strings.Join(resp.Infos, "\n"), "was imported as aggregates", q)

		var varveError, thanosError, magnitude float64 // Sums over all points.
		for cluster, values := range truthOf(q) {
			for at, truth := range values {
				v, ok := got[cluster][at]
				require.True(t, ok, "%s: no value for %s at %d", q, cluster, at)
				thanos, thanosAnswers := m.answers[q.String()][cluster][at]
				isNear := func(o float64) bool { return math.Abs(v-o) <= 0.01*math.Abs(o)+1e-9 }
				isGood := isNear(truth) || isNear(thanos) || math.Abs(v-truth) <= math.Abs(thanos-truth)
				if thanosAnswers && q.Overhang == 0 {
					assert.True(t, isGood, "%s: %s at %d is %g; Thanos has %g, and the truth is %g",
						q, cluster, at, v, thanos, truth)
				}
				varveError += math.Abs(v - truth)
				thanosError += math.Abs(thanos - truth)
				magnitude += math.Abs(truth)
			}
		}
		t.Logf("%s: mean error %.2f%%, Thanos %.2f%%", q, 100*varveError/magnitude, 100*thanosError/magnitude)
		assert.LessOrEqual(t, varveError, thanosError+0.01*magnitude, q)

		// Thanos is no standard where it has no answer, or counts windows instead of samples.
		isExtreme := strings.HasPrefix(q.Expr, "min") || strings.HasPrefix(q.Expr, "max")
		switch {
		case q.Expr == "util": // The value of a gauge is a mean.
		case q.Overhang == 0:
			assert.LessOrEqual(t, varveError, 0.001*magnitude, q)
		case !isExtreme: // Only the samples of the overhang are unknown.
			assert.LessOrEqual(t, varveError, (0.02+2*q.Overhang.Seconds()/q.Step.Seconds())*magnitude, q)
		}
	}

	for _, c := range []struct {
		name, query string
		day         int
		want        []string // The clusters in the result.
		wantWarning bool
	}{
		{name: "only 1h blocks", query: "changes(util[1d])", day: 5, wantWarning: true},
		{name: "no distributions", query: "quantile_over_time(0.5, util[1d])", day: 5, wantWarning: true},
		{name: "no sample times", query: "timestamp(util)", day: 5, wantWarning: true},
		{name: "no last two samples", query: "irate(errors_total[1h])", day: 5, wantWarning: true},
		{name: "beside raw samples", query: "resets(errors_total[1d])", day: 15, want: []string{"us"}, wantWarning: true},
		{name: "only the raw samples", query: `changes(util{cluster="us"}[1d])`, day: 15, want: []string{"us"}},
	} {
		resp := m.query(c.query, thanosDay(c.day+1).Add(-time.Hour))
		var clusters []string
		for _, s := range resp.result(t) {
			clusters = append(clusters, s.Metric["cluster"])
		}
		assert.Equal(t, c.want, clusters, c.name)
		assert.Equal(t, c.wantWarning, strings.Contains(strings.Join(resp.Warnings, ""), "needs raw samples"), c.name)
	}

	// A step of 5m finds both clusters on a day with only 1h blocks, although the compactor has written its 5m block.
	fine := thanosQuery{Expr: "util", Start: thanosDay(5), End: thanosDay(6), Step: 5 * time.Minute}
	got, _ := m.rangePoints(fine.params())
	assert.Len(t, got["eu"], 289)
	assert.Len(t, got["us"], 289)
	assert.JSONEq(t, `["eu", "us"]`, string(m.get("/api/v1/label/cluster/values", url.Values{
		"start": {formatTime(thanosDay(1))}, "end": {formatTime(thanosDay(2))},
	}).Data))
}

// writeRaw writes a block of Prometheus with the first n samples of a series on each of the days.
func writeRaw(t *testing.T, days []int, n int, pairs ...string) (source string) {
	return filepath.Dir(blocktest.Write(t, func(app storage.AppenderV2) {
		for _, day := range days {
			for i := range n {
				at := thanosDay(day).Add(time.Second + time.Duration(i)*thanosScrape).UnixMilli()
				_, err := app.Append(0, labels.FromStrings(pairs...), 0, at, 1, nil, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		}
	}))
}

func TestThanosInSteps(t *testing.T) {
	m := newMigration(t)
	require.Contains(t, m.fail("import", m.source), "look like an HA pair")
	date := func(day int) string { return thanosDay(day).Format(time.DateOnly) }
	out := m.importThanos("--start="+date(5), "--end="+date(16), `--match=util{cluster="eu"}`)
	require.Contains(t, out, "imported 11 days")
	m.start()
	m.waitWhole("util", estimatedDays, "eu")
	m.waitWhole("util", []int{4, 16})
	m.waitWhole("errors_total", estimatedDays)

	require.Contains(t, m.importThanos(), "imported 30 days")
	m.waitWhole("util", []int{4, 5, 15, 16}, "eu", "us")
	m.waitWhole("errors_total", estimatedDays, "eu", "us")
	m.waitCompactorPass()
	require.Contains(t, m.importThanos(), "already imported: 30 days")

	// The days are downsampled again. A few samples must not take the place of a series' aggregates.
	m.run("import", writeRaw(t, estimatedDays, 3, "__name__", "util", "cluster", "eu"))
	m.run("import", writeRaw(t, estimatedDays, 2880, "__name__", "util", "cluster", "asia"))
	m.waitWhole("util", estimatedDays, "asia", "eu", "us")
	m.waitWhole("errors_total", estimatedDays, "eu", "us")
	m.run("bucket", "verify")
}

// TestThanosAfterLiveSamples imports days of which Varve has received one metric itself: in full, or for an hour.
func TestThanosAfterLiveSamples(t *testing.T) {
	m := newMigration(t)
	m.run("import", writeRaw(t, []int{5}, 2880, "__name__", "util", "cluster", "us", "replica", "a"))
	m.run("import", writeRaw(t, []int{5}, 2870, "__name__", "util", "cluster", "eu", "replica", "b"))
	m.run("import", writeRaw(t, []int{6}, 120, "__name__", "util", "cluster", "eu", "replica", "b"))
	m.start()
	m.waitCompactorPass()
	require.Contains(t, m.importThanos(), "skipped: 2 series-days")
	m.waitWhole("errors_total", []int{5, 6}, "eu", "us")
	m.waitWhole("util", []int{6}, "eu", "us")

	resp := m.query("stddev_over_time(util[10m])", thanosDay(5).Add(time.Hour))
	require.Len(t, resp.result(t), 2)
	require.Empty(t, slices.Concat(resp.Warnings, resp.Infos))
}

// TestThanosCompletesADay has a day whose first hours Thanos has downsampled, and whose last hours Varve has received.
func TestThanosCompletesADay(t *testing.T) {
	m := newMigration(t)
	const day = 5
	// The series of job 3 has lasted from day 3 until 04:28 on day 5.
	steps := []string{"__name__", "steps_total", "job", "3", "cluster", "us"}
	m.run("import", filepath.Dir(blocktest.Write(t, func(app storage.AppenderV2) {
		for at := thanosDay(day).Add(6*time.Hour + time.Second); at.Before(thanosDay(day + 1)); at = at.Add(thanosScrape) {
			_, err := app.Append(0, labels.FromStrings(steps...), 0, at.UnixMilli(), 1, nil, nil, storage.AppendV2Options{})
			require.NoError(t, err)
		}
	})))
	m.importThanos("--end=" + thanosDay(day+1).Format(time.DateOnly))
	m.start()
	const inThanos, inVarve = 4*3734 - day*2880, 18 * 120
	waitFor(t, "the day has both parts", func() bool {
		return m.counts(`steps_total{job="3"}`, day)["us"] == inThanos+inVarve
	})
}

func TestThanosDaysAreLikeOthers(t *testing.T) {
	m := newMigration(t)
	m.importThanos()
	m.start()
	m.waitWhole("util", estimatedDays, "eu", "us")
	backup := t.TempDir()
	m.run("bucket", "backup", backup)

	// A deletion can be undone.
	m.requirePost(http.StatusNoContent, `/api/v1/admin/tsdb/delete_series?match[]=util{cluster="eu"}`, "")
	m.waitWhole("util", estimatedDays, "us")
	require.Contains(t, m.fail("import", m.source, replicaFlag, "--match=util"), "can still be undone")
	m.run("bucket", "undo", m.waitOperation(catalog.KindDeletion, "undoable"))
	m.waitWhole("util", estimatedDays, "eu", "us")

	// A completed deletion removes the aggregates, and another import brings them back.
	m.requirePost(http.StatusNoContent, `/api/v1/admin/tsdb/delete_series?match[]=errors_total{cluster="eu"}`, "")
	m.run("bucket", "erase", "--confirm", "--tenant=anonymous", m.waitOperation(catalog.KindDeletion, "undoable"))
	m.start("--clock-skew=1h", "--undo.window=1s")
	m.waitOperation(catalog.KindDeletion, "completed")
	m.waitWhole("errors_total", estimatedDays, "us")
	m.importThanos()
	m.waitWhole("errors_total", estimatedDays, "eu", "us")

	// Retention removes the raw samples beside the estimates, and whole series.
	m.start("--clock-skew=96h", "--undo.window=1s",
		"--retention=errors_total raw 1d", "--retention={} raw 1d, downsampled 100y")
	bkt, err := bucket.OpenDir(filepath.Join(m.dir, "bucket"))
	require.NoError(t, err)
	waitFor(t, "the raw samples are deleted", func() bool {
		raw, err := catalogtest.Raw(t.Context(), bkt, "anonymous")
		return err == nil && !slices.ContainsFunc(raw, func(m *block.Manifest) bool { return m.Samples > 0 })
	})
	m.waitWhole("errors_total", estimatedDays)
	m.waitWhole("util", estimatedDays, "eu", "us")
	resp := m.query(`changes(util{cluster="us"}[1d])`, thanosDay(16))
	require.Len(t, resp.result(t), 1)
	require.Empty(t, resp.Warnings)
	m.run("bucket", "verify")

	m.interrupt()
	m.server, m.dir = nil, t.TempDir()
	m.run("bucket", "restore", backup)
	m.start()
	m.waitWhole("errors_total", estimatedDays, "eu", "us")
	require.NotEmpty(t, m.query("changes(util[1d])", thanosDay(6)).Warnings)
}
