package bucket

import (
	"bytes"
	"context"
	"fmt"
	"path"
	"slices"
	"strings"

	kitlog "github.com/go-kit/log"
	"github.com/thanos-io/objstore"
)

// List returns the names in a directory of the bucket. Those of subdirectories end in a slash.
func List(ctx context.Context, bkt objstore.BucketReader, dir string, o ...objstore.IterOption) ([]string, error) {
	var names []string
	err := bkt.Iter(ctx, dir, func(name string) error {
		names = append(names, name)
		return nil
	}, o...)
	if err != nil {
		return nil, fmt.Errorf("list %s: %w", dir, err)
	}
	return names, nil
}

// IsJSON reports whether a listed name is that of a JSON object. Hidden files are not: macOS, for example, keeps the
// attributes of "a.json" in "._a.json".
func IsJSON(name string) bool {
	return path.Ext(name) == ".json" && !strings.HasPrefix(path.Base(name), ".")
}

// WriteObject creates or replaces an object.
func WriteObject(ctx context.Context, bkt objstore.Bucket, name string, data []byte) error {
	if err := bkt.Upload(ctx, name, bytes.NewReader(data)); err != nil {
		return fmt.Errorf("upload %s: %w", name, err)
	}
	return nil
}

// IsDeletedSinceListing reports whether err, from reading a listed object, means that it has been deleted since. An
// object that the store does not find but still lists is unreadable, and must not be taken for deleted.
func IsDeletedSinceListing(ctx context.Context, bkt objstore.BucketReader, name string, err error) bool {
	if err == nil || !bkt.IsObjNotFoundErr(err) {
		return false
	}
	names, err := List(WithoutCache(ctx), bkt, path.Dir(name)+"/")
	return err == nil && !slices.Contains(names, name)
}

// Delete deletes those of the objects that exist, in order.
func Delete(ctx context.Context, bkt objstore.Bucket, names ...string) error {
	for _, name := range names {
		if err := bkt.Delete(ctx, name); err != nil && !bkt.IsObjNotFoundErr(err) {
			return fmt.Errorf("delete %s: %w", name, err)
		}
	}
	return nil
}

// UploadFile uploads the local file src as the object dst.
func UploadFile(ctx context.Context, bkt objstore.Bucket, src, dst string) error {
	return objstore.UploadFile(ctx, kitlog.NewNopLogger(), bkt, src, dst)
}
