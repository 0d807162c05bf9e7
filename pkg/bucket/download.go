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

// ListTSDBFiles returns a TSDB block's files, excluding meta.json. It uses the Thanos section of meta if present and
// lists the bucket otherwise.
func ListTSDBFiles(ctx context.Context, bkt objstore.BucketReader, meta *Meta) ([]File, error) {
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
	dir := path.Join(meta.ULID.String(), ChunksDir) + "/"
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

// CheckTSDBFiles returns a series.Corrupt error if a file of a TSDB block is missing, is empty, or differs in size from
// its entry in meta.
func CheckTSDBFiles(ctx context.Context, bkt objstore.BucketReader, meta *Meta) error {
	files, err := ListTSDBFiles(ctx, bkt, meta)
	if err != nil {
		return err
	}
	segments := 0
	for _, f := range files {
		if !filepath.IsLocal(filepath.FromSlash(f.RelPath)) {
			return series.Errorf(series.Corrupt, "invalid file path %q in meta.json", f.RelPath)
		}
		if strings.HasPrefix(f.RelPath, ChunksDir+"/") {
			segments++
		}
		attrs, err := bkt.Attributes(ctx, path.Join(meta.ULID.String(), f.RelPath))
		switch {
		case bkt.IsObjNotFoundErr(err):
			return series.Errorf(series.Corrupt, "%s is missing", f.RelPath)
		case err != nil:
			return fmt.Errorf("stat %s of block %s: %w", f.RelPath, meta.ULID, err)
		case f.SizeBytes > 0 && attrs.Size != f.SizeBytes:
			return series.Errorf(series.Corrupt, "%s has %d bytes, expected %d", f.RelPath, attrs.Size, f.SizeBytes)
		case attrs.Size == 0:
			return series.Errorf(series.Corrupt, "%s is empty", f.RelPath)
		}
	}
	if segments == 0 && meta.Stats.NumChunks > 0 {
		return series.Errorf(series.Corrupt, "meta.json reports %d chunks, but no chunk files exist", meta.Stats.NumChunks)
	}
	return nil
}

// DownloadTSDBBlock copies a TSDB block into dir, which must exist and be empty. It returns a series.Corrupt error if
// the files do not match meta and a series.Unavailable error if the transfer fails.
func DownloadTSDBBlock(ctx context.Context, bkt objstore.BucketReader, meta *Meta, dir string) error {
	files, err := ListTSDBFiles(ctx, bkt, meta)
	if err != nil {
		return series.Errorf(series.Unavailable, "fetch block %s: %w", meta.ULID, err)
	}
	if err := os.Mkdir(filepath.Join(dir, ChunksDir), 0o777); err != nil {
		return series.Errorf(series.Unavailable, "create chunks directory for block %s: %w", meta.ULID, err)
	}
	for _, f := range files {
		if err := downloadFile(ctx, bkt, meta, f, dir); err != nil {
			return err
		}
	}
	return WriteMeta(meta, dir)
}

// WriteMeta writes meta to dir/meta.json.
func WriteMeta(meta *Meta, dir string) error {
	data, err := json.Marshal(meta)
	if err != nil {
		return series.Errorf(series.Internal, "encode meta.json of block %s: %w", meta.ULID, err)
	}
	if err := os.WriteFile(filepath.Join(dir, MetaFile), data, 0o666); err != nil {
		return series.Errorf(series.Unavailable, "write meta.json of block %s: %w", meta.ULID, err)
	}
	return nil
}

func downloadFile(ctx context.Context, bkt objstore.BucketReader, meta *Meta, f File, dir string) error {
	if !filepath.IsLocal(filepath.FromSlash(f.RelPath)) {
		return series.Errorf(series.Corrupt, "fetch block %s: invalid file path %q in meta.json", meta.ULID, f.RelPath)
	}
	name := path.Join(meta.ULID.String(), f.RelPath)
	r, err := bkt.Get(ctx, name)
	if err != nil {
		kind := series.Unavailable
		if bkt.IsObjNotFoundErr(err) {
			kind = missingFileKind(ctx, bkt, meta.ULID)
		}
		return series.Errorf(kind, "fetch %s: %w", name, err)
	}
	defer r.Close()
	n, err := writeFile(filepath.Join(dir, filepath.FromSlash(f.RelPath)), r)
	switch {
	case err != nil:
		return series.Errorf(series.Unavailable, "fetch %s: %w", name, err)
	case f.SizeBytes > 0 && n != f.SizeBytes:
		return series.Errorf(series.Corrupt, "fetch %s: got %d bytes, expected %d", name, n, f.SizeBytes)
	}
	return nil
}

// missingFileKind returns the error kind for a missing file of a block. Deleting a block removes meta.json first, so
// the block is corrupt only if meta.json still exists.
func missingFileKind(ctx context.Context, bkt objstore.BucketReader, id ulid.ULID) series.Kind {
	if exists, err := bkt.Exists(ctx, path.Join(id.String(), MetaFile)); err != nil || !exists {
		return series.Unavailable
	}
	return series.Corrupt
}

// writeFile copies r to a file and syncs it.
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
