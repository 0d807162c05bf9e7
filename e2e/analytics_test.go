package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
)

// queryDuckDB loads docs/guides/analytics.sql for a filesystem bucket, runs query and returns the result rows.
func queryDuckDB(t *testing.T, bucket, query string) (rows []map[string]any) {
	t.Helper()
	resultFile := filepath.Join(t.TempDir(), "answer.json")
	query = strings.TrimSuffix(strings.TrimSpace(query), ";")
	out, err := runAnalytics(t, bucket, fmt.Sprintf("COPY (%s) TO '%s' (ARRAY true)", query, resultFile))
	require.NoError(t, err, "%s: %s", query, out)
	data, err := os.ReadFile(resultFile)
	require.NoError(t, err)
	require.NoError(t, json.Unmarshal(data, &rows), "%s", data)
	return rows
}

func runAnalytics(t *testing.T, bucket, statement string) ([]byte, error) {
	prelude, err := os.ReadFile("../docs/guides/analytics.sql")
	require.NoError(t, err)
	if strings.Contains(statement, "FROM chosen") { // Such tests have no Parquet files, which a view opens at once.
		prelude, _, _ = bytes.Cut(prelude, []byte("-- The files and days to read"))
	}
	if strings.Contains(statement, "FROM contents") {
		prelude, _, _ = bytes.Cut(prelude, []byte("-- Functions that read files"))
	}
	duckdb := exec.Command(toolPath(t, "duckdb"))
	duckdb.Stdin = strings.NewReader(fmt.Sprintf("SET VARIABLE bucket = '%s'; %s %s", bucket, prelude, statement))
	return duckdb.CombinedOutput()
}

// TestAnalytics checks that the SQL and PromQL versions of each example in docs/guides/analytics.md agree. The bucket
// holds three days of deduplicated fleet data.
func TestAnalytics(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	toolPath(t, "duckdb")
	const days = 3
	start := time.Date(2025, 6, 29, 0, 0, 0, 0, time.UTC)
	block := writeFleetBlock(t, start, start.AddDate(0, 0, days))
	dir := t.TempDir()
	runImport(t, "--tenant=anonymous", "--storage.path="+dir, filepath.Dir(block))
	varve := startVarve(t, dir,
		"--compactor.min-shards=2",
		"--compactor.interval=500ms", "--compactor.wait-period=1s", "--bucket-store.sync-interval=500ms")
	bucket := filepath.Join(dir, "bucket")
	waitFor(t, "all days are downsampled and June is compacted into a monthly block", func() bool {
		l, err := catalogtest.Load(t.Context(), openAnalyticsBucket(t, bucket), "anonymous")
		require.NoError(t, err)
		// Each day has a 5m and a 1h block. The first two are those of June 29, in either order.
		return len(l.Downsampled) == 2*days && (l.Downsampled[0].IsPartOfMonth() || l.Downsampled[1].IsPartOfMonth())
	})
	varve.interrupt() // Restart, so that the queries below are sure to see the new blocks.
	varve = startVarve(t, dir)
	page, examples := analyticsExamples(t, false)
	require.Len(t, examples, 5)
	requireExamplesAgree(t, varve, bucket, examples)
	varve.interrupt()
	require.Empty(t, queryDuckDB(t, bucket, "FROM gpu_hours"))
	requireSameFromListedFiles(t, dir, page)
	t.Run("Python", func(t *testing.T) { requireSameFromPython(t, dir, page) })
	requireSameFromRawSamples(t, bucket)
}

// analyticsExamples returns the guide, and either its examples that read the ledger or the others.
func analyticsExamples(t *testing.T, ofLedger bool) (page string, examples []string) {
	content, err := os.ReadFile("../docs/guides/analytics.md")
	require.NoError(t, err)
	page = string(content)
	for _, example := range strings.Split(page, "\n### ")[1:] {
		readsLedger := strings.Contains(example, "FROM gpu_hours")
		if readsLedger == ofLedger {
			examples = append(examples, example)
		}
	}
	return page, examples
}

func requireExamplesAgree(t *testing.T, varve *server, bucket string, examples []string) {
	for _, example := range examples {
		title, _, _ := strings.Cut(example, "\n")
		promQL := codeBlocks(example, "promql")
		require.Len(t, promQL, 1, title)
		byDay := strings.Contains(promQL[0], "[1d]")
		want := varve.queryYear(promQL[0], byDay)
		require.NotEmpty(t, want, title)
		for _, sql := range codeBlocks(example, "sql") {
			const tolerance = 1e-9 // Floating-point sums depend on the order of addition.
			for _, resolution := range []string{"'1h'", "'5m'"} {
				got := rowsToValues(queryDuckDB(t, bucket, strings.ReplaceAll(sql, "'1h'", resolution)))
				for key, v := range want {
					require.InDelta(t, v, got[key], tolerance*v, "%s: %s", sql, key)
					delete(got, key)
				}
				require.Empty(t, got, sql)
			}
		}
	}
}

// requireSameFromListedFiles checks that a direct read, as the guide describes it, finds each sample once.
func requireSameFromListedFiles(t *testing.T, dir, page string) {
	files := runTool(t, nil, filepath.Join(binDir, "varve"),
		"bucket", "files", "--tenant=anonymous", "--storage.path="+dir)
	list := filepath.Join(dir, "samples.txt")
	bucket := filepath.Join(dir, "bucket")
	require.NoError(t, os.WriteFile(list, []byte(files), 0o666))
	_, section, _ := strings.Cut(page, "## Read the files")
	read := strings.NewReplacer("samples.txt", list, "\nFROM", "\nCREATE TABLE t AS FROM").
		Replace(codeBlocks(section, "text")[0])
	out, err := runAnalytics(t, bucket, read+`
		SELECT if(count(*) = (SELECT count(*) FROM samples('DCGM_FI_DEV_GPU_UTIL')), 1, error('the counts differ'))
		FROM t WHERE metric = 'DCGM_FI_DEV_GPU_UTIL' AND NOT isnan(value)`)
	require.NoError(t, err, "%s", out)
}

// requireSameFromPython runs the guide's join of the listed files, and compares its rows per GPU with DuckDB's.
func requireSameFromPython(t *testing.T, dir, page string) {
	python := toolPath(t, "conda/bin/python")
	for _, table := range []string{"samples", "series"} {
		files := runTool(t, nil, filepath.Join(binDir, "varve"),
			"bucket", "files", "--tenant=anonymous", "--storage.path="+dir, "--table="+table)
		require.NoError(t, os.WriteFile(filepath.Join(dir, table+".txt"), []byte(files), 0o666))
	}
	_, section, _ := strings.Cut(page, "## Read the files")
	script := "import os, sys, polars as pl\nos.chdir(sys.argv[1])\n" + codeBlocks(section, "python")[0] + `
rows = pl.from_arrow(table).filter(pl.col("value").is_not_nan())
print(rows.group_by("cluster", "UUID").len().write_json())`
	var got []map[string]any
	mustUnmarshal(t, []byte(runTool(t, nil, python, "-c", script, dir)), &got)

	want := queryDuckDB(t, filepath.Join(dir, "bucket"),
		"SELECT cluster, UUID, count(*) AS len FROM samples('DCGM_FI_DEV_GPU_UTIL') GROUP BY ALL")
	require.NotEmpty(t, want)
	require.ElementsMatch(t, want, got)
}

// requireSameFromRawSamples checks that the macros return the same rows for days that are not downsampled.
func requireSameFromRawSamples(t *testing.T, bucket string) {
	const query = `
		SELECT count(*) AS n, sum(hash(series, time, day, count, round(sum), first, first_time, last, last_time, min, max,
			round(reset_correction), resets, changes, pod))::VARCHAR AS hash
		FROM (FROM aggregates('1h', 'DCGM_FI_DEV_GPU_UTIL')
			UNION ALL FROM aggregates('5m', 'DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION'))
		UNION ALL
		SELECT count(*), sum(hash(series, day, value, count::BIGINT, seconds::BIGINT))::VARCHAR
		FROM value_counts('DCGM_FI_DEV_GPU_UTIL')`
	want := queryDuckDB(t, bucket, query)
	bkt := openAnalyticsBucket(t, bucket)
	for _, keep := range []int{4, 0} { // The two days of June, at both resolutions.
		l, err := catalogtest.Load(t.Context(), bkt, "anonymous")
		require.NoError(t, err)
		require.Greater(t, len(l.Downsampled), keep)
		require.NoError(t, catalogtest.Remove(t.Context(), bkt, "anonymous", l.Downsampled[keep:]...))
		require.Equal(t, want, queryDuckDB(t, bucket, query), "with %d downsampled blocks", keep)
	}
}

func openAnalyticsBucket(t *testing.T, dir string) *bucket.Client {
	bkt, err := bucket.OpenDir(dir)
	require.NoError(t, err)
	return bkt
}

// TestAnalyticsBlockSelection checks that docs/guides/analytics.sql selects blocks without counting any sample twice.
// See parseManifest for the notation of the test cases. A monthly block is selected once for each day that it supplies.
func TestAnalyticsBlockSelection(t *testing.T) {
	t.Parallel()
	const (
		daily = "a raw 0 24 x, a-1h 1h 0 24 x, "
		month = "month 1h 0 48 x/y, "
	)
	// For each time range and resolution, the script needs one deduplicated block that has all sources, and prefers the
	// longest. Without one, as in "backfill", where no block has both x and y, it reads nothing for that range.
	for _, c := range []struct{ name, manifests, want string }{
		{"overlapping ingester blocks", "a raw 0 2 x, b raw 0 2 y, c raw 2 4 z", "c"},
		{"ingester blocks compacted", "a raw 0 2 x, b raw 0 2 y, ab raw 0 2 xy", "ab"},
		{"HA replicas deduplicated", "sent raw 0 24 xy ha, merged raw 0 24 xy", "merged"},
		{"HA replicas not deduplicated", "sent raw 0 24 xy ha, other raw 24 48 z", "other"},
		{"backfill", daily + "late raw 0 24 y", ""},
		{"backfill compacted but not downsampled", daily + "late raw 0 24 y, b raw 0 24 xy", "b"},
		{"monthly block supersedes daily blocks", daily + "b raw 24 48 y, b-1h 1h 24 48 y, " + month, "a b month month"},
		{"backfill into a monthly block", daily + month + "b raw 24 48 yz, b-1h 1h 24 48 yz", "a b b-1h month"},
		{"raw data expired", "a-1h 1h 0 24 x, a-5m 5m 0 24 x, " + month, "a-5m month month"},
	} {
		t.Run(c.name, func(t *testing.T) {
			b := newAnalyticsCatalog(t)
			for spec := range strings.SplitSeq(strings.TrimSuffix(c.manifests, ", "), ", ") {
				b.commit(&catalog.Commit{Add: b.write(spec)})
			}
			require.Equal(t, c.want, b.chosen())
		})
	}
}

// TestAnalyticsFollowsCatalog checks that the script ignores files that are not live, and reports operations.
func TestAnalyticsFollowsCatalog(t *testing.T) {
	t.Parallel()
	b := newAnalyticsCatalog(t)
	a := b.write("a raw 0 24 x")
	month := b.write("month 1h 0 48 x/y")
	retired := b.write("retired raw 0 24 xy")
	held := b.write("held raw 0 24 r")
	b.write("orphan raw 0 24 xyz")
	b.commit(&catalog.Commit{Add: slices.Concat(a, month, retired, held, b.write("pair raw 48 72 p ha"))})
	b.commit(&catalog.Commit{Retire: slices.Concat(retired, month[1:]), Settings: &catalog.Settings{}})
	b.commit(catalog.Begin(catalog.Operation{Kind: catalog.KindRuleBackfill, Targets: []catalog.Target{{Ref: held[0]}}}))
	b.commit(catalog.Begin(catalog.Operation{Kind: catalog.KindRetention, Targets: []catalog.Target{{Ref: a[0]}}}))
	b.commit(catalog.Begin(catalog.Operation{Kind: catalog.KindDeletion, Tombstones: []block.StoredTombstone{{}}}))
	// An operation's ID is the number of its commit, and commit 1 has created the catalog. The monthly block appears
	// once, because its second day is retired.
	// The empty Settings name no replica labels, so pair counts as deduplicated. held is left out because its rule
	// backfill can still be undone, and orphan because no commit has added it.
	const want = "4 backfill 5 retention 6 deletion a month pair"
	require.Equal(t, want, b.chosen())
	// Every 50th commit is a checkpoint.
	for range 45 { // Commits 7 to 51.
		b.commit(&catalog.Commit{})
	}
	require.Equal(t, want, b.chosen(), "after a checkpoint")

	for _, id := range []string{"4", "6"} {
		_, err := b.Update(t.Context(), "anonymous", catalog.Undo(id))
		require.NoError(t, err)
	}
	b.commit(&catalog.Commit{Retire: a})
	// Operation 5 has disappeared with a, its only target.
	require.Equal(t, "month pair", b.chosen())

	pending := newAnalyticsCatalog(t)
	pending.commit(&catalog.Commit{Add: slices.Concat(pending.write("a raw 0 2 x"), pending.write("b raw 0 2 y"))})
	out, err := runAnalytics(t, pending.dir, "FROM gpu_hours")
	require.Error(t, err)
	require.Contains(t, string(out), "no day has been compacted yet")

	// The two undos were commits 52 and 53, and 54 has retired a. A missing commit makes the script fail at the next
	// one, until the catalog is reset.
	require.NoError(t, b.Bucket.Delete(t.Context(), catalog.CommitName("anonymous", 52)))
	out, err = runAnalytics(t, b.dir, "FROM chosen")
	require.Error(t, err)
	require.Contains(t, string(out), "at commit 53")

	_, err = b.Reset(t.Context(), "anonymous", 54, catalog.Version{Blocks: a}, "rebuild", "test")
	require.NoError(t, err)
	require.Equal(t, "a", b.chosen())
}

// A bucket keeps its old manifests, so the script must read all versions at once.
func TestAnalyticsReadsAllManifestVersions(t *testing.T) {
	t.Parallel()
	b := newAnalyticsCatalog(t)
	addDay := func(day int, fields, x, y string) {
		const manifest = `{%s, "from": %d, "to": %d, "sources": ["s"], "series_table": {"name": "none"}, "data": [
			{"name": "resolution=raw/samples/x%[4]d", "metrics": %[5]s},
			{"name": "resolution=raw/samples/y%[4]d", "metrics": %[6]s}]}`
		data := fmt.Appendf(nil, manifest, fields, day*86_400_000, (day+1)*86_400_000, day, x, y)
		b.commit(&catalog.Commit{Add: b.writeJSON(fmt.Sprint("day", day), data)})
	}
	addDay(0, `"version": 1`, `["a", "c"]`, `["j"]`)
	// The bitmaps are 05 00 and 82 02 on both days, and stand for other names on each.
	addDay(1, `"version": 3, "metric_names": ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"]`, `"BQA="`, `"ggI="`)
	addDay(2, `"version": 3, "metric_names": ["k", "l", "m", "n", "o", "p", "q", "r", "s", "t"]`, `"BQA="`, `"ggI="`)

	const query = `SELECT parse_filename(filename) AS file, string_agg(metric, '' ORDER BY metric) AS metrics
		FROM contents WHERE source = 'raw samples' GROUP BY file`
	got := map[any]any{}
	for _, row := range queryDuckDB(t, b.dir, query) {
		got[row["file"]] = row["metrics"]
	}
	require.Equal(t, map[any]any{"x0": "ac", "y0": "j", "x1": "ac", "y1": "bhj", "x2": "km", "y2": "lrt"}, got)

	addDay(3, `"version": 4`, `[]`, `[]`)
	out, err := runAnalytics(t, b.dir, query)
	require.Error(t, err)
	require.Contains(t, string(out), "day3.json is newer than this script")
}

// analyticsCatalog is a bucket with a catalog and manifests, but without their files.
type analyticsCatalog struct {
	*catalog.Catalog
	t   *testing.T
	dir string
}

func newAnalyticsCatalog(t *testing.T) analyticsCatalog {
	dir := t.TempDir()
	cat := catalog.New(openAnalyticsBucket(t, dir))
	require.NoError(t, cat.Create(t.Context(), "anonymous"))
	return analyticsCatalog{Catalog: cat, t: t, dir: dir}
}

func (b analyticsCatalog) commit(c *catalog.Commit) {
	_, err := b.Update(b.t.Context(), "anonymous", func(*catalog.Version) (*catalog.Commit, error) { return c, nil })
	require.NoError(b.t, err)
}

// manifestDate makes the name of a manifest valid.
const manifestDate = "1970-01-01-"

// write stores a manifest (see parseManifest), and returns the references to it or to its days.
func (b analyticsCatalog) write(spec string) []catalog.Ref {
	return b.writeJSON(parseManifest(b.t, spec))
}

func (b analyticsCatalog) writeJSON(name string, data []byte) []catalog.Ref {
	object := block.TenantPrefix("anonymous") + "/manifests/" + manifestDate + name + ".json"
	var m struct {
		catalog.Ref
		Days []catalog.Ref
	}
	require.NoError(b.t, json.Unmarshal(data, &m))
	if m.Days == nil {
		m.Days = []catalog.Ref{m.Ref}
	}
	for i := range m.Days {
		m.Days[i].Manifest = object
	}
	require.NoError(b.t, bucket.WriteObject(b.t.Context(), b.Bucket, object, data))
	return m.Days
}

// chosen lists the operations that the script reports, and the blocks that it reads.
func (b analyticsCatalog) chosen() string {
	const query = `SELECT parse_filename(name, true) AS name FROM chosen
		UNION ALL SELECT id || ' ' || kind FROM unapplied`
	var names []string
	for _, row := range queryDuckDB(b.t, b.dir, query) {
		names = append(names, strings.TrimPrefix(row["name"].(string), manifestDate))
	}
	slices.Sort(names)
	return strings.Join(names, " ")
}

// parseManifest converts "NAME RESOLUTION FROM TO SOURCES [ha]" to a JSON manifest. FROM and TO are in hours. SOURCES
// has one letter for each TSDB block that the block was built from. "x/y" describes a monthly block with source x on
// the first day and y on the second. "ha" marks a block that is not deduplicated.
func parseManifest(t *testing.T, spec string) (name string, data []byte) {
	var resolution, sources, ha string
	var from, to int64
	_, _ = fmt.Sscan(spec, &name, &resolution, &from, &to, &sources, &ha) // The last field is optional.
	labels := []string{"cluster"}
	if ha != "" {
		labels = append(labels, "prometheus_replica")
	}
	m := map[string]any{
		"from": from * 3_600_000, "to": to * 3_600_000, "sources": strings.Split(sources, ""), "labels": labels,
		"resolution":   map[string]int{"5m": 300_000, "1h": 3_600_000}[resolution],
		"series_table": map[string]string{"name": "none"},
	}
	if first, second, month := strings.Cut(sources, "/"); month {
		m["days"] = []map[string]any{
			{"from": 0, "to": 86_400_000, "sources": []string{first}},
			{"from": 86_400_000, "to": 2 * 86_400_000, "sources": []string{second}},
		}
	}
	data, err := json.Marshal(m)
	require.NoError(t, err)
	return name, data
}

// codeBlocks returns the fenced code blocks of the given language in a Markdown page.
func codeBlocks(page, language string) (blocks []string) {
	for _, m := range regexp.MustCompile("(?s)```"+language+"\n(.*?)```").FindAllStringSubmatch(page, -1) {
		blocks = append(blocks, m[1])
	}
	return blocks
}

// valuesByLabels maps formatted label sets to values. Empty labels are omitted.
type valuesByLabels map[string]float64

func (m valuesByLabels) put(lset map[string]string, v float64) {
	maps.DeleteFunc(lset, func(_, value string) bool { return value == "" })
	m[fmt.Sprint(lset)] = v
}

// rowsToValues converts rows that consist of string columns and one numeric column.
func rowsToValues(rows []map[string]any) valuesByLabels {
	values := valuesByLabels{}
	for _, row := range rows {
		lset := map[string]string{}
		number := math.NaN()
		for name, v := range row {
			if f, ok := v.(float64); ok {
				number = f
			} else {
				lset[name] = v.(string)
			}
		}
		values.put(lset, number)
	}
	return values
}

// queryYear evaluates query at the end of 2025 or, if byDay is set, at the end of each day of 2025.
func (s *server) queryYear(query string, byDay bool) valuesByLabels {
	s.t.Helper()
	path := "/api/v1/query"
	params := url.Values{"query": {query}, "time": {"2026-01-01T00:00:00Z"}}
	if byDay {
		path = "/api/v1/query_range"
		params = url.Values{
			"query": {query}, "start": {"2025-01-02T00:00:00Z"}, "end": {"2026-01-01T00:00:00Z"}, "step": {"1d"},
		}
	}
	resp := s.get(path, params)
	require.Equal(s.t, "success", resp.Status, "%s: %s", query, resp.Error)
	require.Empty(s.t, resp.Warnings)
	values := valuesByLabels{}
	for _, p := range resp.result(s.t) {
		if !byDay {
			p.Values = [][2]json.RawMessage{p.Value}
		}
		for _, v := range p.Values {
			var at float64
			var text string
			mustUnmarshal(s.t, v[0], &at)
			mustUnmarshal(s.t, v[1], &text)
			number, err := strconv.ParseFloat(text, 64)
			require.NoError(s.t, err)
			if byDay {
				// A step at midnight covers the day before it.
				p.Metric["day"] = time.Unix(int64(at)-1, 0).UTC().Format(time.DateOnly)
			}
			values.put(maps.Clone(p.Metric), number)
		}
	}
	return values
}

// writeFleetBlock writes a TSDB block with the samples that an HA pair scrapes from a fleet every 15s. It adds
// a counter whose label names collide with SQL columns. It resets every 997 samples. The 13th reset, 54h15s after from,
// is the first sample of a 5m and a 1h interval, so it shows only between two aggregates.
func writeFleetBlock(t *testing.T, from, to time.Time) (dir string) {
	cfg := fleet.DefaultConfig()
	cfg.Clusters = 2
	cfg.Nodes = 4
	cfg.Garbage = 0
	cfg.Cooling = false
	cfg.Training = false
	cfg.VLLM = false
	cfg.TargetSeries = false
	cfg.Metrics = []string{
		"DCGM_FI_DEV_FB_FREE", "DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_POWER_USAGE",
		"DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION",
	}
	f, err := fleet.New(cfg)
	require.NoError(t, err)
	return blocktest.Write(t, func(app storage.AppenderV2) {
		sink := &scrapeSink{t: t, app: app, refs: map[string]storage.SeriesRef{}, b: labels.NewScratchBuilder(30)}
		for i := range f.Targets() {
			for replica := range 2 {
				s := f.NewScraper(&f.Targets()[i], replica, from.UnixMilli())
				for s.At() < to.UnixMilli() {
					s.Scrape(sink)
				}
			}
		}
		counter := labels.FromStrings("__name__", cfg.Metrics[3], "namespace", "odd", "pod", "odd", "Hostname", "a",
			"count", "b", "day", "c", "level", "d", "series", "e", "time", "f", "value", "g")
		for i := range int(to.Sub(from) / (15 * time.Second)) {
			at := from.Add(time.Duration(i) * 15 * time.Second)
			_, err := app.Append(0, counter, 0, at.UnixMilli(), float64(1+i%997)*1e6, nil, nil, storage.AppendV2Options{})
			require.NoError(t, err)
		}
	})
}

// scrapeSink appends the float samples of simulated scrapes to a TSDB appender.
type scrapeSink struct {
	t    *testing.T
	app  storage.AppenderV2
	refs map[string]storage.SeriesRef
	b    labels.ScratchBuilder
}

func (s *scrapeSink) Sample(ls series.LabelBytes, t int64, v float64) {
	ref, err := s.app.Append(s.refs[string(ls)], ls.Labels(&s.b), 0, t, v, nil, nil, storage.AppendV2Options{})
	require.NoError(s.t, err)
	s.refs[string(ls)] = ref
}
func (*scrapeSink) Histogram(series.LabelBytes, int64, *histogram.Histogram) {}
