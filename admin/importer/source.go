package importer

import (
	"context"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb/tombstones"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// OpenSource opens src, which is either a directory or an objstore configuration file. TSDB blocks are expected at the
// root or, if tenant is set, under that prefix as in Mimir and Cortex.
func OpenSource(ctx context.Context, src, tenant string) (*bucket.Client, error) {
	info, err := os.Stat(src)
	if err != nil {
		return nil, fmt.Errorf("open source: %w", err)
	}
	source, err := openDirOrConfig(ctx, src, info.IsDir())
	if err != nil {
		return nil, fmt.Errorf("open source %s: %w", src, err)
	}
	if tenant != "" {
		source.Bucket = objstore.NewPrefixedBucket(source.Bucket, tenant)
		if source.Location != "" {
			source.Location += "/" + tenant
		}
		if source.LocalDir != "" {
			source.LocalDir = filepath.Join(source.LocalDir, tenant)
		}
	}
	return source, nil
}

func openDirOrConfig(ctx context.Context, src string, isDir bool) (*bucket.Client, error) {
	if isDir {
		return bucket.OpenDir(src)
	}
	config, err := os.ReadFile(src)
	if err != nil {
		return nil, err
	}
	return bucket.Open(ctx, config)
}

const inspectConcurrency = 16

// maxTombstoneBytes allows for tens of millions of deleted series in a TSDB block.
const maxTombstoneBytes = 1 << 30

// listBlocks returns the TSDB blocks in source, reusing the entries in known.
func listBlocks(ctx context.Context, source *bucket.Client, known map[ulid.ULID]*sourceBlock) ([]*sourceBlock, error) {
	names, err := listDirs(ctx, source)
	if err != nil {
		return nil, fmt.Errorf("list %s: %w", location(source), err)
	}
	var ids []ulid.ULID
	for _, name := range names {
		if id, err := ulid.ParseStrict(name); err == nil {
			ids = append(ids, id)
		}
	}
	if len(ids) == 0 {
		return nil, series.Errorf(series.Invalid, "no TSDB blocks in %s%s", location(source), noBlocksHint(names))
	}

	blocks := make([]*sourceBlock, len(ids))
	return blocks, loop.Each(ctx, inspectConcurrency, ids, func(ctx context.Context, i int, id ulid.ULID) (err error) {
		if blocks[i] = known[id]; blocks[i] == nil {
			blocks[i], err = inspectBlock(ctx, source, id)
		}
		return err
	})
}

// listDirs returns the top-level directories of source, including the empty ones of a local directory.
func listDirs(ctx context.Context, source *bucket.Client) (names []string, err error) {
	if source.LocalDir != "" {
		entries, err := os.ReadDir(source.LocalDir)
		for _, e := range entries {
			if e.IsDir() {
				names = append(names, e.Name())
			}
		}
		return names, err
	}
	err = source.Iter(ctx, "", func(name string) error {
		if dir, ok := strings.CutSuffix(name, "/"); ok {
			names = append(names, path.Base(dir))
		}
		return nil
	})
	return names, err
}

// noBlocksHint suggests a fix for a source that contains dirs but no TSDB blocks.
func noBlocksHint(dirs []string) string {
	const maxListed = 10
	switch {
	case len(dirs) == 0:
		return ""
	case slices.Contains(dirs, "chunks"):
		return ": the path looks like a block; specify its parent directory"
	case slices.Contains(dirs, "wal"):
		return ": this Prometheus has not written a block yet; import a snapshot instead"
	case len(dirs) > maxListed:
		dirs = append(slices.Clone(dirs[:maxListed]), "...")
	}
	return fmt.Sprintf(": found directories %s; use --from-tenant to select a Mimir or Cortex tenant",
		strings.Join(dirs, ", "))
}

// inspectBlock reads a TSDB block's meta.json and checks its deletion mark and file sizes.
func inspectBlock(ctx context.Context, source *bucket.Client, id ulid.ULID) (*sourceBlock, error) {
	b := &sourceBlock{Meta: &bucket.Meta{}}
	b.ULID = id
	meta, err := bucket.ReadMeta(ctx, source, id)
	switch {
	case source.IsObjNotFoundErr(err):
		// Thanos and Mimir upload meta.json last.
		b.skip = skipIncomplete
		return b, nil
	case series.KindOf(err) == series.Corrupt:
		return b.markCorrupt(err), nil
	case err != nil:
		return nil, err
	}
	b.Meta = meta

	deleted, err := source.Exists(ctx, path.Join(id.String(), bucket.DeletionMarkFile))
	if err != nil {
		return nil, fmt.Errorf("check deletion mark of block %s: %w", id, err)
	}
	if deleted {
		b.skip = skipMarked
		return b, nil
	}
	if _, ok := downsample.ByWidth(b.resolution()); !ok && b.resolution() != 0 {
		return b.markCorrupt(fmt.Errorf("unknown resolution of %d ms", b.resolution())), nil
	}
	if err := b.statFiles(ctx, source); err != nil {
		if series.KindOf(err) == series.Corrupt {
			return b.markCorrupt(err), nil
		}
		return nil, err
	}
	if b.Stats.NumTombstones > 0 {
		name := path.Join(id.String(), tombstones.TombstonesFilename)
		b.tombstones, err = bucket.ReadObject(ctx, source, name, maxTombstoneBytes)
		// As in TSDB, a missing file means no tombstones.
		if err != nil && !source.IsObjNotFoundErr(err) {
			return nil, err
		}
	}
	return b, nil
}

func (b *sourceBlock) markCorrupt(err error) *sourceBlock {
	b.skip = skipCorrupt
	b.err = err
	return b
}

// hasWAL reports whether source is a Prometheus data directory with a non-empty WAL.
func hasWAL(source *bucket.Client) bool {
	if source.LocalDir == "" {
		return false
	}
	files, _ := os.ReadDir(filepath.Join(source.LocalDir, "wal")) // An error means no WAL.
	return len(files) > 0
}
