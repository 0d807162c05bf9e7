package catalog

import (
	"bytes"
	"compress/gzip"
	"context"
	"fmt"
	"io"
	"path"
	"strings"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// Every manifest has a compressed backup in another directory. Without one, a manifest deleted by accident would be
// indistinguishable from an abandoned upload: its block would vanish from queries, and cleanup would delete its files.
//
// INVARIANT: a backup is written after its manifest and deleted before it, so a backup without a manifest is damage.

const backupDir = "backup"

// maxManifestBytes bounds the memory for reading a manifest, which lists all metric and label names of its block. It
// allows for millions of them.
const maxManifestBytes = 1 << 30

// backupName returns the object name of a manifest's backup.
func backupName(manifest string) string {
	return path.Join(backupPrefix(path.Dir(manifest)), path.Base(manifest)+".gz")
}

func backupPrefix(manifestDir string) string {
	return path.Join(path.Dir(manifestDir), backupDir, path.Base(manifestDir))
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
	var backup bytes.Buffer
	w := gzip.NewWriter(&backup)
	_, _ = w.Write(data) // Writing to a bytes.Buffer cannot fail.
	_ = w.Close()
	if err := bucket.WriteObject(ctx, bkt, name, data); err != nil {
		return err
	}
	return bucket.WriteObject(ctx, bkt, backupName(name), backup.Bytes())
}

// readManifest returns a manifest and its JSON. If the manifest is missing or corrupt, it reads the backup and records
// the fault in Manifest.Damage. It returns a not-found error only if neither exists.
func readManifest(ctx context.Context, bkt objstore.BucketReader, name string) (*block.Manifest, []byte, error) {
	data, err := bucket.ReadObject(ctx, bkt, name, maxManifestBytes)
	missing := bkt.IsObjNotFoundErr(err)
	if missing {
		err = series.Errorf(series.Corrupt, "manifest %s is missing", name)
	} else if err == nil {
		var m *block.Manifest
		if m, err = block.DecodeManifest(name, data); err == nil {
			return m, data, nil
		}
	}
	if series.KindOf(err) != series.Corrupt {
		return nil, nil, err
	}
	backup, backupErr := bucket.ReadObject(ctx, bkt, backupName(name), maxManifestBytes)
	if backupErr != nil && (missing || !bkt.IsObjNotFoundErr(backupErr)) {
		return nil, nil, backupErr
	}
	data = gunzip(backup)
	m, backupErr := block.DecodeManifest(name, data)
	if backupErr != nil {
		return nil, nil, err
	}
	m.Damage = fmt.Errorf("%w; using its backup", err)
	return m, data, nil
}

// gunzip returns as much of data as can be decompressed. The hash in a manifest's name detects the rest.
func gunzip(data []byte) []byte {
	r, err := gzip.NewReader(bytes.NewReader(data))
	if err != nil {
		return nil
	}
	data, _ = io.ReadAll(io.LimitReader(r, maxManifestBytes))
	return data
}

// RepairManifest rewrites a manifest and its backup from whichever of them is intact.
func RepairManifest(ctx context.Context, bkt objstore.Bucket, name string) error {
	_, data, err := readManifest(ctx, bkt, name)
	if err != nil {
		return err
	}
	return writeManifest(ctx, bkt, name, data)
}

// Unpublish deletes a manifest and its backup, if they exist. The block's files remain.
func Unpublish(ctx context.Context, bkt objstore.Bucket, name string) error {
	return bucket.Delete(ctx, bkt, backupName(name), name)
}
