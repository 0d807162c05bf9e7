package catalog

import (
	"context"
	"errors"
	"fmt"
	"path"
	"path/filepath"
	"slices"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
)

// Upload uploads a block's files from dir, and then calls Publish.
func (c *Catalog) Upload(ctx context.Context, tenant, dir string, m *block.Manifest, edit Edit) (*Version, error) {
	for _, file := range m.AllFiles() {
		if err := UploadFile(ctx, c.Bucket, tenant, dir, file); err != nil {
			return nil, err
		}
	}
	return c.Publish(ctx, tenant, m, edit)
}

// UploadFile uploads one block file from dir and verifies its size in the bucket.
func UploadFile(ctx context.Context, bkt objstore.Bucket, tenant, dir string, file block.File) error {
	name := path.Join(block.TenantPrefix(tenant), file.Name)
	if err := bucket.UploadFile(ctx, bkt, filepath.Join(dir, path.Base(file.Name)), name); err != nil {
		return err
	}
	attrs, err := bkt.Attributes(ctx, name)
	if err != nil {
		return fmt.Errorf("verify upload of %s: %w", name, err)
	}
	if attrs.Size != file.Bytes {
		return fmt.Errorf("verify upload of %s: size is %d bytes, want %d", name, attrs.Size, file.Bytes)
	}
	return nil
}

// ErrAbandoned means that an upload took so long that its files were taken for orphans. It must start again.
var ErrAbandoned = errors.New("some of the block's files were deleted after their upload")

// Publish uploads the manifest of a block whose files are in the bucket, and adds the block to the commit that edit
// returns. It gives m its ID and its name before it calls edit.
func (c *Catalog) Publish(ctx context.Context, tenant string, m *block.Manifest, edit Edit) (*Version, error) {
	if err := c.Create(ctx, tenant); err != nil {
		return nil, err
	}
	if err := c.UploadManifest(ctx, tenant, m); err != nil {
		return nil, err
	}
	return c.Add(ctx, tenant, []*block.Manifest{m}, edit)
}

// Create makes a tenant's first commit, unless it exists. It must precede the upload of any manifest.
// Readers take manifests without any commit for a sign that the catalog has been lost; see lastCommit.
func (c *Catalog) Create(ctx context.Context, tenant string) error {
	v, err := c.Read(ctx, tenant)
	if err != nil {
		return err
	}
	if v.Number > 0 {
		return nil
	}
	_, err = c.Update(ctx, tenant, func(v *Version) (*Commit, error) {
		if v.Number > 0 {
			return nil, nil
		}
		return &Commit{Kind: KindCreate, Reason: "new tenant"}, nil
	})
	return err
}

// UploadManifest gives m a new ID and name, and uploads it.
func (c *Catalog) UploadManifest(ctx context.Context, tenant string, m *block.Manifest) error {
	seen := c.LastSeen(tenant)
	m.ID = c.newID()
	// If the catalog is ever found without this commit, it has been rolled back.
	m.After = block.CommitRef{Epoch: seen.Epoch, Number: seen.Number, ID: seen.ID}
	data, err := m.Encode(tenant)
	if err != nil {
		return err
	}
	return writeManifest(ctx, c.Bucket, m.Name(), data)
}

// Add is like Publish for blocks, or days of monthly ones, whose manifests are in the bucket too.
func (c *Catalog) Add(ctx context.Context, tenant string, blocks []*block.Manifest, edit Edit) (*Version, error) {
	// Deleting an object takes three steps: a commit lists it in Version.Garbage, it is deleted, and a second commit
	// takes it off the list and advances Version.Swept.
	// When Update retries, it is therefore enough to look for the objects again if Swept has changed.
	sweptAtLastCheck := int64(-1)
	return c.Update(ctx, tenant, func(v *Version) (*Commit, error) {
		// An object is deleted only while it is garbage. One that exists and is not in v.Garbage therefore survives
		// any commit on top of v, however long this writer or a compactor is paused.
		garbage := setOf(v.Garbage)
		for _, m := range blocks {
			if slices.ContainsFunc(m.Objects(tenant), func(name string) bool { return garbage[name] }) {
				return nil, ErrAbandoned
			}
			if sweptAtLastCheck == v.Swept {
				continue
			}
			present, err := Present(ctx, c.Bucket, tenant, m)
			if err != nil {
				return nil, err
			}
			if !present {
				return nil, ErrAbandoned
			}
		}
		sweptAtLastCheck = v.Swept

		commit, err := edit(v)
		if commit != nil {
			commit.Add = Refs(blocks...)
		}
		return commit, err
	})
}
