package importer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// listFiles returns a TSDB block's files, excluding meta.json. It uses the Thanos section of meta if present and lists
// the bucket otherwise.
func listFiles(ctx context.Context, bkt objstore.BucketReader, meta *bucket.Meta) ([]bucket.File, error) {
	isMeta := func(f bucket.File) bool { return f.RelPath == bucket.MetaFile }
	if files := slices.DeleteFunc(slices.Clone(meta.Thanos.Files), isMeta); len(files) > 0 {
		return files, nil
	}
	names, err := bucket.List(ctx, bkt, path.Join(meta.ULID.String(), bucket.ChunksDir)+"/")
	files := []bucket.File{{RelPath: bucket.IndexFile}}
	for _, name := range names {
		if base := path.Base(name); !strings.HasSuffix(name, "/") && !strings.HasPrefix(base, ".") {
			files = append(files, bucket.File{RelPath: path.Join(bucket.ChunksDir, base)})
		}
	}
	return files, err
}

// statFiles sets b.files and b.bytes. It returns a series.Corrupt error if a file is missing, is empty, or differs in
// size from its entry in meta.json.
func (b *sourceBlock) statFiles(ctx context.Context, bkt objstore.BucketReader) (err error) {
	if b.files, err = listFiles(ctx, bkt, b.Meta); err != nil {
		return err
	}
	for i, f := range b.files {
		if !bucket.ValidName(f.RelPath) {
			return series.Errorf(series.Corrupt, "invalid file path %q in meta.json", f.RelPath)
		}
		attrs, err := bkt.Attributes(ctx, path.Join(b.ULID.String(), f.RelPath))
		switch {
		case bkt.IsObjNotFoundErr(err):
			return series.Errorf(series.Corrupt, "%s is missing", f.RelPath)
		case err != nil:
			return fmt.Errorf("stat %s of block %s: %w", f.RelPath, b.ULID, err)
		// SizeBytes is 0 if meta.json does not give the size.
		case f.SizeBytes > 0 && attrs.Size != f.SizeBytes:
			return series.Errorf(series.Corrupt, "%s has %d bytes, expected %d", f.RelPath, attrs.Size, f.SizeBytes)
		case attrs.Size == 0:
			return series.Errorf(series.Corrupt, "%s is empty", f.RelPath)
		}
		b.files[i].SizeBytes = attrs.Size
		b.bytes += attrs.Size
	}
	isSegment := func(f bucket.File) bool { return strings.HasPrefix(f.RelPath, bucket.ChunksDir+"/") }
	if b.Stats.NumChunks > 0 && !slices.ContainsFunc(b.files, isSegment) {
		return series.Errorf(series.Corrupt, "meta.json reports %d chunks, but no chunk files exist", b.Stats.NumChunks)
	}
	return nil
}

// download copies b into dir, which must be empty. It returns a series.Corrupt error if a file has changed since
// statFiles, and a series.Unavailable error if the transfer fails.
func (b *sourceBlock) download(ctx context.Context, bkt objstore.BucketReader, dir string) error {
	if err := os.Mkdir(filepath.Join(dir, bucket.ChunksDir), 0o777); err != nil {
		return err
	}
	for _, f := range b.files {
		name := path.Join(b.ULID.String(), f.RelPath)
		n, err := downloadFile(ctx, bkt, name, filepath.Join(dir, filepath.FromSlash(f.RelPath)))
		switch {
		case bkt.IsObjNotFoundErr(err):
			return series.Errorf(series.Corrupt, "fetch %s: %w", name, err)
		case err != nil:
			return series.Errorf(series.Unavailable, "fetch %s: %w", name, err)
		case n != f.SizeBytes:
			return series.Errorf(series.Corrupt, "fetch %s: got %d bytes, expected %d", name, n, f.SizeBytes)
		}
	}
	return bucket.WriteMeta(b.Meta, dir)
}

func downloadFile(ctx context.Context, bkt objstore.BucketReader, object, name string) (int64, error) {
	r, err := bkt.Get(ctx, object)
	if err != nil {
		return 0, err
	}
	defer r.Close()
	f, err := os.Create(name)
	if err != nil {
		return 0, err
	}
	n, err := io.Copy(f, r)
	return n, errors.Join(err, f.Close())
}
