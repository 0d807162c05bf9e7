package catalog

import (
	"encoding/json"
	"path"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

const (
	validManifest = "__varve__/blocks/a/manifests/2026-01-01-0123456789abcdef.json"
	validFile     = "resolution=raw/series/period=2026-01-01/0123.abc.parquet"
)

// requireConfined fails unless an object belongs to tenant a, and is not its first commit.
func requireConfined(t *testing.T, object, field string) {
	resolved := path.Clean(strings.ReplaceAll(object, `\`, "/"))
	require.True(t, strings.HasPrefix(resolved, "__varve__/blocks/a/"), "%s leads to %q", field, resolved)
	require.NotEqual(t, CommitName("a", 1), resolved, field)
}

// Compactors delete the objects that a commit names. In every field, a name must be rejected or stay within the tenant.
// The commit is stored directly, because writeCommit would refuse it before a reader could.
func FuzzCommitNames(f *testing.F) {
	for _, name := range []string{
		validManifest, "", "/etc/passwd", "../../x", "__varve__/installation.json", CommitName("a", 1),
		strings.Replace(validManifest, "/a/", "/b/", 1),
		strings.Replace(validManifest, "/a/", "/ab/", 1),
		strings.Replace(validManifest, "/a/", "/a/../b/", 1),
		strings.Replace(validManifest, "/a/", `/a/..\b/`, 1),
	} {
		f.Add(name)
	}
	f.Fuzz(func(t *testing.T, name string) {
		ref := Ref{Manifest: name, To: 1}
		orphans := []Operation{{Kind: KindOrphans, Objects: []string{name}}}
		retention := []Operation{{Kind: KindRetention, Targets: []Target{{Ref: ref}}}}
		for _, c := range []struct {
			field  string
			commit Commit
		}{
			{"add", Commit{Add: []Ref{ref}}},
			{"retire", Commit{Retire: []Ref{ref}}},
			{"condemn", Commit{Condemn: []string{name}}},
			{"objects", Commit{Operations: orphans}},
			{"targets", Commit{Operations: retention}},
			{"base.blocks", Commit{Base: &Version{Blocks: []Ref{ref}}}},
			{"base.retired", Commit{Base: &Version{Retired: []RetiredRef{{Ref: ref}}}}},
			{"base.garbage", Commit{Base: &Version{Garbage: []string{name}}}},
			{"base.objects", Commit{Base: &Version{Operations: orphans}}},
			{"base.targets", Commit{Base: &Version{Operations: retention}}},
		} {
			c.commit.Format = logFormat
			c.commit.Number = 1
			data, err := json.Marshal(c.commit)
			require.NoError(t, err)
			bkt := objstore.NewInMemBucket()
			require.NoError(t, bucket.WriteObject(t.Context(), bkt, CommitName("a", 1), compress(data)))
			if _, err := New(bkt).Read(t.Context(), "a"); err != nil {
				require.ErrorIs(t, err, ErrDamaged)
				require.NotEqual(t, validManifest, name, err)
				continue
			}
			requireConfined(t, name, c.field)
		}
	})
}

// FuzzManifestNames does the same for the files of a block, whose names are relative to the tenant's prefix.
func FuzzManifestNames(f *testing.F) {
	for _, name := range []string{
		validFile, "", "..", "../b/" + validFile, "resolution=raw/../../b/x", `resolution=raw\..\..\b\x`,
		"catalog/000000000/000000000001.json.gz",
	} {
		f.Add(name)
	}
	f.Fuzz(func(t *testing.T, name string) {
		file := block.File{Name: name}
		valid := block.Shard{SeriesTable: block.File{Name: validFile}}
		projected := block.Shard{SeriesTable: valid.SeriesTable, Projection: file}
		for _, c := range []struct {
			field    string
			manifest block.Manifest
		}{
			{"series_table", block.Manifest{Shard: block.Shard{SeriesTable: file}}},
			{"projection", block.Manifest{Shard: projected}},
			{"data", block.Manifest{Shard: valid, Data: []block.File{file}}},
			{"shards.series_table", block.Manifest{Shards: []block.Shard{valid, {SeriesTable: file}}}},
			{"shards.projection", block.Manifest{Shards: []block.Shard{valid, projected}}},
			{"days.projection", block.Manifest{Shard: valid, Days: []*block.Manifest{{To: 1, Shard: projected}}}},
		} {
			c.manifest.Version = block.Version
			c.manifest.To = 1
			cat := New(objstore.NewInMemBucket())
			require.NoError(t, cat.UploadManifest(t.Context(), "a", &c.manifest))
			m, err := ReadManifest(t.Context(), cat.Bucket, c.manifest.Name())
			if err != nil {
				require.Equal(t, series.Corrupt, series.KindOf(err))
				require.NotEqual(t, validFile, name, err)
				continue
			}
			for _, object := range m.SplitDays()[0].Objects("a") {
				requireConfined(t, object, c.field)
			}
		}
	})
}
