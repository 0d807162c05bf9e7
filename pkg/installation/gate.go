package installation

import (
	"context"
	"io"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/series"
)

// Gate returns a view of the bucket that is unavailable until the process is admitted. Components can thus start during
// an outage, and still never touch a wrong bucket.
// Admission checks that the bucket and the process belong to the same installation; see Admit.
func (g *Guard) Gate() objstore.Bucket {
	admit := func(ctx context.Context) error {
		if err := g.Admit(ctx, Peers{}); err != nil {
			if ctx.Err() != nil {
				return ctx.Err()
			}
			// The cause is not wrapped, or callers could apply an error such as "not found" to their own object.
			return series.Errorf(series.Unavailable, "identify bucket: %v", err)
		}
		return nil
	}
	return &gate{Bucket: g.bucket.Bucket, read: admit, write: admit}
}

// ErrReadOnly is the result of any attempt to change a ReadOnly bucket.
var ErrReadOnly = series.Errorf(series.Invalid, "this server runs with --read-only and accepts no changes")

// ReadOnly returns a view of bkt that cannot change it, and so needs no admission.
func ReadOnly(bkt objstore.Bucket) objstore.Bucket {
	return &gate{
		Bucket: bkt,
		read:   func(context.Context) error { return nil },
		write:  func(context.Context) error { return ErrReadOnly },
	}
}

// gate asks for permission before each call.
type gate struct {
	objstore.Bucket
	read, write func(context.Context) error
}

func (g *gate) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if err := g.write(ctx); err != nil {
		return err
	}
	return g.Bucket.Upload(ctx, name, r, o...)
}

func (g *gate) Delete(ctx context.Context, name string) error {
	if err := g.write(ctx); err != nil {
		return err
	}
	return g.Bucket.Delete(ctx, name)
}

func (g *gate) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if err := g.read(ctx); err != nil {
		return nil, err
	}
	return g.Bucket.Get(ctx, name)
}

func (g *gate) GetRange(ctx context.Context, name string, off, length int64) (io.ReadCloser, error) {
	if err := g.read(ctx); err != nil {
		return nil, err
	}
	return g.Bucket.GetRange(ctx, name, off, length)
}

func (g *gate) Exists(ctx context.Context, name string) (bool, error) {
	if err := g.read(ctx); err != nil {
		return false, err
	}
	return g.Bucket.Exists(ctx, name)
}

func (g *gate) Attributes(ctx context.Context, name string) (objstore.ObjectAttributes, error) {
	if err := g.read(ctx); err != nil {
		return objstore.ObjectAttributes{}, err
	}
	return g.Bucket.Attributes(ctx, name)
}

func (g *gate) Iter(ctx context.Context, dir string, f func(string) error, o ...objstore.IterOption) error {
	if err := g.read(ctx); err != nil {
		return err
	}
	return g.Bucket.Iter(ctx, dir, f, o...)
}

func (g *gate) IterWithAttributes(
	ctx context.Context, dir string, f func(objstore.IterObjectAttributes) error, o ...objstore.IterOption,
) error {
	if err := g.read(ctx); err != nil {
		return err
	}
	return g.Bucket.IterWithAttributes(ctx, dir, f, o...)
}
