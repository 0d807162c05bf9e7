package bucket

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"path"
	"slices"
	"strings"
	"syscall"

	"github.com/thanos-io/objstore"
)

// TempPrefix starts the base name of an unfinished upload to a directory.
const TempPrefix = ".uploading-"

// ErrNotDurable means that an object has been created and is visible, but may not survive a crash of the host.
var ErrNotDurable = errors.New("sync directory")

// dirBucket stores objects as files. Unlike objstore's filesystem provider, it makes uploads crash-safe, notices an
// unmount, and reaches files only through os.Root, so that neither a name nor a symbolic link leads out of dir.
type dirBucket struct {
	dir string
	// opened identifies dir as of OpenDir. If it is nil, a missing directory reads as an empty bucket.
	opened os.FileInfo
}

// openRoot opens the directory for one call. A root that stayed open would keep its file system from being unmounted.
//
// It fails if the directory has been removed or replaced, as happens on unmount. Otherwise reads would see the mount
// point as an empty bucket, and the next mount would hide any objects uploaded in the meantime.
func (b *dirBucket) openRoot(ctx context.Context) (*os.Root, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	root, err := os.OpenRoot(b.dir)
	if b.opened == nil {
		return root, err
	}
	if err != nil {
		return nil, b.errUnmounted(err)
	}
	info, err := root.Stat(".")
	if err != nil {
		root.Close()
		return nil, b.errUnmounted(err)
	}
	if !os.SameFile(b.opened, info) {
		root.Close()
		return nil, b.errUnmounted(errors.New("directory replaced since startup; if that was intended, restart Varve"))
	}
	return root, nil
}

// errUnmounted does not wrap its cause, or IsObjNotFoundErr would report a missing object.
func (b *dirBucket) errUnmounted(cause error) error {
	return fmt.Errorf("access bucket directory %s (is it mounted?): %v", b.dir, cause)
}

func (b *dirBucket) open(ctx context.Context, name string) (*os.File, error) {
	root, err := b.openRoot(ctx)
	if err != nil {
		return nil, err
	}
	defer root.Close()
	return root.Open(name)
}

func (b *dirBucket) stat(ctx context.Context, name string) (os.FileInfo, error) {
	root, err := b.openRoot(ctx)
	if err != nil {
		return nil, err
	}
	defer root.Close()
	return root.Stat(name)
}

// Get returns an *os.File; see OpenFile.
func (b *dirBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	f, err := b.open(ctx, name)
	if err != nil {
		return nil, err
	}
	return f, nil
}

func (b *dirBucket) GetRange(ctx context.Context, name string, off, length int64) (io.ReadCloser, error) {
	f, err := b.open(ctx, name)
	if err != nil {
		return nil, err
	}
	if length < 0 {
		length = math.MaxInt64
	}
	return struct {
		io.Reader
		io.Closer
	}{io.NewSectionReader(f, off, length), f}, nil
}

func (b *dirBucket) Exists(ctx context.Context, name string) (bool, error) {
	info, err := b.stat(ctx, name)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	return !info.IsDir(), nil
}

func (b *dirBucket) Attributes(ctx context.Context, name string) (objstore.ObjectAttributes, error) {
	info, err := b.stat(ctx, name)
	if err != nil {
		return objstore.ObjectAttributes{}, err
	}
	return objstore.ObjectAttributes{Size: info.Size(), LastModified: info.ModTime()}, nil
}

func (b *dirBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	root, err := b.openRoot(ctx)
	if err != nil {
		return err
	}
	defer root.Close()
	if err := mkdirSynced(root, path.Dir(name)); err != nil {
		return fmt.Errorf("create directory in %s: %w", b.dir, err)
	}
	publish := root.Rename
	if objstore.ApplyObjectUploadOptions(o...).IfNotExists {
		publish = root.Link // It fails if the object exists. Unlike O_EXCL, it never shows an incomplete file.
	}
	if err := writeAtomic(ctx, root, name, r, publish); err != nil {
		return fmt.Errorf("write %s: %w", path.Join(b.dir, name), err)
	}
	return syncDir(root, path.Dir(name))
}

// writeAtomic writes r to a temporary file, syncs it and publishes it under name.
func writeAtomic(
	ctx context.Context, root *os.Root, name string, r io.Reader, publish func(from, to string) error,
) error {
	temp := path.Join(path.Dir(name), TempPrefix+rand.Text())
	f, err := root.OpenFile(temp, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
	if err != nil {
		return err
	}
	defer root.Remove(temp) //nolint:errcheck // It is gone after a rename, and the compactor removes leftovers.

	chmodErr := f.Chmod(0o644) // Overrides the umask.
	copyErr := copySynced(f, progressReader{ReadCloser: io.NopCloser(r), ctx: ctx})
	if err := errors.Join(chmodErr, copyErr, f.Close()); err != nil {
		return err
	}
	if err := ctx.Err(); err != nil {
		return err // watchedBucket may have given up on this upload, which must not replace a later one.
	}
	return publish(temp, name)
}

// copySynced copies r to f. It syncs in steps, because watchedBucket sees only reads of r as progress, and would
// take one long sync for a stall.
func copySynced(f *os.File, r io.Reader) error {
	const step = 16 << 20
	for {
		n, err := io.Copy(f, io.LimitReader(r, step))
		if err != nil {
			return err
		}
		if err := f.Sync(); err != nil {
			return err
		}
		if n < step {
			return nil
		}
	}
}

// mkdirSynced is like root.MkdirAll, but the new directories survive a crash of the host.
func mkdirSynced(root *os.Root, dir string) error {
	if _, err := root.Stat(dir); dir == "." || !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := mkdirSynced(root, path.Dir(dir)); err != nil {
		return err
	}
	if err := root.MkdirAll(dir, 0o777); err != nil {
		return err
	}
	return syncDir(root, path.Dir(dir))
}

func syncDir(root *os.Root, dir string) error {
	f, err := root.Open(dir)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrNotDurable, err)
	}
	defer f.Close()
	if err := f.Sync(); err != nil {
		return fmt.Errorf("%w: %w", ErrNotDurable, err)
	}
	return nil
}

// Delete removes the object and any empty parent directories.
func (b *dirBucket) Delete(ctx context.Context, name string) error {
	root, err := b.openRoot(ctx)
	if err != nil {
		return err
	}
	defer root.Close()
	if err := root.Remove(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	for dir := path.Dir(name); dir != "."; dir = path.Dir(dir) {
		// Remove fails for a directory with files, but not for a symbolic link to one.
		if info, err := root.Lstat(dir); err != nil || !info.IsDir() {
			break
		}
		if err := root.Remove(dir); err != nil {
			break
		}
	}
	return nil
}

func (b *dirBucket) Iter(ctx context.Context, dir string, f func(string) error, o ...objstore.IterOption) error {
	return b.IterWithAttributes(ctx, dir, func(a objstore.IterObjectAttributes) error { return f(a.Name) }, o...)
}

func (b *dirBucket) IterWithAttributes(
	ctx context.Context, dir string, f func(objstore.IterObjectAttributes) error, o ...objstore.IterOption,
) error {
	root, err := b.openRoot(ctx)
	if err != nil {
		return err
	}
	defer root.Close()
	return listDir(ctx, root, path.Clean(dir), objstore.ApplyIterOptions(o...), f)
}

type emptyDirsKey struct{}

// WithEmptyDirs returns a context whose listings may include empty directories. A local bucket otherwise opens each
// subdirectory to check it, which takes most of the time if there are hundreds.
func WithEmptyDirs(ctx context.Context) context.Context {
	return context.WithValue(ctx, emptyDirsKey{}, true)
}

// listDir calls f for the entries of dir in sorted order. As in an object store, a missing directory is empty, and an
// empty one is not listed. Entries that are deleted during the listing may be skipped.
func listDir(
	ctx context.Context, root *os.Root, dir string, params objstore.IterParams,
	f func(objstore.IterObjectAttributes) error,
) error {
	entries, err := readDir(ctx, root, dir)
	if errors.Is(err, syscall.ENOTDIR) && isFile(root, dir) {
		return nil
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	for _, e := range entries {
		object := objstore.IterObjectAttributes{Name: path.Join(dir, e.Name())}
		if !ValidName(object.Name) {
			continue
		}
		if e.IsDir() && params.Recursive {
			if err := listDir(ctx, root, object.Name, params, f); err != nil {
				return err
			}
			continue
		}
		if e.IsDir() {
			omitsEmpty := ctx.Value(emptyDirsKey{}) == nil
			if omitsEmpty && isEmptyDir(root, object.Name) {
				continue
			}
			object.Name += "/"
		}
		if params.LastModified {
			info, err := e.Info()
			if errors.Is(err, fs.ErrNotExist) {
				continue
			}
			if err != nil {
				return err
			}
			object.SetLastModified(info.ModTime())
		}
		if err := f(object); err != nil {
			return err
		}
	}
	return nil
}

// readDir returns the sorted entries of dir. If a writer creates b and then deletes a, they include a or b.
//
// fs.ReadDir alone can miss both: it reads the names before b exists, and then drops a, which is gone by the time it
// looks up its type. So readDir starts over if an entry has been deleted while it was reading. In a large
// directory, it can therefore take as long as a concurrent run of deletions.
func readDir(ctx context.Context, root *os.Root, dir string) ([]fs.DirEntry, error) {
	for ctx.Err() == nil {
		before, err := readNames(root, dir)
		if err != nil {
			return nil, err
		}
		entries, err := fs.ReadDir(root.FS(), dir)
		if err != nil {
			return nil, err
		}
		listed := make(map[string]bool, len(entries))
		for _, e := range entries {
			listed[e.Name()] = true
		}
		// A temporary file vanishes with every upload, which is no reason to start over.
		deleted := func(name string) bool { return !listed[name] && !strings.HasPrefix(name, TempPrefix) }
		if !slices.ContainsFunc(before, deleted) {
			return entries, nil
		}
	}
	return nil, ctx.Err()
}

func readNames(root *os.Root, dir string) ([]string, error) {
	f, err := root.Open(dir)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return f.Readdirnames(-1)
}

func isFile(root *os.Root, name string) bool {
	info, err := root.Stat(name)
	return err == nil && !info.IsDir()
}

// isEmptyDir returns false for an unreadable directory, so that only a caller that looks into it fails.
func isEmptyDir(root *os.Root, dir string) bool {
	f, err := root.Open(dir)
	if err != nil {
		return errors.Is(err, fs.ErrNotExist)
	}
	defer f.Close()
	_, err = f.Readdirnames(1)
	return err == io.EOF || errors.Is(err, fs.ErrNotExist)
}

// The remaining methods complete objstore.Bucket.

func (b *dirBucket) Name() string                      { return "fs: " + b.dir }
func (*dirBucket) Provider() objstore.ObjProvider      { return objstore.FILESYSTEM }
func (*dirBucket) Close() error                        { return nil }
func (*dirBucket) IsObjNotFoundErr(err error) bool     { return errors.Is(err, fs.ErrNotExist) }
func (*dirBucket) IsConditionNotMetErr(err error) bool { return errors.Is(err, fs.ErrExist) }
func (*dirBucket) IsAccessDeniedErr(error) bool        { return false }

func (*dirBucket) SupportedIterOptions() []objstore.IterOptionType {
	return []objstore.IterOptionType{objstore.Recursive, objstore.UpdatedAt}
}

func (*dirBucket) SupportedObjectUploadOptions() []objstore.ObjectUploadOptionType {
	return []objstore.ObjectUploadOptionType{objstore.IfNotExists}
}
