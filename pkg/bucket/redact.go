package bucket

import (
	"context"
	"io"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/secret"
)

// redactingBucket masks credentials in a provider's errors, which quote URLs and responses and can reach API clients.
type redactingBucket struct {
	objstore.Bucket
	secret.Redactor
}

func (b redactingBucket) Iter(ctx context.Context, dir string, f func(string) error, o ...objstore.IterOption) error {
	return b.Redact(b.Bucket.Iter(ctx, dir, f, o...))
}

func (b redactingBucket) IterWithAttributes(
	ctx context.Context, dir string, f func(objstore.IterObjectAttributes) error, o ...objstore.IterOption,
) error {
	return b.Redact(b.Bucket.IterWithAttributes(ctx, dir, f, o...))
}

func (b redactingBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	return b.wrap(b.Bucket.Get(ctx, name))
}

func (b redactingBucket) GetRange(ctx context.Context, name string, off, length int64) (io.ReadCloser, error) {
	return b.wrap(b.Bucket.GetRange(ctx, name, off, length))
}

func (b redactingBucket) Exists(ctx context.Context, name string) (bool, error) {
	exists, err := b.Bucket.Exists(ctx, name)
	return exists, b.Redact(err)
}

func (b redactingBucket) Attributes(ctx context.Context, name string) (objstore.ObjectAttributes, error) {
	attrs, err := b.Bucket.Attributes(ctx, name)
	return attrs, b.Redact(err)
}

func (b redactingBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	return b.Redact(b.Bucket.Upload(ctx, name, r, o...))
}

func (b redactingBucket) Delete(ctx context.Context, name string) error {
	return b.Redact(b.Bucket.Delete(ctx, name))
}

func (b redactingBucket) wrap(r io.ReadCloser, err error) (io.ReadCloser, error) {
	if err != nil {
		return nil, b.Redact(err)
	}
	return redactingReader{r, b.Redactor}, nil
}

type redactingReader struct {
	io.ReadCloser
	secret.Redactor
}

func (r redactingReader) Read(p []byte) (int, error) {
	n, err := r.ReadCloser.Read(p)
	return n, r.Redact(err)
}
