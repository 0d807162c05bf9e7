package catalog

import (
	"context"
	"fmt"
	"path"
	"path/filepath"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
)

// Upload uploads a block's files from dir and then publishes its manifest. It must finish within MaxUploadDuration.
func Upload(ctx context.Context, bkt objstore.Bucket, tenant, dir string, m *block.Manifest) error {
	for _, file := range m.Files() {
		if err := UploadFile(ctx, bkt, tenant, dir, file); err != nil {
			return err
		}
	}
	return Publish(ctx, bkt, tenant, m)
}

// MaxUploadDuration is the time allowed between uploading a file and publishing its manifest. After that, compactors
// may delete the file as an orphan.
const MaxUploadDuration = time.Hour

// UploadFile uploads one block file from dir and verifies its size in the bucket.
func UploadFile(ctx context.Context, bkt objstore.Bucket, tenant, dir string, file block.File) error {
	name := path.Join(block.TenantPrefix(tenant), file.Name)
	if err := bucket.UploadFile(ctx, bkt, filepath.Join(dir, path.Base(file.Name)), name); err != nil {
		return err
	}
	attrs, err := bkt.Attributes(ctx, name)
	if err == nil && attrs.Size != file.Bytes {
		err = fmt.Errorf("size is %d bytes, want %d", attrs.Size, file.Bytes)
	}
	if err != nil {
		return fmt.Errorf("verify upload of %s: %w", name, err)
	}
	return nil
}

// Publish uploads the manifest, which makes the block visible to readers. All of its files must already be uploaded.
func Publish(ctx context.Context, bkt objstore.Bucket, tenant string, m *block.Manifest) error {
	data, err := m.Encode(tenant)
	if err != nil {
		return err
	}
	return writeManifest(ctx, bkt, m.Name(), data)
}
