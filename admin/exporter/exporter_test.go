package exporter

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/textparse"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/pkg/series"
)

func TestMain(m *testing.M) { leaks.Main(m) }

var testDay = time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)

const (
	minute     = int64(60_000)
	hour       = 60 * minute
	testTenant = "acme"
)

// seriesMap maps each series to its samples, formatted as "timestamp value".
type seriesMap map[string][]string

func (s seriesMap) add(ls labels.Labels, t int64, v any) {
	s[ls.String()] = append(s[ls.String()], fmt.Sprint(t, " ", v))
}

func floatBits(v float64) string { return fmt.Sprintf("%016x", math.Float64bits(v)) }

// fixture is a tenant with an HA pair and data for hours 0-6 and 24-26. Two ingesters have uploaded hours 0-2.
type fixture struct {
	*testing.T
	bucket   *bucket.Client
	ingested seriesMap
	config   Config
	out      bytes.Buffer
	now      time.Time // The compactor's clock.
}

func newFixture(t *testing.T) *fixture {
	return newFixtureWithBucket(t, &bucket.Client{Bucket: objstore.NewInMemBucket()})
}

// newFixtureInDir uses a filesystem bucket, whose files an export reads in place.
func newFixtureInDir(t *testing.T) *fixture {
	bkt, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	return newFixtureWithBucket(t, bkt)
}

func newFixtureWithBucket(t *testing.T, bkt *bucket.Client) *fixture {
	f := &fixture{T: t, bucket: bkt, ingested: seriesMap{}}
	for _, rangeIdx := range []int64{0, 1, 2, 12} { // Each range is two hours long.
		block := blocktest.Write(t, func(app storage.AppenderV2) { f.fill(app, testDay.UnixMilli()+rangeIdx*2*hour) })
		buildtest.Upload(t, f.bucket, testTenant, block, "replica")
		if rangeIdx == 0 {
			buildtest.Upload(t, f.bucket, testTenant, blocktest.Clone(t, block), "replica")
		}
	}
	f.config = Config{
		Bucket: f.bucket, Tenant: testTenant, From: math.MinInt64, To: math.MaxInt64, Dir: t.TempDir(), Now: time.Now,
		Out: &f.out, Progress: io.Discard,
	}
	return f
}

// fill appends two hours of samples. HA replica "a" has a gap from 05:10 to 05:20.
func (f *fixture) fill(app storage.AppenderV2, from int64) {
	f.Helper()
	add := func(ls labels.Labels, start, t int64, v float64, h *histogram.Histogram) {
		_, err := app.Append(0, ls, start, t, v, h, nil, storage.AppendV2Options{})
		require.NoError(f, err)
		if h != nil {
			f.ingested.add(ls, t, h)
		} else {
			f.ingested.add(ls, t, floatBits(v))
		}
	}
	for i, replica := range []string{"a", "b"} {
		for _, gpu := range []string{"n0", "n2"} {
			util := labels.FromStrings("__name__", "util", "Hostname", gpu, "replica", replica)
			energy := labels.FromStrings("__name__", "energy", "Hostname", gpu, "replica", replica)
			for t := from; t < from+2*hour; t += minute {
				n := (t - testDay.UnixMilli()) / minute
				ts := t + int64(i)*7_000 // Replica "b" scrapes seven seconds later.
				inGap := replica == "a" && n > 5*60+10 && n < 5*60+20
				if !inGap {
					add(util, 0, ts, float64(n%100), nil)
					add(energy, testDay.UnixMilli(), ts, float64(n)/3, nil)
				}
			}
		}
	}
	odd := labels.FromStrings("__name__", "pod.odd", "k8s.node", "a \"b\"\n\\")
	latency := labels.FromStrings("__name__", "latency")
	values := []float64{math.Inf(1), math.NaN(), math.Float64frombits(value.StaleNaN), -0.5, 1e300}
	for t := from; t < from+2*hour; t += minute {
		n := (t - testDay.UnixMilli()) / minute
		add(odd, 0, t, values[n%5], nil)
		if n%10 == 0 {
			add(latency, 0, t, 0, tsdbutil.GenerateTestHistogram(n))
		}
	}
}

// export exports TSDB blocks to a new directory and returns their samples.
func (f *fixture) export(configure func(*Config)) seriesMap {
	f.Helper()
	dir := f.TempDir()
	require.NoError(f, f.run(NewTSDBTarget(dir), configure))
	return readBlocks(f, dir)
}

func (f *fixture) run(target Target, configure func(*Config)) error {
	f.Helper()
	cfg := f.config
	if configure != nil {
		configure(&cfg)
	}
	f.out.Reset()
	return Run(f.Context(), cfg, target)
}

// readBlocks reads the TSDB blocks in dir with Prometheus and checks them against their metadata.
func readBlocks(t testing.TB, dir string) seriesMap {
	t.Helper()
	got := seriesMap{}
	db, err := tsdb.OpenDBReadOnly(dir, t.TempDir(), nil)
	require.NoError(t, err)
	defer db.Close()
	all, err := db.Blocks() // Sorted by time.
	require.NoError(t, err)
	last := int64(0)
	for _, r := range all {
		b := r.(*tsdb.Block)
		meta := r.Meta()
		require.Equal(t, filepath.Join(dir, meta.ULID.String()), b.Dir())
		require.Equal(t, []ulid.ULID{meta.ULID}, meta.Compaction.Sources)
		require.LessOrEqual(t, last, meta.MinTime, "blocks must not overlap")
		require.NoError(t, bucket.VerifyTSDBBlock(t.Context(), b))
		last = meta.MaxTime
		q, err := tsdb.NewBlockQuerier(b, math.MinInt64, math.MaxInt64)
		require.NoError(t, err)
		n := uint64(0)
		set := q.Select(t.Context(), true, nil, labels.MustNewMatcher(labels.MatchRegexp, "__name__", ".*"))
		for set.Next() {
			it := set.At().Iterator(nil)
			for kind := it.Next(); kind != chunkenc.ValNone; kind = it.Next() {
				n++
				require.GreaterOrEqual(t, it.AtT(), meta.MinTime)
				require.Less(t, it.AtT(), meta.MaxTime)
				if kind == chunkenc.ValHistogram {
					ts, h := it.AtHistogram(nil)
					got.add(set.At().Labels(), ts, h)
					continue
				}
				ts, v := it.At()
				got.add(set.At().Labels(), ts, floatBits(v))
			}
			require.NoError(t, it.Err())
		}
		require.NoError(t, set.Err())
		require.Equal(t, meta.Stats.NumSamples, n)
		require.Equal(t, n, meta.Stats.NumFloatSamples+meta.Stats.NumHistogramSamples)
		require.NoError(t, q.Close())
	}
	return got
}

func (f *fixture) compact() { f.compactAt(nil, time.Now().Add(time.Hour)) }

// compactAt runs a compactor until it is idle, at each of the given times.
//
// Non-nil rules also bring back the default HAReplicaRetention of 30 days. testDay is older than that, so the compactor
// then hides the separate HA replicas, and deletes them after the undo window. With nil rules, they stay.
func (f *fixture) compactAt(rules retention.Rules, times ...time.Time) {
	f.Helper()
	cfg := compactor.DefaultConfig(2 * time.Hour)
	cfg.Dir = f.TempDir()
	cfg.MinShards = 4
	if rules == nil {
		cfg.HAReplicaRetention = 2 * time.Since(testDay)
	}
	c, err := compactor.New(cfg, compactor.Options{
		Bucket: f.bucket, Now: func() time.Time { return f.now }, Retention: retention.Fixed(rules),
		Uptime:        func() time.Duration { return f.now.Sub(times[0]) },
		ReplicaLabels: func(string) []string { return []string{"replica"} },
	})
	require.NoError(f, err)
	for _, now := range times {
		f.now = now
		for c.RunOnce(f.Context()) {
		}
	}
}

// expire applies retention rules to a compacted bucket and waits for the expired data to be deleted.
func (f *fixture) expire(texts ...string) {
	f.Helper()
	rules, err := retention.Parse(texts)
	require.NoError(f, err)
	// The first run begins the undo window of 7 days, the second rewrites the blocks, and the third deletes the old
	// ones.
	f.compactAt(rules, f.now.AddDate(0, 0, 2), f.now.AddDate(0, 0, 20), f.now.AddDate(0, 0, 21))
}

// delete publishes a tombstone for [mint, maxt].
func (f *fixture) delete(selector string, mint, maxt int64) {
	f.Helper()
	var matchers block.Selector
	require.NoError(f, matchers.UnmarshalText([]byte(selector)))
	tombstone, err := block.NewTombstone(mint, maxt, f.now, matchers)
	require.NoError(f, err)
	require.NoError(f, catalogtest.Update(f.Context(), f.bucket, testTenant, catalog.Delete(tombstone)))
}

func withDedup(c *Config) { c.ReplicaLabels = []string{"replica"} }

// The export matches the ingested samples both before and after compaction.
func TestExportTSDB(t *testing.T) {
	f := newFixtureInDir(t)
	require.Equal(t, f.ingested, f.export(nil))
	deduplicated := f.export(withDedup)
	for _, gpu := range []string{"n0", "n2"} {
		util := deduplicated[labels.FromStrings("__name__", "util", "Hostname", gpu).String()]
		// The fixture has eight hours of data, with one sample per minute.
		require.Len(t, util, 8*60)
		replicaA := f.ingested[labels.FromStrings("__name__", "util", "Hostname", gpu, "replica", "a").String()]
		require.Equal(t, replicaA[:5*60], util[:5*60], "deduplication must follow HA replica a until its gap")
		// A replica is selected for each hour, so hours 24-26 come from replica a again.
		require.Equal(t, replicaA[len(replicaA)-2*60:], util[6*60:])
	}
	require.Len(t, deduplicated, 6, "want util and energy for both GPUs, pod.odd and latency")

	f.compact()
	require.Equal(t, f.ingested, f.export(nil))
	require.Equal(t, deduplicated, f.export(withDedup))

	dir := t.TempDir()
	require.NoError(t, f.run(&tsdbTarget{dir: dir, maxRunBytes: 10_000}, withDedup))
	require.Equal(t, deduplicated, readBlocks(t, dir), "a small sort buffer must not change the result")
}

func TestExportWarnsOfReplicaTie(t *testing.T) {
	for name, c := range map[string]struct {
		values []float64 // One for each ingester.
		warns  bool
	}{
		"one against one":    {values: []float64{1, 2}, warns: true},
		"a majority decides": {values: []float64{1, 2, 2}},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			ls := labels.FromStrings("__name__", "disputed")
			for _, v := range c.values {
				buildtest.Upload(t, f.bucket, testTenant, blocktest.Write(t, func(app storage.AppenderV2) {
					_, err := app.Append(0, ls, 0, testDay.UnixMilli(), v, nil, nil, storage.AppendV2Options{})
					require.NoError(t, err)
				}))
			}
			f.export(withDedup)
			require.Equal(t, c.warns, strings.Contains(f.out.String(), ls.String()), f.out.String())
		})
	}
}

func TestExportFromS3(t *testing.T) {
	f := newFixtureWithBucket(t, blocktest.NewS3(t).Client)
	require.Equal(t, f.ingested, f.export(nil))
}

func TestExportTimeRangeAndSelectors(t *testing.T) {
	f := newFixture(t)
	from, to := testDay.Add(3*time.Hour).UnixMilli(), testDay.Add(25*time.Hour).UnixMilli()
	eq := func(name, value string) *labels.Matcher { return labels.MustNewMatcher(labels.MatchEqual, name, value) }
	got := f.export(func(c *Config) {
		c.From, c.To = from, to
		c.Match = [][]*labels.Matcher{
			{eq("Hostname", "n2"), eq("replica", "b")}, {eq("__name__", "util"), eq("replica", "b")},
		}
	})
	want := seriesMap{}
	for _, name := range []string{
		`{Hostname="n2", __name__="util", replica="b"}`, `{Hostname="n2", __name__="energy", replica="b"}`,
		`{Hostname="n0", __name__="util", replica="b"}`,
	} {
		// One sample per minute for hours 3-6 and 24-25, which are adjacent in the fixture.
		want[name] = f.ingested[name][3*60 : 7*60]
	}
	require.Equal(t, want, got)

	err := f.run(NewTSDBTarget(t.TempDir()), func(c *Config) {
		withDedup(c)
		c.Match = [][]*labels.Matcher{{eq("replica", "b")}}
	})
	require.ErrorContains(t, err, `replica="b" uses an HA replica label`)
	err = f.run(NewTSDBTarget(t.TempDir()), func(c *Config) { c.From = testDay.AddDate(0, 1, 0).UnixMilli() })
	require.ErrorContains(t, err,
		"has no samples from 2026-04-01 00:00:00 in the bucket; data is available from 2026-03-01")
	err = f.run(NewTSDBTarget(t.TempDir()), func(c *Config) { c.Tenant = "other" })
	require.ErrorContains(t, err, "tenant other has no samples in the bucket")
}

// An interrupted export leaves no partial blocks, and a rerun writes only the missing ones.
func TestExportResume(t *testing.T) {
	f := newFixture(t)
	dir := t.TempDir()
	ctx, stop := context.WithCancel(t.Context())
	err := Run(ctx, f.config, interruptingTarget{NewTSDBTarget(dir), stop})
	require.ErrorContains(t, err, "export interrupted")
	leftovers, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Empty(t, leftovers)

	require.NoError(t, f.run(NewTSDBTarget(dir), nil))
	require.Contains(t, f.out.String(), "exported 2 days from tenant acme")
	exported, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Len(t, exported, 2)
	// Simulate a crash while writing the second block.
	second := filepath.Join(dir, exported[1].Name())
	require.NoError(t, os.Rename(second, second+tmpSuffix))
	require.NoError(t, f.run(NewTSDBTarget(dir), nil))
	require.Contains(t, f.out.String(), "already exported: 1 day")
	require.Equal(t, f.ingested, readBlocks(t, dir))
}

// Exports into one directory add up to blocks that do not overlap, which readBlocks checks.
func TestExportIntoEarlierExport(t *testing.T) {
	f := newFixture(t)
	dir := t.TempDir()
	for _, selector := range []string{"util", `{Hostname="n0"}`, "util"} {
		require.NoError(t, f.run(NewTSDBTarget(dir), selecting(selector)))
	}
	require.Contains(t, f.out.String(), "already exported: 2 days")
	require.Equal(t, f.export(selecting("util", `{Hostname="n0"}`)), readBlocks(t, dir))

	buildtest.Upload(t, f.bucket, testTenant,
		blocktest.Write(t, func(app storage.AppenderV2) { f.fill(app, testDay.UnixMilli()+26*hour) }), "replica")
	require.NoError(t, f.run(NewTSDBTarget(dir), nil))
	require.Equal(t, f.ingested, readBlocks(t, dir))

	foreign := blocktest.Write(t, func(app storage.AppenderV2) { f.fill(app, testDay.UnixMilli()) })
	require.ErrorContains(t, f.run(NewTSDBTarget(filepath.Dir(foreign)), nil), "was not written by an export")
	require.DirExists(t, foreign)
}

// interruptingTarget cancels the export just before a commit.
type interruptingTarget struct {
	Target
	stop func()
}

func (t interruptingTarget) newWriter(ctx context.Context, tr block.TimeRange, fingerprint [32]byte) (writer, error) {
	w, err := t.Target.newWriter(ctx, tr, fingerprint)
	return interruptingWriter{w, t.stop}, err
}

type interruptingWriter struct {
	writer
	stop func()
}

func (w interruptingWriter) commit() error {
	w.stop()
	return w.writer.commit()
}

// A corrupt day is reported and does not prevent the export of other days.
func TestExportCorruptBlock(t *testing.T) {
	f := newFixtureInDir(t)
	f.compact()
	all, err := catalogtest.Raw(t.Context(), f.bucket, testTenant)
	require.NoError(t, err)
	for _, m := range all {
		if m.From == testDay.UnixMilli() && m.To == testDay.AddDate(0, 0, 1).UnixMilli() {
			name := filepath.Join(f.bucket.LocalDir, block.TenantPrefix(testTenant), m.Data[0].Name)
			require.NoError(t, os.Truncate(name, 100))
		}
	}
	dir := t.TempDir()
	err = f.run(NewTSDBTarget(dir), nil)
	require.Equal(t, series.Corrupt, series.KindOf(err))
	require.Contains(t, f.out.String(), "skipped: 2026-03-01")
	got := readBlocks(t, dir)
	require.Len(t, got, len(f.ingested))
	for name, ingested := range f.ingested {
		// Only the second day is exported, so each series is a suffix of what was ingested.
		require.Equal(t, ingested[len(ingested)-len(got[name]):], got[name])
	}
}

// Float samples round-trip through the Prometheus parser, and unsupported samples are reported.
func TestExportOpenMetrics(t *testing.T) {
	f := newFixture(t)
	var out bytes.Buffer
	text := NewOpenMetricsTarget(&out)
	require.NoError(t, f.run(text, nil))
	require.NoError(t, text.Close())
	// Over the fixture's 480 minutes, pod.odd is stale every fifth minute and latency has a sample every tenth.
	require.Contains(t, f.out.String(), "skipped: 96 stale markers")
	require.Contains(t, f.out.String(), "skipped: 48 native histogram samples")

	got := seriesMap{}
	p := textparse.NewOpenMetricsParser(out.Bytes(), labels.NewSymbolTable())
	for {
		entry, err := p.Next()
		if err == io.EOF {
			break
		}
		require.NoError(t, err)
		if entry == textparse.EntrySeries {
			_, ts, v := p.Series()
			var ls labels.Labels
			p.Labels(&ls)
			got.add(ls, *ts, floatBits(v))
		}
	}
	want := seriesMap{}
	for name, all := range f.ingested {
		for _, s := range all {
			if strings.HasSuffix(s, floatBits(math.Float64frombits(value.StaleNaN))) || strings.Contains(name, "latency") {
				continue
			}
			want[name] = append(want[name], s)
		}
	}
	require.Equal(t, want, got)
}

// An export omits what an operation hides from queries. After an undo, exporting again adds it.
func TestExportFollowsOperations(t *testing.T) {
	f := newFixture(t)
	f.compact()
	f.config.Catalog = catalog.New(f.bucket)
	rules, err := retention.Parse([]string{`{Hostname="n0"} raw 1d`})
	require.NoError(t, err)
	// Each key matches the series that must vanish. With rules, compactAt also hides the separate HA replicas.
	for hidden, begin := range map[string]func(){
		`Hostname="n2"`:          func() { f.delete(`{Hostname="n2"}`, 0, math.MaxInt64) },
		`Hostname="n0"|replica=`: func() { f.compactAt(rules, f.now) },
	} {
		begin()
		dir := t.TempDir()
		require.NoError(t, f.run(NewTSDBTarget(dir), nil))
		got := readBlocks(t, dir)
		// Besides pod.odd and latency, the other GPU must remain.
		require.Greater(t, len(got), 2)
		for name := range got {
			require.NotRegexp(t, hidden, name)
		}
		for _, op := range f.config.Catalog.Known(testTenant).Undoable() {
			require.NoError(t, catalogtest.Update(t.Context(), f.bucket, testTenant, catalog.Undo(fmt.Sprint(op.ID))))
		}
		require.NoError(t, f.run(NewTSDBTarget(dir), nil))
		// dir may also have the deduplicated series that were exported while the HA replicas were hidden.
		require.Subset(t, readBlocks(t, dir), f.ingested)
	}
	// The catalog remembers the newest commit that it has read, so a bucket without it counts as rolled back.
	last := catalog.CommitName(testTenant, f.config.Catalog.Known(testTenant).Number)
	require.NoError(t, f.bucket.Delete(t.Context(), last))
	require.ErrorContains(t, f.run(NewTSDBTarget(t.TempDir()), nil), "rolled back")
}
