package catalog

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/tsdb"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// VerifyOnly takes the place of a directory, and makes Fetch and FetchFile store nothing.
const VerifyOnly = ""

// Fetch downloads a block's files into dir, for use with scan.Dir, and verifies their hashes. A missing or corrupt file
// yields a series.Corrupt error.
func Fetch(ctx context.Context, bkt objstore.BucketReader, tenant, dir string, m *block.Manifest) error {
	if m.Err() != nil {
		return m.Err()
	}
	const concurrency = 4
	return loop.Each(ctx, concurrency, m.Files(), func(ctx context.Context, _ int, file block.File) error {
		return FetchFile(ctx, bkt, path.Join(block.TenantPrefix(tenant), file.Name), file.Bytes, dir)
	})
}

// FetchFile is like Fetch for the file with the given object name and size.
func FetchFile(ctx context.Context, bkt objstore.BucketReader, object string, size int64, dir string) (err error) {
	defer func() {
		if bkt.IsObjNotFoundErr(err) {
			err = series.Errorf(series.Corrupt, "%w", err)
		}
	}()
	r, err := bkt.Get(ctx, object)
	if err != nil {
		return fmt.Errorf("read %s: %w", object, err)
	}
	defer r.Close()

	hash := sha256.New()
	var dst io.Writer = hash
	if dir != VerifyOnly {
		f, createErr := os.Create(filepath.Join(dir, path.Base(object)))
		if createErr != nil {
			return createErr
		}
		defer func() {
			if closeErr := f.Close(); err == nil {
				err = closeErr
			}
		}()
		dst = io.MultiWriter(hash, f)
	}
	n, err := io.Copy(dst, r)
	if err != nil {
		return fmt.Errorf("read %s: %w", object, err)
	}

	// A block file is named after the first 16 bytes of its SHA-256 hash.
	digest := hex.EncodeToString(hash.Sum(nil)[:16])
	if !strings.HasPrefix(path.Base(object), digest+".") {
		return series.Errorf(series.Corrupt,
			"file %s is corrupt: its content does not match the hash in its name (read %d of %d bytes)",
			object, n, size)
	}
	return nil
}

// MissingTSDBBlocks returns the TSDB blocks whose samples are not fully present in the bucket. It checks file sizes but
// not content. Call it before deleting a local copy, because uploaded data may since have disappeared.
func (c *Catalog) MissingTSDBBlocks(
	ctx context.Context, tenant string, metas []tsdb.BlockMeta,
) (series.BlockSet, error) {
	if len(metas) == 0 {
		return nil, nil
	}
	bounds := block.TSDBRange(metas[0])
	for _, b := range metas {
		tr := block.TSDBRange(b)
		bounds = block.TimeRange{From: min(bounds.From, tr.From), To: max(bounds.To, tr.To)}
	}
	// This process remembers its own commits, but a store without atomic conditional writes may have replaced them.
	if _, err := c.Reread(ctx, tenant); err != nil {
		return nil, err
	}
	listing, err := c.LoadRange(ctx, tenant, bounds)
	if err != nil {
		return nil, err
	}

	// Ignore the blocks that have lost a file, because the local copy may be needed to replace them.
	live := Live(listing.Raw)
	const concurrency = 64
	err = loop.Each(ctx, concurrency, live, func(ctx context.Context, i int, m *block.Manifest) error {
		ok, err := FilesPresent(ctx, c.Bucket, tenant, m)
		if !ok {
			live[i] = nil
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	live = slices.DeleteFunc(live, func(m *block.Manifest) bool { return m == nil })

	// A TSDB block is present if, at every time in its range, the manifests list all of its Compaction.Sources.
	missing := series.BlockSet{}
	for _, b := range metas {
		if !containsTSDBBlock(live, b) {
			missing[b.ULID] = struct{}{}
		}
	}
	return missing, nil
}

// Present is like FilesPresent, but also looks for the manifest.
func Present(ctx context.Context, bkt objstore.BucketReader, tenant string, m *block.Manifest) (bool, error) {
	if ok, err := FilesPresent(ctx, bkt, tenant, m); !ok {
		return false, err
	}
	return bkt.Exists(ctx, m.Name())
}

// FilesPresent reports whether all of a block's files exist with the expected sizes.
func FilesPresent(ctx context.Context, bkt objstore.BucketReader, tenant string, m *block.Manifest) (bool, error) {
	if m.Err() != nil {
		return false, nil
	}
	for _, file := range m.Files() {
		attrs, err := bkt.Attributes(ctx, path.Join(block.TenantPrefix(tenant), file.Name))
		switch {
		case bkt.IsObjNotFoundErr(err):
			return false, nil
		case err != nil:
			return false, fmt.Errorf("stat object %s: %w", file.Name, err)
		case attrs.Size != file.Bytes:
			return false, nil
		}
	}
	return true, nil
}
