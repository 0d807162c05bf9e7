package catalog

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"path"
	"strings"

	"github.com/klauspost/compress/gzip"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// Every manifest has a compressed backup in another directory, because losing it would make all of its files useless.
const backupDir = "backup"

// maxManifestBytes bounds the memory for reading a manifest, which lists all metric and label names of its block. It
// allows for millions of them.
const maxManifestBytes = 1 << 30

// backupName returns the object name of a manifest's backup: a/b/m.json has a/backup/b/m.json.gz.
func backupName(manifest string) string {
	dir := path.Dir(manifest)
	return path.Join(path.Dir(dir), backupDir, path.Base(dir), path.Base(manifest)+".gz")
}

// BackupOf returns the name of the manifest that an object of the tenant is the backup of, if it is one.
func BackupOf(tenant, object string) (manifest string, ok bool) {
	manifest = path.Join(block.TenantPrefix(tenant), path.Base(path.Dir(object)), path.Base(object))
	manifest = strings.TrimSuffix(manifest, ".gz")
	return manifest, backupName(manifest) == object
}

// writeManifest uploads a manifest's JSON and its backup.
func writeManifest(ctx context.Context, bkt objstore.Bucket, name string, data []byte) error {
	if len(data) > maxManifestBytes {
		return fmt.Errorf("upload %s: its %d bytes of metric and label names exceed the limit", name, len(data))
	}
	if err := bucket.WriteObject(ctx, bkt, name, data); err != nil {
		return err
	}
	return bucket.WriteObject(ctx, bkt, backupName(name), compress(data))
}

// readManifest returns a manifest and its JSON. If the manifest is missing or corrupt, it reads the backup and records
// the fault in Manifest.Damage. If neither is intact, it returns a series.Corrupt error.
func readManifest(
	ctx context.Context, bkt objstore.BucketReader, name string, decode DecodeFunc,
) (*block.Manifest, []byte, error) {
	var data []byte
	m, err := bucket.DecodeObject(ctx, bkt, name, maxManifestBytes, func(content []byte) (*block.Manifest, error) {
		data = content
		return decode(name, data)
	})
	if err == nil {
		return m, data, nil
	}
	if bkt.IsObjNotFoundErr(err) {
		err = series.Errorf(series.Corrupt, "manifest %s is missing", name)
	}
	if series.KindOf(err) != series.Corrupt {
		return nil, nil, err
	}

	backup, backupErr := bucket.ReadObject(ctx, bkt, backupName(name), maxManifestBytes)
	if backupErr != nil && !bkt.IsObjNotFoundErr(backupErr) {
		return nil, nil, backupErr
	}
	data, _ = decompress(backup) // The hash in the manifest's name detects any fault.
	m, backupErr = decode(name, data)
	if errors.Is(backupErr, block.ErrUnsupportedVersion) { // A rebuild must not take the block for lost.
		return nil, nil, backupErr
	}
	if backupErr != nil {
		return nil, nil, err
	}
	m.Damage = fmt.Errorf("%w; using its backup", err)
	return m, data, nil
}

func compress(data []byte) []byte {
	var buf bytes.Buffer
	// Most inputs are far smaller than the tables that other levels allocate.
	w, _ := gzip.NewWriterLevel(&buf, gzip.StatelessCompression)
	_, _ = w.Write(data) // Writing to a bytes.Buffer cannot fail.
	_ = w.Close()
	return buf.Bytes()
}

func decompress(data []byte) ([]byte, error) {
	r, err := gzip.NewReader(bytes.NewReader(data))
	if err != nil {
		return nil, err
	}
	return io.ReadAll(io.LimitReader(r, maxManifestBytes))
}

// RepairManifest rewrites a manifest and its backup from whichever of them is intact.
func RepairManifest(ctx context.Context, bkt objstore.Bucket, name string) error {
	return CopyManifest(ctx, bkt, bkt, name)
}

// CopyManifest is like RepairManifest, but writes to another bucket.
func CopyManifest(ctx context.Context, src, dst objstore.Bucket, name string) error {
	_, data, err := readManifest(ctx, src, name, block.DecodeManifest)
	if err != nil {
		return err
	}
	return writeManifest(ctx, dst, name, data)
}

// ReadManifest returns a manifest, whether or not a commit has added it. If it is lost, the error is series.Corrupt.
func ReadManifest(ctx context.Context, bkt objstore.BucketReader, name string) (*block.Manifest, error) {
	return ReadManifestWith(ctx, bkt, name, block.DecodeManifest)
}

// DecodeFunc is block.DecodeManifest, or a function that calls it.
type DecodeFunc func(name string, data []byte) (*block.Manifest, error)

// ReadManifestWith is like ReadManifest, for a caller that schedules the decoding apart from the I/O.
func ReadManifestWith(
	ctx context.Context, bkt objstore.BucketReader, name string, decode DecodeFunc,
) (*block.Manifest, error) {
	m, _, err := readManifest(ctx, bkt, name, decode)
	return m, err
}

// DeleteObjects deletes objects, and the backups of those that are manifests. Manifests go first, because a rebuild of
// the catalog would take a manifest without its files for a corrupt block.
func DeleteObjects(ctx context.Context, bkt objstore.Bucket, names []string) error {
	var manifests, files []string
	for _, name := range names {
		if block.IsManifest(name) {
			manifests = append(manifests, backupName(name), name)
		} else {
			files = append(files, name)
		}
	}
	return bucket.Delete(ctx, bkt, append(manifests, files...)...)
}
