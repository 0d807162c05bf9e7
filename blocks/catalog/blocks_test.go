package catalog

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// uploadBlock adds a block in the syntax of testdata/choices to tenant "t". Its only file contains spec.
func uploadBlock(t *testing.T, c *Catalog, spec string) *block.Manifest {
	hash := sha256.Sum256([]byte(spec))
	name := fmt.Sprintf("%x.parquet", hash[:16])
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(spec), 0o600))

	m := parseManifest(t, strings.Fields(spec))
	m.Version = block.Version
	m.Data = nil
	m.SeriesTable = block.File{Name: path.Join(path.Dir(validFile), name), Bytes: int64(len(spec))}
	_, err := c.Upload(t.Context(), "t", dir, m, Because(KindUpload, ""))
	require.NoError(t, err)
	return m
}

func TestListingSortsEachKindOfBlock(t *testing.T) {
	c := New(objstore.NewInMemBucket())
	uploadTwoDays := func(options string) []Ref {
		return Refs(uploadBlock(t, c, "a [0,24) "+options), uploadBlock(t, c, "b [24,48) "+options))
	}
	raw := uploadTwoDays("rule-results")
	downsampled := uploadTwoDays("1h")
	disposable := uploadTwoDays("disposable")
	retired := uploadTwoDays("")
	mustCommit(t, c, Commit{Retire: retired}, *Begin(deletionOf(0, "x")))

	l, err := c.Load(t.Context(), "t", Listing{})
	require.NoError(t, err)
	require.Equal(t, raw, Refs(l.Raw...))
	require.Equal(t, downsampled, Refs(l.Downsampled...))
	require.Equal(t, disposable, Refs(l.Disposable...))
	require.Equal(t, retired, Refs(l.Retired...))
	require.Len(t, l.Tombstones, 3, "one for the deletion, and one for each block of rule results")

	firstDay, err := c.LoadRange(t.Context(), "t", raw[0].TimeRange())
	require.NoError(t, err)
	require.Len(t, firstDay.All(), 4)
	for _, m := range firstDay.All() {
		require.Len(t, m.Tombstones(), 1, m.Name())
	}
}

func TestLostManifestIsRepairedFromItsBackup(t *testing.T) {
	ctx := t.Context()
	mem := objstore.NewInMemBucket()
	c := New(mem)
	m := uploadBlock(t, c, "a [0,24) 1h")
	require.NoError(t, mem.Delete(ctx, m.Name()))
	var backedUp []string
	for object := range mem.Objects() {
		if manifest, ok := BackupOf("t", object); ok {
			backedUp = append(backedUp, manifest)
		}
	}
	require.Equal(t, []string{m.Name()}, backedUp)

	l, err := c.Load(ctx, "t", Listing{})
	require.NoError(t, err)
	require.ErrorContains(t, l.DownsampledDamage, "using its backup")
	require.Equal(t, m.Sources, l.Downsampled[0].Sources)

	require.NoError(t, RepairManifest(ctx, mem, m.Name()))
	l, err = c.Load(ctx, "t", l)
	require.NoError(t, err)
	require.NoError(t, l.DownsampledDamage)

	require.NoError(t, DeleteObjects(ctx, mem, m.Objects("t")))
	require.Len(t, mem.Objects(), 2, "only the commits must remain")
}

func TestFetchVerifiesFiles(t *testing.T) {
	ctx := t.Context()
	c := New(objstore.NewInMemBucket())
	m := uploadBlock(t, c, "a [0,24)")
	file := m.Objects("t")[0]
	dir := t.TempDir()
	require.NoError(t, Fetch(ctx, c.Bucket, "t", dir, m))
	content, err := os.ReadFile(filepath.Join(dir, path.Base(file)))
	require.NoError(t, err)
	require.Equal(t, "a [0,24)", string(content))

	require.NoError(t, bucket.WriteObject(ctx, c.Bucket, file, []byte("b [0,24)")))
	require.Equal(t, series.Corrupt, series.KindOf(Fetch(ctx, c.Bucket, "t", dir, m)))
	require.NoError(t, c.Bucket.Delete(ctx, file))
	require.Equal(t, series.Corrupt, series.KindOf(Fetch(ctx, c.Bucket, "t", VerifyOnly, m)))
}

func TestAddRefusesFilesThatMayBeDeleted(t *testing.T) {
	ctx := t.Context()
	c := New(objstore.NewInMemBucket())
	m := uploadBlock(t, c, "a [0,24)")
	files := m.Objects("t")[:1]
	mustCommit(t, c, Commit{Condemn: files})
	_, err := c.Add(ctx, "t", []*block.Manifest{m}, Because(KindUpload, ""))
	require.ErrorIs(t, err, ErrAbandoned)

	require.NoError(t, DeleteObjects(ctx, c.Bucket, files))
	mustCommit(t, c, Commit{Deleted: files})
	_, err = c.Add(ctx, "t", []*block.Manifest{m}, Because(KindUpload, ""))
	require.ErrorIs(t, err, ErrAbandoned)
}

func TestMissingTSDBBlocks(t *testing.T) {
	cat := New(objstore.NewInMemBucket())
	uploadBlock(t, cat, "a+b [0,2)")
	uploadBlock(t, cat, "a [2,4)")
	truncated := uploadBlock(t, cat, "c [4,6)")
	require.NoError(t, bucket.WriteObject(t.Context(), cat.Bucket, truncated.Objects("t")[0], nil))
	for _, c := range []struct {
		name, sources string
		from, to      int64
		missing       bool
	}{
		{"in one block", "a+b", 0, 2, false},
		{"spread over two", "a", 0, 4, false},
		{"second half is absent", "b", 0, 4, true},
		{"one source is absent", "a+d", 0, 2, true},
		{"truncated file", "c", 4, 6, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			meta := tsdb.BlockMeta{ULID: sourcesOf("m")[0], MinTime: c.from * hour, MaxTime: c.to * hour}
			meta.Compaction.Sources = sourcesOf(c.sources)
			unrelated := tsdb.BlockMeta{MinTime: 10 * hour, MaxTime: 12 * hour}
			missing, err := cat.MissingTSDBBlocks(t.Context(), "t", []tsdb.BlockMeta{unrelated, meta})
			require.NoError(t, err)
			require.Equal(t, c.missing, missing.Has(meta.ULID))
		})
	}
}

func TestSourcesInTheBucket(t *testing.T) {
	s := parseScenario(t, "upload: a [0,2)\ncopy: b [0,24) deduplicated\nlost: c [24,48) lost-manifest")
	onlyA := series.BlockSet{sourcesOf("a")[0]: {}}
	require.Equal(t, onlyA, Uploaded([]*block.Manifest{s.Raw[1], s.Raw[0]}))
	require.Equal(t, "copy,lost", s.format(WithoutServed(s.Raw, onlyA)...))
	day := block.TimeRange{To: 24 * hour}
	require.True(t, IsImported(s.Raw, day, sourcesOf("b")))
	require.False(t, IsImported(s.Raw, day, sourcesOf("a+b")), "a is in no daily block")
}

func TestReplicasAreDroppedOnlyIfTheyHaveACopy(t *testing.T) {
	s := parseScenario(t, "day: a [0,24) ha-replicas\ncopy: a [0,24) deduplicated\nalone: b [24,48) ha-replicas")
	targets := []Target{{Ref: RefOf(s.Raw[0])}, {Ref: RefOf(s.Raw[2])}}
	s.Version = applyAll(s.Version, *Begin(Operation{Kind: KindDeduplication, Targets: targets}))
	s.Retired = make([]*block.Manifest, 0, 1)
	l := s.WithoutDroppedReplicas()
	require.Nil(t, s.Retired[:1][0], "other listings share this array")
	require.Equal(t, "copy,alone", s.format(l.Raw...))
	require.Equal(t, "day", s.format(l.Retired...))
}

// The manifest's publisher has seen commit 3, which the log then loses.
func TestUnknownManifestProvesARollback(t *testing.T) {
	ctx := t.Context()
	cat := New(objstore.NewInMemBucket())
	mustCommit(t, cat, make([]Commit, 3)...)
	m := &block.Manifest{}
	require.NoError(t, cat.UploadManifest(ctx, "t", m))
	require.NoError(t, cat.CheckUnknown(ctx, "t", cat.Known("t"), m))
	require.NoError(t, cat.Bucket.Delete(ctx, CommitName("t", 3)))
	for _, c := range []struct {
		name    string
		version Version
		wantErr error
	}{
		{"same epoch", Version{}, ErrDamaged},
		{"rebuilt", Version{Epoch: 1}, nil},
		{"backup with the commit", Version{Epoch: 1, CopyOf: block.CommitRef{Number: 3}}, nil},
		{"older backup", Version{Epoch: 1, CopyOf: block.CommitRef{Number: 2}}, ErrDamaged},
	} {
		t.Run(c.name, func(t *testing.T) { require.ErrorIs(t, cat.CheckUnknown(ctx, "t", &c.version, m), c.wantErr) })
	}
}

func TestRestartedProcessRemembersALostTenant(t *testing.T) {
	running := New(objstore.NewInMemBucket())
	running.Dir = t.TempDir()
	mustCommit(t, running, *Begin(deletionOf(1, "x")))

	restarted := New(objstore.NewInMemBucket())
	restarted.Dir = running.Dir
	require.Len(t, restarted.LastSeen("t").Deletions(), 1)
	tenants, err := restarted.Tenants(t.Context())
	require.NoError(t, err)
	require.Equal(t, []string{"t"}, tenants)
	_, err = restarted.Read(t.Context(), "t")
	require.ErrorIs(t, err, ErrDamaged)
	require.EqualValues(t, 1, restarted.DamagedReads())
}

// These names are part of the storage format.
func TestCommitNames(t *testing.T) {
	require.Equal(t, "__varve__/blocks/t/catalog/000000000/000000000999.json.gz", CommitName("t", 999))
	require.Equal(t, "__varve__/blocks/t/catalog/000000001/000000001000.json.gz", CommitName("t", 1000))
}

func TestEqualManifestsGetDifferentNames(t *testing.T) {
	c := New(objstore.NewInMemBucket())
	var first, second block.Manifest
	require.NoError(t, c.UploadManifest(t.Context(), "t", &first))
	require.NoError(t, c.UploadManifest(t.Context(), "t", &second))
	require.NotEqual(t, first.Name(), second.Name())
}

func TestResetRaisesTheEpochDespiteASlowClock(t *testing.T) {
	c := New(objstore.NewInMemBucket())
	c.Now = func() time.Time { return time.UnixMilli(1) }
	v, err := c.Reset(t.Context(), "t", 0, Version{Epoch: 7}, KindRestore, "")
	require.NoError(t, err)
	require.EqualValues(t, 8, v.Epoch, "above that of the base")
	v, err = c.Reset(t.Context(), "t", v.Number, Version{}, KindRestore, "")
	require.NoError(t, err)
	require.EqualValues(t, 9, v.Epoch, "above the one last seen")
	require.Equal(t, v.Number, v.Swept)
}

func TestLiveLeavesItsArgumentAlone(t *testing.T) {
	s := parseScenario(t, "second: a [2,4)\nfirst: b [0,2)")
	require.Equal(t, "first,second", s.format(Live(s.Raw)...))
	require.Equal(t, "second,first", s.format(s.Raw...))
}
