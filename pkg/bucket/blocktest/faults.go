package blocktest

import (
	"bytes"
	"context"
	"io"

	"github.com/thanos-io/objstore"
)

// RepeatCreates returns a bucket that sends each conditional write twice, as a client does if the store has carried out
// the first request and answered it with an error.
func RepeatCreates(bkt objstore.Bucket) objstore.Bucket { return repeatingBucket{bkt} }

type repeatingBucket struct{ objstore.Bucket }

func (b repeatingBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	data, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	if objstore.ApplyObjectUploadOptions(o...).IfNotExists {
		_ = b.Bucket.Upload(ctx, name, bytes.NewReader(data), o...) // The response is lost.
	}
	return b.Bucket.Upload(ctx, name, bytes.NewReader(data), o...)
}

// Hide returns a bucket that does not find the objects for which isHidden is true, but still lists them.
func Hide(bkt objstore.Bucket, isHidden func(name string) bool) objstore.Bucket {
	return hidingBucket{Bucket: bkt, isHidden: isHidden}
}

type hidingBucket struct {
	objstore.Bucket
	isHidden func(name string) bool
}

func (b hidingBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if b.isHidden(name) {
		name += ".missing"
	}
	return b.Bucket.Get(ctx, name)
}
