package importer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/cliutil"
)

// gauge returns a series with a sample every ten minutes (144 per day) in [from, to), in hours since baseTime, which is
// 2025-06-15 00:00 UTC.
func gauge(from, to int, name string, extra ...string) storage.Series {
	s := promql.Series{Metric: labels.FromStrings(append([]string{"__name__", name}, extra...)...)}
	for ts := baseTime.Add(time.Duration(from) * time.Hour); ts.Before(baseTime.Add(time.Duration(to) * time.Hour)); {
		s.Floats = append(s.Floats, promql.FPoint{T: ts.UnixMilli(), F: float64(ts.Unix() / 600 % 1000)})
		ts = ts.Add(10 * time.Minute)
	}
	return promql.NewStorageSeries(s)
}

// writeBlock creates a TSDB block with the given external labels in dir and returns its path.
func writeBlock(t testing.TB, dir string, external map[string]string, all ...storage.Series) string {
	t.Helper()
	blockDir, err := tsdb.CreateBlock(all, dir, 100*dayMillis, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	editMeta(t, blockDir, func(m *bucket.Meta) { m.Thanos.Labels = external })
	return blockDir
}

func editMeta(t testing.TB, block string, f func(*bucket.Meta)) {
	t.Helper()
	data, err := os.ReadFile(filepath.Join(block, bucket.MetaFile))
	require.NoError(t, err)
	m, err := bucket.ParseMeta(data)
	require.NoError(t, err)
	f(m)
	require.NoError(t, bucket.WriteMeta(m, block))
}

// testEnv runs imports into a filesystem bucket.
type testEnv struct {
	testing.TB
	Config
	out bytes.Buffer
}

func newTestEnv(t testing.TB) *testEnv {
	env := &testEnv{TB: t}
	target, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	env.Config = Config{
		Bucket: target, Tenant: "acme", Dir: t.TempDir(), Concurrency: 1,
		Out: &env.out, Progress: io.Discard,
		Now: func() time.Time { return baseTime.AddDate(1, 0, 0) },
	}
	return env
}

func (env *testEnv) run(source, tenant string) error {
	env.Helper()
	var err error
	env.Source, err = OpenSource(env.Context(), source, tenant)
	require.NoError(env, err)
	env.out.Reset()
	return Run(env.Context(), env.Config)
}

// sampleCounts returns the number of imported samples by day of month and series, with keys like "15 util{a=b}".
func (env *testEnv) sampleCounts() map[string]int {
	env.Helper()
	all, err := catalogtest.Raw(env.Context(), env.Bucket, env.Tenant)
	require.NoError(env, err)
	counts := map[string]int{}
	for _, m := range catalog.Live(all) {
		open := func(file block.File) *os.File {
			f, err := os.Open(filepath.Join(env.Bucket.LocalDir, block.TenantPrefix(env.Tenant), file.Name))
			require.NoError(env, err)
			env.Cleanup(func() { f.Close() })
			return f
		}
		r := open(m.SeriesTable)
		table, err := encoding.OpenTable(r, m.SeriesTable.Bytes)
		require.NoError(env, err)
		names := make([][]string, table.Len())
		for _, name := range slices.Sorted(slices.Values(table.Names())) {
			column, err := table.ReadLabel(r, name)
			require.NoError(env, err)
			for row := range names {
				if value := column.Value(uint32(row)); value != "" {
					names[row] = append(names[row], name+"="+value)
				}
			}
		}
		for _, file := range m.Data {
			f, err := encoding.Open(open(file), file.Bytes)
			require.NoError(env, err)
			for metric := range file.Metrics.All() {
				parts, _ := f.Section(metric)
				require.Len(env, parts, 1)
				runs, err := f.ReadRuns(open(file), &parts[0], nil)
				require.NoError(env, err)
				for _, run := range runs {
					name := fmt.Sprintf("%s %s{%s}", cliutil.Day(m.From)[8:], metric, strings.Join(names[run.Row], ","))
					counts[name] += int(run.N)
				}
			}
		}
	}
	return counts
}

// liveFiles verifies the files that queries read, and returns their names without the random part.
func (env *testEnv) liveFiles() (names []string) {
	raw, err := catalogtest.Raw(env.Context(), env.Bucket, env.Tenant)
	require.NoError(env, err)
	for _, m := range catalog.Live(raw) {
		require.NoError(env, catalog.Fetch(env.Context(), env.Bucket, env.Tenant, "", m))
		for _, f := range m.Files() {
			id, _ := block.UploadID(f.Name)
			names = append(names, strings.Replace(f.Name, id, "", 1))
		}
	}
	return names
}

// objects returns the sorted names of the tenant's objects, except for the catalog and the backups of manifests.
func (env *testEnv) objects() (names []string) {
	env.Helper()
	require.NoError(env, env.Bucket.Iter(env.Context(), block.TenantPrefix(env.Tenant)+"/", func(name string) error {
		if _, isBackup := catalog.BackupOf(env.Tenant, name); !isBackup && !strings.Contains(name, "/catalog/") {
			names = append(names, name)
		}
		return nil
	}, objstore.WithRecursiveIter()))
	slices.Sort(names)
	return names
}

// External labels are added, blocks that are downsampled or marked for deletion are skipped, and a rerun imports only
// the missing days.
func TestImportThanos(t *testing.T) {
	env := newTestEnv(t)
	source := t.TempDir()
	for _, replica := range []string{"a", "b"} {
		lbls := map[string]string{"cluster": "eu", "replica": replica}
		writeBlock(t, source, lbls, gauge(0, 30, "util", "gpu", "0"), gauge(0, 30, "util", "gpu", "1", "cluster", "us"))
	}
	old := writeBlock(t, source, nil, gauge(0, 30, "old"))
	require.NoError(t, os.WriteFile(filepath.Join(old, bucket.DeletionMarkFile), []byte("{}"), 0o600))
	want := map[string]int{} // At six samples per hour: 24 hours on June 15 and 6 hours on June 16.
	for _, replica := range []string{"a", "b"} {
		// As in Thanos, the external label takes precedence over that of GPU 1.
		for _, lbls := range []string{"cluster=eu,gpu=0", "cluster=eu,exported_cluster=us,gpu=1"} {
			want[fmt.Sprintf("15 util{%s,replica=%s}", lbls, replica)] = 144
			want[fmt.Sprintf("16 util{%s,replica=%s}", lbls, replica)] = 36
		}
	}

	env.DryRun = true
	require.NoError(t, env.run(source, ""))
	require.Contains(t, env.out.String(), "2025-06-15  2 blocks")
	require.Contains(t, env.out.String(), `{cluster="eu", replica="b"}: raw on 2 days (2025-06-15 to 2025-06-16)`)
	require.Contains(t, env.out.String(), "their own value becomes exported_cluster")
	require.Contains(t, env.out.String(), "--deduplication.replica-label=replica ")
	require.Empty(t, env.objects())
	env.DryRun = false
	require.NoError(t, env.run(source, ""))
	require.Equal(t, want, env.sampleCounts())
	require.Contains(t, env.out.String(), "imported 2 days into tenant acme")
	require.Contains(t, env.out.String(), "1 block (marked for deletion)")
	before := env.objects()
	require.NoError(t, env.run(source, ""))
	require.Contains(t, env.out.String(), "imported 0 days into tenant acme")
	require.Contains(t, env.out.String(), "already imported: 2 days")
	require.Equal(t, before, env.objects())
	// A day that has lost a file is imported again.
	intact := env.liveFiles()
	require.NoError(t, env.Bucket.Delete(t.Context(), before[len(before)-1]))
	require.NoError(t, env.run(source, ""))
	require.Contains(t, env.out.String(), "imported 1 day into tenant acme")
	require.Equal(t, intact, env.liveFiles())
	entries, err := os.ReadDir(filepath.Join(env.Dir, env.Tenant))
	require.NoError(t, err)
	require.Len(t, entries, 1, "only the lock file should remain")
}

// All shards are imported, without Mimir's internal labels.
func TestImportMimir(t *testing.T) {
	env := newTestEnv(t)
	source := t.TempDir()
	for i := range 2 {
		external := map[string]string{bucket.ShardLabel: fmt.Sprintf("%d_of_2", i+1), "__org_id__": "team-a"}
		blockDir := writeBlock(t, filepath.Join(source, "team-a"), external, gauge(0, 2, "util", "gpu", fmt.Sprint(i)))
		// Both shards list the same compaction sources (blocks 7 and 8), yet neither may supersede the other.
		editMeta(t, blockDir, func(m *bucket.Meta) { m.Compaction.Sources = testBlock(0, 0, 2, 7, 8).Compaction.Sources })
	}
	require.ErrorContains(t, env.run(source, ""), "found directories team-a")
	blocks, err := filepath.Glob(filepath.Join(source, "team-a", "*"))
	require.NoError(t, err)
	require.ErrorContains(t, env.run(blocks[0], ""), "the path looks like a block")
	require.NoError(t, env.run(source, "team-a"))
	require.Equal(t, map[string]int{"15 util{gpu=0}": 12, "15 util{gpu=1}": 12}, env.sampleCounts())
}

// TSDB tombstones are applied, extra labels are added, and unimported WAL data is reported.
func TestImportPrometheus(t *testing.T) {
	env := newTestEnv(t)
	source := t.TempDir()
	require.NoError(t, os.MkdirAll(filepath.Join(source, "wal", "00000000"), 0o777))
	native := promql.NewStorageSeries(promql.Series{
		Metric:     labels.FromStrings("__name__", "rpc_seconds"),
		Histograms: []promql.HPoint{{T: baseTime.UnixMilli(), H: tsdbutil.GenerateTestFloatHistogram(1)}},
	})
	partlyDeleted := writeBlock(t, source, nil, gauge(0, 4, "util", "gpu", "0"), gauge(0, 4, "util", "gpu", "1"), native)
	fullyDeleted := writeBlock(t, source, nil, gauge(0, 4, "secret"))
	for block, matcher := range map[string]*labels.Matcher{
		partlyDeleted: labels.MustNewMatcher(labels.MatchEqual, "gpu", "1"),
		fullyDeleted:  labels.MustNewMatcher(labels.MatchEqual, "__name__", "secret"),
	} {
		b, err := tsdb.OpenBlock(nil, block, nil, nil)
		require.NoError(t, err)
		from := baseTime.Add(time.Hour).UnixMilli()
		if block == fullyDeleted {
			from = 0
		}
		require.NoError(t, b.Delete(t.Context(), from, baseTime.AddDate(1, 0, 0).UnixMilli(), matcher))
		require.NoError(t, b.Close())
	}
	env.Labels = map[string]string{"cluster": "eu"}
	require.NoError(t, env.run(source, ""))
	require.Equal(t, map[string]int{
		"15 util{cluster=eu,gpu=0}": 24, "15 util{cluster=eu,gpu=1}": 6, "15 rpc_seconds{cluster=eu}": 1,
	}, env.sampleCounts())
	require.Contains(t, env.out.String(), "samples after 2025-06-15 03:50:00")

	remote := newTestEnv(t) // Tombstones also apply to blocks that must be downloaded.
	remote.Labels = env.Labels
	remote.Source = &bucket.Client{Bucket: env.Source.Bucket}
	require.NoError(t, Run(t.Context(), remote.Config))
	require.Equal(t, env.sampleCounts(), remote.sampleCounts())
}

// Corrupt blocks are skipped, and the blocks they superseded are imported instead.
func TestImportCorruptBlocks(t *testing.T) {
	source := t.TempDir()
	s3 := blocktest.NewS3(t)
	intact := writeBlock(t, source, nil, gauge(0, 48, "intact"))
	corrupt := writeBlock(t, source, nil, gauge(0, 48, "corrupt"))
	input := writeBlock(t, source, nil, gauge(24, 26, "input"))
	larger := writeBlock(t, source, nil, gauge(0, 30, "larger"))
	// Make "larger" look as if it had been compacted from "input", which it then supersedes.
	editMeta(t, larger, func(m *bucket.Meta) {
		for _, block := range []string{input, larger} {
			m.Compaction.Sources = append(m.Compaction.Sources, ulid.MustParse(filepath.Base(block)))
		}
	})
	for _, block := range []string{corrupt, larger} {
		name := filepath.Join(block, "chunks", "000001")
		content, err := os.ReadFile(name)
		require.NoError(t, err)
		content[len(content)/2] ^= 1
		require.NoError(t, os.WriteFile(name, content, 0o600))
	}
	noIndex := writeBlock(t, source, nil, gauge(0, 2, "short"))
	require.NoError(t, os.Remove(filepath.Join(noIndex, "index")))
	// Block 9 is an incomplete upload: it has chunks but no meta.json.
	require.NoError(t, os.MkdirAll(filepath.Join(source, testULID(9).String(), "chunks"), 0o777))
	require.NoError(t, os.WriteFile(filepath.Join(source, testULID(9).String(), "chunks", "000001"), []byte("x"), 0o600))
	for _, block := range []string{intact, corrupt, input, larger, noIndex, filepath.Join(source, testULID(9).String())} {
		id := filepath.Base(block)
		require.NoError(t, filepath.WalkDir(block, func(name string, e os.DirEntry, err error) error {
			if err != nil || e.IsDir() {
				return err
			}
			relative, err := filepath.Rel(block, name)
			if err != nil {
				return err
			}
			return bucket.UploadFile(t.Context(), s3, name, path.Join(id, filepath.ToSlash(relative)))
		}))
	}
	config := filepath.Join(t.TempDir(), "bucket.yml")
	require.NoError(t, os.WriteFile(config, s3.Config, 0o600))
	// A truncated download must be retried, not reported as corruption.
	s3.TruncateResponses("/chunks/000001", 2)

	// The three skipped blocks are corrupt, larger and noIndex. Without larger, the two hours of input are imported.
	want := map[string]int{"15 intact{}": 144, "16 intact{}": 144, "16 input{}": 12}
	for _, src := range []string{source, config} {
		env := newTestEnv(t)
		env.Concurrency = 3
		err := env.run(src, "")
		require.ErrorContains(t, err, "skipped 3 corrupt blocks", src)
		require.Equal(t, want, env.sampleCounts(), src)
		require.Contains(t, env.out.String(), "1 block (incomplete upload")
		want := filepath.Base(noIndex) + ", 2025-06-15 00:00:00 to 2025-06-15 01:50:00: index is missing"
		require.Contains(t, env.out.String(), want)
	}
}

// interruptingBucket cancels the import just before or after the commit that brings remaining to 0.
type interruptingBucket struct {
	objstore.Bucket
	remaining int
	after     bool
	stop      context.CancelFunc
}

func (b *interruptingBucket) Upload(
	ctx context.Context, name string, r io.Reader, opts ...objstore.ObjectUploadOption,
) error {
	if strings.Contains(name, "/catalog/") {
		b.remaining--
		if b.remaining == 0 {
			defer b.stop()
			if !b.after {
				return errors.New("stopped")
			}
		}
	}
	return b.Bucket.Upload(ctx, name, r, opts...)
}

// A resumed import produces the same files as an uninterrupted one.
func TestImportResume(t *testing.T) {
	source := t.TempDir()
	for i := range 5 {
		writeBlock(t, source, nil, gauge(i*20, i*20+30, "util", "gpu", fmt.Sprint(i)))
	}
	reference := newTestEnv(t)
	require.NoError(t, reference.run(source, ""))
	want := reference.liveFiles()
	require.Len(t, want, 5*2, "want a series table and a data file for each of 5 days")
	for _, after := range []bool{false, true} {
		env := newTestEnv(t)
		var err error
		env.Source, err = OpenSource(t.Context(), source, "")
		require.NoError(t, err)
		ctx, stop := context.WithCancel(t.Context())
		target := env.Bucket
		// Interrupt the import just before or after it commits the third day. The first commit creates the catalog.
		interrupting := &interruptingBucket{Bucket: target.Bucket, remaining: 4, after: after, stop: stop}
		env.Bucket = &bucket.Client{Bucket: interrupting, LocalDir: target.LocalDir}
		require.ErrorContains(t, Run(ctx, env.Config), "run the same command again to resume")
		env.Bucket = target
		existing := 2
		if after {
			existing = 3
		}
		require.NoError(t, env.run(source, ""))
		require.Contains(t, env.out.String(), fmt.Sprintf("already imported: %d days", existing))
		require.Equal(t, want, env.liveFiles())
	}
}

// The Parquet files are identical regardless of how the input is split into TSDB blocks.
func TestImportIndependentOfBlockBoundaries(t *testing.T) {
	var files [][]string
	for _, cuts := range [][]int{{0, 50}, {0, 24, 50}, {0, 2, 20, 23, 26, 47, 48, 50}} { // Block boundaries in hours.
		env := newTestEnv(t)
		source := t.TempDir()
		for i := range cuts[1:] {
			writeBlock(t, source, nil, gauge(cuts[i], cuts[i+1], "util", "gpu", "0"), gauge(cuts[i], cuts[i+1], "power"))
		}
		require.NoError(t, env.run(source, ""))
		isManifest := func(name string) bool { return strings.HasSuffix(name, ".json") }
		objects := slices.DeleteFunc(env.objects(), isManifest)
		for i, name := range objects { // Keep the content hash, drop the random upload ID.
			objects[i], _, _ = strings.Cut(name, ".")
		}
		files = append(files, objects)
	}
	require.Len(t, files[0], 3*2, "want a series table and a data file for each of 3 days")
	require.Equal(t, files[0], files[1])
	require.Equal(t, files[0], files[2])
}

// An existing tombstone does not mask imported data, even if the source blocks are older than the tombstone.
func TestImportAfterTombstone(t *testing.T) {
	env := newTestEnv(t)
	source := t.TempDir()
	writeBlock(t, source, nil, gauge(0, 30, "util"))
	addTombstone := func() {
		t.Helper()
		maxt := baseTime.AddDate(0, 1, 0).UnixMilli()
		tomb, err := block.NewTombstone(0, maxt, time.Now(), block.MetricSelector("util"))
		require.NoError(t, err)
		require.NoError(t, catalogtest.Update(t.Context(), env.Bucket, env.Tenant, catalog.Delete(tomb)))
	}
	countMasked := func() (n int) {
		t.Helper()
		all, err := catalogtest.Raw(t.Context(), env.Bucket, env.Tenant)
		require.NoError(t, err)
		require.Len(t, all, 2)
		for _, m := range all {
			n += len(m.MaskingTombstones(nil))
		}
		return n
	}
	addTombstone()
	require.NoError(t, env.run(source, ""))
	require.Zero(t, countMasked())
	addTombstone()
	require.Equal(t, 2, countMasked(), "a tombstone created after the import must apply to both days")
}

// Importing the same blocks again restores deleted samples, however far the deletion has progressed.
func TestImportAgainAfterDeletion(t *testing.T) {
	for _, state := range []block.TombstoneState{
		block.TombstonePending, block.TombstoneCanceled, block.TombstoneCompleted,
	} {
		env := newTestEnv(t)
		source := t.TempDir()
		ctx := t.Context()
		writeBlock(t, source, nil, gauge(0, 30, "util"))
		require.NoError(t, env.run(source, ""))
		tomb, err := block.NewTombstone(0, baseTime.UnixMilli()+1, time.Now(), block.MetricSelector("util"))
		require.NoError(t, err)
		require.NoError(t, catalogtest.Update(ctx, env.Bucket, env.Tenant, catalog.Delete(tomb)))
		want := 3 // One block for each of two days, and another for the first day, which the deletion overlaps.
		switch state {
		case block.TombstoneCanceled:
			require.NoError(t, catalogtest.Update(ctx, env.Bucket, env.Tenant, catalog.Undo(tomb.ID.String())))
			want = 2
		case block.TombstoneCompleted:
			complete := func(v *catalog.Version) (*catalog.Commit, error) {
				return &catalog.Commit{Operations: []catalog.Operation{v.Operations[0].With(state)}}, nil
			}
			require.NoError(t, catalogtest.Update(ctx, env.Bucket, env.Tenant, complete))
		}
		overridesDeletion := state != block.TombstoneCanceled
		named := tomb.ID.String() + " of " + tomb.Series[0].String()
		env.DryRun = true
		require.NoError(t, env.run(source, ""))
		require.Equal(t, overridesDeletion, strings.Contains(env.out.String(), named), "%s: %s", state, &env.out)
		env.DryRun = false
		for i := range 2 { // The second run is a true repeat.
			require.NoError(t, env.run(source, ""))
			wantWarning := overridesDeletion && i == 0
			require.Equal(t, wantWarning, strings.Contains(env.out.String(), named), "%s: %s", state, &env.out)
			all, err := catalogtest.Raw(ctx, env.Bucket, env.Tenant)
			require.NoError(t, err)
			require.Len(t, catalog.Live(all), want, state)
			require.True(t, slices.ContainsFunc(all, func(m *block.Manifest) bool {
				return m.From <= tomb.To && len(m.Tombstones()) == 0
			}), "%s: the first day must have an unmasked block", state)
		}
	}
}

func TestImportIgnoresDeletionOutsideBlock(t *testing.T) {
	env := newTestEnv(t)
	source := t.TempDir()
	writeBlock(t, source, nil, gauge(2, 4, "util"))
	require.NoError(t, env.run(source, ""))
	tomb, err := block.NewTombstone(0, baseTime.UnixMilli()+1, time.Now(), block.MetricSelector("util"))
	require.NoError(t, err)
	require.NoError(t, catalogtest.Update(t.Context(), env.Bucket, env.Tenant, catalog.Delete(tomb)))
	require.NoError(t, env.run(source, ""))
	require.Contains(t, env.out.String(), "already imported: 1 day")
}

// Whatever changes the imported data makes an import new work. Only a true repeat is skipped.
func TestImportIdentity(t *testing.T) {
	env := newTestEnv(t)
	source := t.TempDir()
	dir := writeBlock(t, source, nil, gauge(0, 4, "util"), gauge(0, 4, "secret"))
	now := env.Now()
	env.Now = func() time.Time { return now }
	for _, step := range []struct {
		name   string
		change func()
		want   string
	}{
		{"wrong label", func() { env.Labels = map[string]string{"cluster": "ue"} }, "15 util{cluster=ue}"},
		{"right label", func() { env.Labels = map[string]string{"cluster": "eu"} }, "15 util{cluster=eu}"},
		{"external label", func() {
			editMeta(t, dir, func(m *bucket.Meta) { m.Thanos.Labels = map[string]string{"cluster": "us"} })
		}, "15 util{cluster=us}"},
		{"source tombstone", func() {
			b, err := tsdb.OpenBlock(nil, dir, nil, nil)
			require.NoError(t, err)
			// Prometheus rewrites meta.json without its Thanos section, so cluster=eu applies again.
			require.NoError(t, b.Delete(t.Context(), 0, now.UnixMilli(), block.MetricSelector("secret")...))
			require.NoError(t, b.Close())
		}, "15 util{cluster=eu}"},
		{"tenant", func() { env.Tenant = "other" }, "15 util{cluster=eu}"},
	} {
		step.change()
		require.NoError(t, env.run(source, ""))
		require.Contains(t, env.out.String(), "imported 1 day", step.name)
		require.Contains(t, env.sampleCounts(), step.want, step.name)
		before := env.objects()
		now = now.Add(time.Hour)
		require.NoError(t, env.run(source, ""))
		require.Contains(t, env.out.String(), "already imported: 1 day", step.name)
		require.Equal(t, before, env.objects(), step.name)
	}
}

// expireRaw downsamples the tenant's blocks to 1h and then removes their raw samples, as the compactor would.
func (env *testEnv) expireRaw() {
	env.Helper()
	raw, err := catalogtest.Raw(env.Context(), env.Bucket, env.Tenant)
	require.NoError(env, err)
	for _, m := range raw {
		dir := env.TempDir()
		require.NoError(env, catalog.Fetch(env.Context(), env.Bucket, env.Tenant, dir, m))
		in := build.Block{Manifest: m, Reader: scan.NewReader(scan.Dir(dir), 1<<20, nil), Tenant: env.Tenant}
		hourly, err := build.PlanDownsample(in, downsample.Coarsest()).Write(env.Context(), build.Output{Dir: dir})
		require.NoError(env, err)
		require.NoError(env, catalogtest.Upload(env.Context(), env.Bucket, env.Tenant, dir, hourly))
		require.NoError(env, catalogtest.Remove(env.Context(), env.Bucket, env.Tenant, m))
		// A filter without a selector hides every series, so the new manifest records that all have expired.
		empty := m.Without(block.Filter{{Hidden: true}})
		require.NoError(env, catalogtest.Upload(env.Context(), env.Bucket, env.Tenant, dir, empty))
	}
}

// Series whose raw samples of a day have expired are rejected for that day. Everything else is imported.
func TestImportExpiredSeries(t *testing.T) {
	env := newTestEnv(t)
	first := t.TempDir()
	second := t.TempDir()
	env.ReplicaLabels = []string{"replica"}
	writeBlock(t, first, map[string]string{"replica": "a"}, gauge(0, 12, "util", "gpu", "0"), gauge(0, 12, "gone"))
	require.NoError(t, env.run(first, ""))
	env.expireRaw()
	require.NoError(t, env.run(first, ""), "the aggregates have all samples of a repeat")
	require.Empty(t, env.sampleCounts())

	for from := 10; from < 26; from += 2 {
		writeBlock(t, second, map[string]string{"replica": "b"}, gauge(from, from+2, "gone"),
			gauge(from, from+2, "util", "gpu", "0"), gauge(from, from+2, "util", "gpu", "1"), gauge(from, from+2, "new"))
	}
	var objects []string
	for i := range 2 {
		env.Now = func() time.Time { return baseTime.AddDate(1, 0, i) }
		err := env.run(second, "")
		// On June 15, two of the series have aggregates. The other two are new, and so have nothing to lose.
		require.ErrorContains(t, err, "2025-06-15: 2 series whose raw samples of that day have expired")
		require.Equal(t, map[string]int{
			"15 new{replica=b}": 84, "15 util{gpu=1,replica=b}": 84,
			"16 new{replica=b}": 12, "16 gone{replica=b}": 12, "16 util{gpu=0,replica=b}": 12, "16 util{gpu=1,replica=b}": 12,
		}, env.sampleCounts())
		if i > 0 {
			require.Equal(t, objects, env.objects())
		}
		objects = env.objects()
	}
}

// Data that is older than every retention period is reported, whether the rules are given or found in the bucket.
func TestImportPastRetention(t *testing.T) {
	source := t.TempDir()
	writeBlock(t, source, nil, gauge(0, 48, "util"), gauge(0, 48, "debug"))
	// The clock is 365 days after baseTime, so June 15 ended exactly 364 days ago, and June 16 only 363.
	rules, err := retention.Parse([]string{"debug raw 1d", "{} raw 1d, downsampled 364d"})
	require.NoError(t, err)
	for _, recorded := range []bool{false, true} {
		env := newTestEnv(t)
		if recorded {
			record := func(*catalog.Version) (*catalog.Commit, error) {
				return &catalog.Commit{Settings: &catalog.Settings{Retention: rules.Strings()}}, nil
			}
			require.NoError(t, catalogtest.Update(t.Context(), env.Bucket, env.Tenant, record))
		} else {
			env.Retention = rules
		}
		// June 15 is skipped, because both series are past all retention. June 16 is imported whole for the sake of
		// util, with a warning about debug; see checkRetention.
		require.ErrorContains(t, env.run(source, ""), "2025-06-15: 2 series older than every retention period")
		require.Contains(t, env.out.String(), "warning: 2025-06-16: retention will remove 1 series older than every")
		require.Equal(t, map[string]int{"16 util{}": 144, "16 debug{}": 144}, env.sampleCounts())
	}
}

// A replacement (a block of recomputed rule results that masks all other samples of its series; see block.Replacement)
// that is committed just before an imported day must not mask that day.
func TestImportRacesWithReplacement(t *testing.T) {
	env := newTestEnv(t)
	source := t.TempDir()
	writeBlock(t, source, nil, gauge(0, 2, "util"))
	require.NoError(t, env.run(source, ""))
	raw, err := catalogtest.Raw(t.Context(), env.Bucket, env.Tenant)
	require.NoError(t, err)
	m := raw[0]
	id := ulid.Make()
	m.Sources = []ulid.ULID{id}
	selectors := []block.Selector{block.MetricSelector("y")}
	m.Replacements = []*block.Replacement{{ID: id, From: m.From, To: m.To, Series: selectors}}
	replace := sync.OnceValue(func() string {
		_, err := catalog.New(env.Bucket).Publish(t.Context(), env.Tenant, m, catalog.Because(catalog.KindRules, "test"))
		assert.NoError(t, err)
		return "test"
	})
	env.Catalog = catalog.New(env.Bucket)
	env.Catalog.Writer = func(context.Context) string { return replace() } // This is the last step before a commit.
	source = t.TempDir()
	writeBlock(t, source, nil, gauge(0, 2, "y"))
	require.NoError(t, env.run(source, ""))
	raw, err = catalogtest.Raw(t.Context(), env.Bucket, env.Tenant)
	require.NoError(t, err)
	require.Len(t, raw, 3) // The two imports and the replacement.
	for _, m := range raw {
		require.Empty(t, m.MaskingTombstones(nil))
	}
}
