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
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/days"
	columns "github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	tell "github.com/varvedb/varve/pkg/cliutil"
)

// gauge is a series with a value each ten minutes, for some hours after first.
func gauge(from, to int, name string, more ...string) storage.Series {
	s := promql.Series{Metric: labels.FromStrings(append([]string{"__name__", name}, more...)...)}
	for at := first.Add(time.Duration(from) * time.Hour); at.Before(first.Add(time.Duration(to) * time.Hour)); {
		s.Floats = append(s.Floats, promql.FPoint{T: at.UnixMilli(), F: float64(at.Unix() / 600 % 1000)})
		at = at.Add(10 * time.Minute)
	}
	return promql.NewStorageSeries(s)
}

// write makes a block in a folder, with some labels in its meta.json only, and returns its own folder.
func write(t testing.TB, dir string, external map[string]string, all ...storage.Series) string {
	t.Helper()
	made, err := tsdb.CreateBlock(all, dir, 100*dayWidth, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	change(t, made, func(m *bucket.Meta) { m.Thanos.Labels = external })
	return made
}

func change(t testing.TB, block string, f func(*bucket.Meta)) {
	t.Helper()
	document, err := os.ReadFile(filepath.Join(block, bucket.MetaFile))
	require.NoError(t, err)
	m, err := bucket.ParseMeta(document)
	require.NoError(t, err)
	f(m)
	require.NoError(t, bucket.WriteMeta(m, block))
}

// test is an import from a folder into another one.
type test struct {
	testing.TB
	Config
	out bytes.Buffer
}

func newTest(t testing.TB) *test {
	s := &test{TB: t}
	target, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	s.Config = Config{
		Bucket: target, Tenant: "acme", Dir: t.TempDir(), AtOnce: 1,
		Out: &s.out, Progress: io.Discard,
		Now: func() time.Time { return first.AddDate(1, 0, 0) },
	}
	return s
}

func (s *test) run(source, tenant string) error {
	s.Helper()
	var err error
	s.Source, err = OpenSource(s.Context(), source, tenant)
	require.NoError(s, err)
	s.out.Reset()
	return Run(s.Context(), s.Config)
}

// stored returns how many samples the tenant has of each series, day by day, as "15 util{a="b"}".
func (s *test) stored() map[string]int {
	s.Helper()
	all, err := days.List(s.Context(), s.Bucket, s.Tenant, nil)
	require.NoError(s, err)
	found := map[string]int{}
	for _, m := range all {
		open := func(o days.Object) *os.File {
			f, err := os.Open(filepath.Join(s.Bucket.LocalDir, days.FolderOf(s.Tenant), o.Name))
			require.NoError(s, err)
			s.Cleanup(func() { f.Close() })
			return f
		}
		r := open(m.Table)
		table, err := columns.OpenTable(r, m.Table.Bytes)
		require.NoError(s, err)
		names := make([][]string, len(table.IDs))
		for _, name := range slices.Sorted(slices.Values(table.Names())) {
			column, err := table.Labels(r, name)
			require.NoError(s, err)
			for row, value := range column.Of {
				if column.Values[value] != "" {
					names[row] = append(names[row], name+"="+column.Values[value])
				}
			}
		}
		for _, o := range m.Data {
			f, err := columns.Open(open(o), o.Bytes)
			require.NoError(s, err)
			for _, metric := range o.Metrics {
				part, err := f.Part(metric)
				require.NoError(s, err)
				for _, run := range part.Series {
					name := fmt.Sprintf("%s %s{%s}", tell.Day(m.From)[8:], metric, strings.Join(names[run.Row], ","))
					found[name] += int(run.N)
				}
			}
		}
	}
	return found
}

// objects returns the names of all that the tenant has.
func (s *test) objects() (names []string) {
	s.Helper()
	require.NoError(s, s.Bucket.Iter(s.Context(), days.FolderOf(s.Tenant)+"/", func(name string) error {
		names = append(names, name)
		return nil
	}, objstore.WithRecursiveIter()))
	slices.Sort(names)
	return names
}

// Series of Thanos get the labels that only meta.json has. Downsampled blocks and those marked for deletion are left
// out. The next import writes only what is not there.
func TestThanos(t *testing.T) {
	s, source := newTest(t), t.TempDir()
	for _, replica := range []string{"a", "b"} {
		of := map[string]string{"cluster": "eu", "replica": replica}
		write(t, source, of, gauge(0, 30, "util", "gpu", "0"), gauge(0, 30, "util", "gpu", "1", "cluster", "its own"))
	}
	coarse := write(t, source, map[string]string{"cluster": "eu"}, gauge(0, 30, "coarse"))
	change(t, coarse, func(m *bucket.Meta) { m.Thanos.Downsample.Resolution = 300_000 })
	old := write(t, source, nil, gauge(0, 30, "old"))
	require.NoError(t, os.WriteFile(filepath.Join(old, bucket.DeletionMarkFile), []byte("{}"), 0o600))
	want := map[string]int{}
	for _, replica := range []string{"a", "b"} {
		for _, of := range []string{"cluster=eu,gpu=0", "cluster=its own,gpu=1"} {
			want[fmt.Sprintf("15 util{%s,replica=%s}", of, replica)] = 144
			want[fmt.Sprintf("16 util{%s,replica=%s}", of, replica)] = 36
		}
	}

	s.DryRun = true
	require.NoError(t, s.run(source, ""))
	require.Contains(t, s.out.String(), "2025-06-15  2 blocks")
	require.Empty(t, s.objects())
	s.DryRun = false
	require.NoError(t, s.run(source, ""))
	require.Equal(t, want, s.stored())
	require.Contains(t, s.out.String(), "2 days came to tenant acme")
	require.Contains(t, s.out.String(), "1 block downsampled")
	require.Contains(t, s.out.String(), "1 block marked for deletion")
	before := s.objects()
	require.NoError(t, s.run(source, ""))
	require.Contains(t, s.out.String(), "0 days came to tenant acme")
	require.Contains(t, s.out.String(), "there already: 2 days")
	require.Equal(t, before, s.objects())
	require.NoError(t, s.Bucket.Delete(t.Context(), before[0]))
	require.NoError(t, s.run(source, ""))
	require.Contains(t, s.out.String(), "1 day came to tenant acme")
	require.Equal(t, before, s.objects())
	rest, err := os.ReadDir(filepath.Join(s.Dir, s.Tenant))
	require.NoError(t, err)
	require.Len(t, rest, 1, "only the lock stays")
}

// A tenant of Mimir has shards, whose notes are no labels.
func TestMimir(t *testing.T) {
	s, source := newTest(t), t.TempDir()
	for i := range 2 {
		notes := map[string]string{bucket.ShardLabel: fmt.Sprintf("%d_of_2", i+1), "__org_id__": "team-a"}
		made := write(t, filepath.Join(source, "team-a"), notes, gauge(0, 2, "util", "gpu", fmt.Sprint(i)))
		change(t, made, func(m *bucket.Meta) { m.Compaction.Sources = a(0, 0, 2, 7, 8).Compaction.Sources })
	}
	require.ErrorContains(t, s.run(source, ""), "has no blocks, but the folders team-a")
	blocks, err := filepath.Glob(filepath.Join(source, "team-a", "*"))
	require.NoError(t, err)
	require.ErrorContains(t, s.run(blocks[0], ""), "has no blocks: it looks like a block itself")
	require.NoError(t, s.run(source, "team-a"))
	require.Equal(t, map[string]int{"15 util{gpu=0}": 12, "15 util{gpu=1}": 12}, s.stored())
}

// Of Prometheus' own folder deleted series stay deleted, external labels can be added, and what is left out is named.
func TestPrometheus(t *testing.T) {
	s, source := newTest(t), t.TempDir()
	require.NoError(t, os.MkdirAll(filepath.Join(source, "wal", "00000000"), 0o777))
	native := promql.NewStorageSeries(promql.Series{
		Metric:     labels.FromStrings("__name__", "rpc_seconds"),
		Histograms: []promql.HPoint{{T: first.UnixMilli(), H: tsdbutil.GenerateTestFloatHistogram(1)}},
	})
	some := write(t, source, nil, gauge(0, 4, "util", "gpu", "0"), gauge(0, 4, "util", "gpu", "1"), native)
	all := write(t, source, nil, gauge(0, 4, "secret"))
	for block, matcher := range map[string]*labels.Matcher{
		some: labels.MustNewMatcher(labels.MatchEqual, "gpu", "1"),
		all:  labels.MustNewMatcher(labels.MatchEqual, "__name__", "secret"),
	} {
		b, err := tsdb.OpenBlock(nil, block, nil, nil)
		require.NoError(t, err)
		from := first.Add(time.Hour).UnixMilli()
		if block == all {
			from = 0
		}
		require.NoError(t, b.Delete(t.Context(), from, first.AddDate(1, 0, 0).UnixMilli(), matcher))
		require.NoError(t, b.Close())
	}
	s.Labels = map[string]string{"cluster": "eu"}
	require.NoError(t, s.run(source, ""))
	require.Equal(t, map[string]int{
		"15 util{cluster=eu,gpu=0}": 24, "15 util{cluster=eu,gpu=1}": 6, "15 rpc_seconds{cluster=eu}": 1,
	}, s.stored())
	require.Contains(t, s.out.String(), "samples after 2025-06-15 03:50:00")
}

// A damaged block costs its own samples. Blocks that it had replaced take its place.
func TestDamagedBlocks(t *testing.T) {
	source, s3 := t.TempDir(), blocktest.NewS3(t)
	whole := write(t, source, nil, gauge(0, 48, "whole"))
	damagedOne := write(t, source, nil, gauge(0, 48, "damaged"))
	part := write(t, source, nil, gauge(24, 26, "part"))
	larger := write(t, source, nil, gauge(0, 30, "larger"))
	change(t, larger, func(m *bucket.Meta) {
		for _, block := range []string{part, larger} {
			m.Compaction.Sources = append(m.Compaction.Sources, ulid.MustParse(filepath.Base(block)))
		}
	})
	for _, block := range []string{damagedOne, larger} { // one byte of a chunk
		name := filepath.Join(block, "chunks", "000001")
		content, err := os.ReadFile(name)
		require.NoError(t, err)
		content[len(content)/2] ^= 1
		require.NoError(t, os.WriteFile(name, content, 0o600))
	}
	short := write(t, source, nil, gauge(0, 2, "short"))
	require.NoError(t, os.Remove(filepath.Join(short, "index")))
	require.NoError(t, os.MkdirAll(filepath.Join(source, idOf(9).String(), "chunks"), 0o777))
	require.NoError(t, os.WriteFile(filepath.Join(source, idOf(9).String(), "chunks", "000001"), []byte("x"), 0o600))
	for _, block := range []string{whole, damagedOne, part, larger, short, filepath.Join(source, idOf(9).String())} {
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
	require.NoError(t, os.WriteFile(config, s3.Document, 0o600))
	s3.Shorten("/chunks/000001", 2)

	want := map[string]int{"15 whole{}": 144, "16 whole{}": 144, "16 part{}": 12}
	for _, place := range []string{source, config} {
		s := newTest(t)
		s.AtOnce = 3
		err := s.run(place, "")
		require.ErrorContains(t, err, "3 blocks damaged", place)
		require.Equal(t, want, s.stored(), place)
		require.Contains(t, s.out.String(), "1 block without meta.json")
		want := filepath.Base(short) + ", 2025-06-15 00:00:00 to 2025-06-15 01:50:00: index is missing"
		require.Contains(t, s.out.String(), want)
	}
}

// stopping is a bucket that ends a context with the n-th manifest, before or after it is there.
type stopping struct {
	objstore.Bucket
	left  int
	after bool
	stop  context.CancelFunc
}

func (s *stopping) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if strings.HasSuffix(name, ".json") {
		if s.left--; s.left == 0 {
			defer s.stop()
			if !s.after {
				return errors.New("stopped")
			}
		}
	}
	return s.Bucket.Upload(ctx, name, r, o...)
}

// Wherever an import is stopped, the next one makes of it what one that was not stopped makes.
func TestStoppedImport(t *testing.T) {
	source := t.TempDir()
	for i := range 5 {
		write(t, source, nil, gauge(i*20, i*20+30, "util", "gpu", fmt.Sprint(i)))
	}
	calm := newTest(t)
	require.NoError(t, calm.run(source, ""))
	want := calm.objects()
	require.Len(t, want, 5*3)
	for _, after := range []bool{false, true} {
		s := newTest(t)
		var err error
		s.Source, err = OpenSource(t.Context(), source, "")
		require.NoError(t, err)
		ctx, stop := context.WithCancel(t.Context())
		target := s.Bucket
		s.Bucket = &bucket.Opened{Bucket: &stopping{target.Bucket, 3, after, stop}, LocalDir: target.LocalDir}
		require.ErrorContains(t, Run(ctx, s.Config), "the same command goes on from here")
		s.Bucket = target
		there := map[bool]int{false: 2, true: 3}[after]
		require.NoError(t, s.run(source, ""))
		require.Contains(t, s.out.String(), fmt.Sprintf("there already: %d days", there))
		require.Equal(t, want, s.objects())
	}
}

// However blocks are cut, a day gets the same files, byte by byte.
func TestTheCutOfBlocksDoesNotMatter(t *testing.T) {
	var files [][]string
	for _, cuts := range [][]int{{0, 50}, {0, 24, 50}, {0, 2, 20, 23, 26, 47, 48, 50}} {
		s, source := newTest(t), t.TempDir()
		for i := range cuts[1:] {
			write(t, source, nil, gauge(cuts[i], cuts[i+1], "util", "gpu", "0"), gauge(cuts[i], cuts[i+1], "power"))
		}
		require.NoError(t, s.run(source, ""))
		isManifest := func(name string) bool { return strings.HasSuffix(name, ".json") }
		objects := slices.DeleteFunc(s.objects(), isManifest)
		for i, name := range objects { // the first hash is that of its bytes, the second one of the blocks' names
			objects[i], _, _ = strings.Cut(name, ".")
		}
		files = append(files, objects)
	}
	require.Len(t, files[0], 3*2)
	require.Equal(t, files[0], files[1])
	require.Equal(t, files[0], files[2])
}

// What is imported after a deletion is not hidden by it, however old its blocks are.
func TestImportAfterADeletion(t *testing.T) {
	s, source := newTest(t), t.TempDir()
	write(t, source, nil, gauge(0, 30, "util"))
	remove := func() {
		t.Helper()
		is := labels.MustNewMatcher(labels.MatchEqual, "__name__", "util")
		d, err := days.NewDeletion(0, first.AddDate(0, 1, 0).UnixMilli(), []*labels.Matcher{is}, time.Now().Add(time.Hour))
		require.NoError(t, err)
		require.NoError(t, d.Publish(t.Context(), s.Bucket, s.Tenant))
	}
	deleted := func() (n int) {
		t.Helper()
		all, err := days.List(t.Context(), s.Bucket, s.Tenant, nil)
		require.NoError(t, err)
		require.Len(t, all, 2)
		for _, m := range all {
			n += len(m.Erased(nil))
		}
		return n
	}
	remove()
	require.NoError(t, s.run(source, ""))
	require.Zero(t, deleted())
	remove()
	require.Equal(t, 2, deleted())
}
