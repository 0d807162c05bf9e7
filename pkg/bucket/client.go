// Package bucket opens and probes object storage, classifies read errors, and reads TSDB blocks stored in the Thanos
// layout.
//
// Clients opened by this package upload objects atomically and never return a truncated response as a complete object.
// Their calls fail after a minute without progress, so callers need a timeout only to meet a deadline of their own.
package bucket

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"strings"

	kitlog "github.com/go-kit/log"
	"github.com/prometheus/prometheus/tsdb/fileutil"
	"github.com/thanos-io/objstore"
	"github.com/thanos-io/objstore/providers/azure"
	"github.com/thanos-io/objstore/providers/filesystem"
	"github.com/thanos-io/objstore/providers/gcs"
	"github.com/thanos-io/objstore/providers/s3"
)

// Client is an open bucket.
type Client struct {
	objstore.Bucket
	// LocalDir is the root directory of a filesystem bucket, whose files can be read in place. It is empty otherwise.
	LocalDir string
	// Location identifies the bucket in messages by its type, name and prefix.
	Location string
	// Endpoint is the configured server or storage account, if any.
	Endpoint string

	watched *watchedBucket
}

// OpenDir opens a local directory as a bucket, creating it if necessary.
func OpenDir(dir string) (*Client, error) {
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return nil, fmt.Errorf("create bucket directory: %w", err)
	}
	bkt, err := filesystem.NewBucket(dir)
	if err != nil {
		return nil, fmt.Errorf("open bucket directory %s: %w", dir, err)
	}
	abs, err := filepath.Abs(dir)
	if err != nil {
		return nil, fmt.Errorf("resolve bucket directory %s: %w", dir, err)
	}
	info, err := os.Stat(abs)
	if err != nil {
		return nil, fmt.Errorf("stat bucket directory: %w", err)
	}
	return newClient(&fsBucket{Bucket: bkt, root: abs, info: info}, abs), nil
}

// Open opens a bucket from a YAML configuration in the Thanos objstore format. It rejects unknown keys. Neither its
// errors nor those of the bucket contain credentials.
func Open(ctx context.Context, data []byte) (*Client, error) {
	cfg, err := parseConfig(data)
	if err != nil {
		return nil, fmt.Errorf("parse bucket configuration: %w", err)
	}
	client, err := openProvider(ctx, cfg, withProgress)
	if err != nil {
		return nil, err
	}
	client.Location = cfg.kind + " " + client.Name()
	client.Endpoint = strings.Trim(cfg.public["storage_account"]+"."+cfg.public["endpoint"], ".")
	if cfg.prefix != "" {
		client.Location += "/" + cfg.prefix
		client.Bucket = objstore.NewPrefixedBucket(client.Bucket, cfg.prefix)
	}
	if client.LocalDir == "" {
		client.Bucket = CacheListings(client.Bucket)
	} else {
		client.LocalDir = filepath.Join(client.LocalDir, filepath.FromSlash(cfg.prefix))
	}
	return client, nil
}

func openProvider(ctx context.Context, cfg *config, wrap func(http.RoundTripper) http.RoundTripper) (*Client, error) {
	var bkt objstore.Bucket
	var err error
	switch cfg.kind {
	case "S3":
		bkt, err = s3.NewBucket(kitlog.NewNopLogger(), cfg.provider, "varve", wrap)
	case "GCS":
		bkt, err = gcs.NewBucket(ctx, kitlog.NewNopLogger(), cfg.provider, "varve", wrap)
	case "AZURE":
		bkt, err = azure.NewBucket(kitlog.NewNopLogger(), cfg.provider, "varve", wrap)
	default:
		return OpenDir(cfg.public["directory"])
	}
	if err != nil {
		return nil, fmt.Errorf("open %s bucket: %w", cfg.kind, cfg.redact(err))
	}
	return newClient(remoteBucket{bkt, cfg.redactor}, ""), nil
}

// fsBucket adds atomic, crash-safe uploads and unmount detection to objstore's filesystem provider.
type fsBucket struct {
	*filesystem.Bucket
	root string
	info os.FileInfo // identity of root when it was opened
}

// checkRoot returns an error if the root directory has been removed or replaced, as happens on unmount. Otherwise reads
// would see the mount point as an empty bucket, and the next mount would hide any objects uploaded in the meantime.
func (b *fsBucket) checkRoot(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	info, err := os.Stat(b.root)
	if err == nil && !os.SameFile(b.info, info) {
		err = errors.New("directory replaced since startup; if that was intended, restart Varve")
	}
	if err != nil {
		// Do not wrap err, or IsObjNotFoundErr would report a missing object.
		return fmt.Errorf("access bucket directory %s (is it mounted?): %v", b.root, err)
	}
	return nil
}

func (b *fsBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if err := b.checkRoot(ctx); err != nil {
		return nil, err
	}
	return b.Bucket.Get(ctx, name)
}

func (b *fsBucket) Exists(ctx context.Context, name string) (bool, error) {
	if err := b.checkRoot(ctx); err != nil {
		return false, err
	}
	return b.Bucket.Exists(ctx, name)
}

func (b *fsBucket) Attributes(ctx context.Context, name string) (objstore.ObjectAttributes, error) {
	if err := b.checkRoot(ctx); err != nil {
		return objstore.ObjectAttributes{}, err
	}
	return b.Bucket.Attributes(ctx, name)
}

// IsObjNotFoundErr unwraps err, unlike the provider's implementation.
func (b *fsBucket) IsObjNotFoundErr(err error) bool { return errors.Is(err, fs.ErrNotExist) }

func (b *fsBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if err := b.checkRoot(ctx); err != nil {
		return err
	}
	path := filepath.Join(b.root, filepath.FromSlash(name))
	if err := mkdirSynced(filepath.Dir(path)); err != nil {
		return fmt.Errorf("create directory for object %s: %w", name, err)
	}
	if objstore.ApplyObjectUploadOptions(o...).IfNotExists {
		return writeAtomic(ctx, path, r, linkSynced)
	}
	return writeAtomic(ctx, path, r, fileutil.Rename)
}

func (b *fsBucket) IsConditionNotMetErr(err error) bool { return errors.Is(err, fs.ErrExist) }

// ErrNotDurable means that an object has been created and is visible, but may not survive a crash of the host.
var ErrNotDurable = errors.New("sync directory")

// linkSynced is like fileutil.Rename, but fails if to exists. Unlike O_EXCL, link(2) never shows a partial file.
func linkSynced(from, to string) error {
	if err := os.Link(from, to); err != nil {
		return err
	}
	os.Remove(from)
	return syncDir(filepath.Dir(to))
}

// mkdirSynced is like os.MkdirAll, but the new directories survive a crash of the host.
func mkdirSynced(dir string) error {
	if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := mkdirSynced(filepath.Dir(dir)); err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return err
	}
	return syncDir(filepath.Dir(dir))
}

func syncDir(dir string) error {
	f, err := fileutil.OpenDir(dir)
	if err == nil {
		err = errors.Join(f.Sync(), f.Close())
	}
	if err != nil {
		return fmt.Errorf("%w: %w", ErrNotDurable, err)
	}
	return nil
}

// Delete removes the object and any empty parent directories. It replaces the provider's implementation, which can
// accidentally remove an object that is concurrently uploaded into one of those directories.
func (b *fsBucket) Delete(ctx context.Context, name string) error {
	if err := b.checkRoot(ctx); err != nil {
		return err
	}
	path := filepath.Join(b.root, filepath.FromSlash(name))
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("delete object %s: %w", name, err)
	}
	for dir := filepath.Dir(path); len(dir) > len(b.root); dir = filepath.Dir(dir) {
		if os.Remove(dir) != nil {
			break // not empty
		}
	}
	return nil
}

// IterWithAttributes buffers the listing before calling f, so that it can restart if a concurrent deletion makes the
// provider's iteration fail.
func (b *fsBucket) IterWithAttributes(
	ctx context.Context, dir string, f func(objstore.IterObjectAttributes) error, options ...objstore.IterOption,
) error {
	if err := b.checkRoot(ctx); err != nil {
		return err
	}
	objects, err := listAll(ctx, b.Bucket, dir, options)
	for attempt := 0; errors.Is(err, fs.ErrNotExist) && attempt < 10; attempt++ {
		objects, err = listAll(ctx, b.Bucket, dir, options)
	}
	for i := 0; i < len(objects) && err == nil; i++ {
		err = f(objects[i])
	}
	return err
}

type listing = []objstore.IterObjectAttributes

// listAll returns a whole listing.
func listAll(
	ctx context.Context, bkt objstore.BucketReader, dir string, options []objstore.IterOption,
) (objects listing, err error) {
	collect := func(o objstore.IterObjectAttributes) error {
		noteProgress(ctx)
		objects = append(objects, o)
		return nil
	}
	err = bkt.IterWithAttributes(ctx, dir, collect, options...)
	return objects, err
}

// TempPrefix starts the base name of an unfinished upload to a directory.
const TempPrefix = ".uploading-"

// writeAtomic writes r to a temporary file, syncs it and moves it to path.
func writeAtomic(ctx context.Context, path string, r io.Reader, move func(from, to string) error) error {
	f, err := os.CreateTemp(filepath.Dir(path), TempPrefix+"*")
	if err != nil {
		return fmt.Errorf("create temporary file: %w", err)
	}
	err = errors.Join(f.Chmod(0o644), copySynced(f, progressReader{io.NopCloser(r), ctx}), f.Close())
	if err = cmp.Or(err, ctx.Err()); err == nil { // An abandoned upload must not replace a later one.
		err = move(f.Name(), path)
	}
	if err != nil {
		os.Remove(f.Name())
		return fmt.Errorf("write %s: %w", path, err)
	}
	return nil
}

// copySynced copies r to f. It syncs in steps, because one long sync would look like a stall.
func copySynced(f *os.File, r io.Reader) error {
	const step = 16 << 20
	for {
		n, err := io.Copy(f, io.LimitReader(r, step))
		if err == nil {
			err = f.Sync()
		}
		if err != nil || n < step {
			return err
		}
	}
}
