package bucket

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"strings"

	"github.com/oklog/ulid/v2"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/series"
)

// Files lists what a block consists of, meta.json apart: as its meta.json says, or,
// where that says nothing, as Prometheus writes it, what lies there.
func Files(ctx context.Context, bkt objstore.BucketReader, tenant string, meta *Meta) ([]File, error) {
	files := []File{}
	for _, f := range meta.Thanos.Files {
		if f.RelPath != MetaFile {
			files = append(files, f)
		}
	}
	if len(files) > 0 {
		return files, nil
	}
	files = append(files, File{RelPath: IndexFile})
	if len(meta.Thanos.SegmentFiles) > 0 {
		for _, s := range meta.Thanos.SegmentFiles {
			files = append(files, File{RelPath: path.Join(ChunksDir, s)})
		}
		return files, nil
	}
	dir := path.Join(BlockDir(tenant, meta.ULID), ChunksDir) + "/"
	err := bkt.Iter(ctx, dir, func(name string) error {
		if base := path.Base(name); !strings.HasSuffix(name, "/") && !strings.HasPrefix(base, ".") {
			files = append(files, File{RelPath: path.Join(ChunksDir, base)})
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("list %s: %w", dir, err)
	}
	return files, nil
}

// Check compares the sizes of a block's files with what its meta.json says. Where they differ the error is a corrupt
// one.
func Check(ctx context.Context, bkt objstore.BucketReader, tenant string, meta *Meta) error {
	files, err := Files(ctx, bkt, tenant, meta)
	if err != nil {
		return err
	}
	segments := 0
	for _, f := range files {
		if !filepath.IsLocal(filepath.FromSlash(f.RelPath)) {
			return series.Errorf(series.Corrupt, "meta.json lists the file %q", f.RelPath)
		}
		if strings.HasPrefix(f.RelPath, ChunksDir+"/") {
			segments++
		}
		attributes, err := bkt.Attributes(ctx, path.Join(BlockDir(tenant, meta.ULID), f.RelPath))
		switch {
		case bkt.IsObjNotFoundErr(err):
			return series.Errorf(series.Corrupt, "%s is missing", f.RelPath)
		case err != nil:
			return fmt.Errorf("measure %s of block %s: %w", f.RelPath, meta.ULID, err)
		case f.SizeBytes > 0 && attributes.Size != f.SizeBytes:
			return series.Errorf(series.Corrupt, "%s has %d bytes, meta.json says %d", f.RelPath, attributes.Size, f.SizeBytes)
		case attributes.Size == 0:
			return series.Errorf(series.Corrupt, "%s is empty", f.RelPath)
		}
	}
	if segments == 0 && meta.Stats.NumChunks > 0 {
		return series.Errorf(series.Corrupt, "it has %d chunks by its meta.json, and no file of chunks", meta.Stats.NumChunks)
	}
	return nil
}

// Fetch copies a block into dir, a folder that is there and empty. Errors are corrupt where the bucket has not what
// meta.json says, and else unavailable.
func Fetch(ctx context.Context, bkt objstore.BucketReader, tenant string, meta *Meta, dir string) error {
	files, err := Files(ctx, bkt, tenant, meta)
	if err != nil {
		return series.Errorf(series.Unavailable, "fetch block %s: %w", meta.ULID, err)
	}
	if err := os.Mkdir(filepath.Join(dir, ChunksDir), 0o777); err != nil {
		return series.Errorf(series.Unavailable, "make room for block %s: %w", meta.ULID, err)
	}
	for _, f := range files {
		if err := fetchFile(ctx, bkt, tenant, meta, f, dir); err != nil {
			return err
		}
	}
	return WriteMeta(meta, dir)
}

// WriteMeta writes meta.json into the folder of a block's copy.
func WriteMeta(meta *Meta, dir string) error {
	document, err := json.Marshal(meta)
	if err != nil {
		return series.Errorf(series.Internal, "encode meta.json of block %s: %w", meta.ULID, err)
	}
	if err := os.WriteFile(filepath.Join(dir, MetaFile), document, 0o666); err != nil {
		return series.Errorf(series.Unavailable, "write copy of block %s: %w", meta.ULID, err)
	}
	return nil
}

func fetchFile(ctx context.Context, bkt objstore.BucketReader, tenant string, meta *Meta, f File, dir string) error {
	if !filepath.IsLocal(filepath.FromSlash(f.RelPath)) {
		return series.Errorf(series.Corrupt, "fetch block %s: its meta.json lists the file %q", meta.ULID, f.RelPath)
	}
	name := path.Join(BlockDir(tenant, meta.ULID), f.RelPath)
	r, err := bkt.Get(ctx, name)
	if err != nil {
		kind := series.Unavailable
		if bkt.IsObjNotFoundErr(err) {
			kind = kindOfAbsence(ctx, bkt, tenant, meta.ULID)
		}
		return series.Errorf(kind, "fetch %s: %w", name, err)
	}
	defer r.Close()
	n, err := writeFile(filepath.Join(dir, filepath.FromSlash(f.RelPath)), r)
	switch {
	case err != nil:
		return series.Errorf(series.Unavailable, "fetch %s: %w", name, err)
	case f.SizeBytes > 0 && n != f.SizeBytes:
		return series.Errorf(series.Corrupt, "fetch %s: it has %d bytes, meta.json says %d", name, n, f.SizeBytes)
	}
	return nil
}

// kindOfAbsence tells a block that lacks a file, which is corrupt, from one that was deleted meanwhile, whose
// meta.json goes first.
func kindOfAbsence(ctx context.Context, bkt objstore.BucketReader, tenant string, id ulid.ULID) series.Kind {
	if exists, err := bkt.Exists(ctx, path.Join(BlockDir(tenant, id), MetaFile)); err != nil || !exists {
		return series.Unavailable
	}
	return series.Corrupt
}

// writeFile writes and syncs: after a power failure a copy with the right sizes must
// have the right content, too.
func writeFile(name string, r io.Reader) (int64, error) {
	f, err := os.Create(name)
	if err != nil {
		return 0, err
	}
	n, err := io.Copy(f, r)
	if err == nil {
		err = f.Sync()
	}
	return n, errors.Join(err, f.Close())
}
