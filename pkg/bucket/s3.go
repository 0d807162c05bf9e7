package bucket

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"maps"
	"net/http"

	kitlog "github.com/go-kit/log"
	"github.com/minio/minio-go/v7"
	"github.com/thanos-io/objstore"
	"github.com/thanos-io/objstore/providers/s3"
	"go.yaml.in/yaml/v3"
)

// s3Bucket makes each conditional write in one request. The S3 client would upload an object of over 16 MiB in parts,
// and omit the condition from the request that completes it.
type s3Bucket struct {
	*s3.Bucket
	singlePart *s3.Bucket
}

func openS3(settings []byte, wrap func(http.RoundTripper) http.RoundTripper) (objstore.Bucket, error) {
	// s3.NewBucket would decode put_user_metadata into the map of s3.DefaultConfig, which all buckets share.
	cfg := s3.DefaultConfig
	cfg.PutUserMetadata = nil
	if err := yaml.Unmarshal(settings, &cfg); err != nil {
		return nil, err
	}
	singlePart := cfg
	singlePart.DisableMultipart = true
	singlePart.PutUserMetadata = maps.Clone(cfg.PutUserMetadata) // A client removes the storage class from its map.

	var b s3Bucket
	var err error
	if b.Bucket, err = s3.NewBucketWithConfig(kitlog.NewNopLogger(), cfg, "varve", wrap); err != nil {
		return nil, err
	}
	b.singlePart, err = s3.NewBucketWithConfig(kitlog.NewNopLogger(), singlePart, "varve", wrap)
	return b, err
}

// Upload recognizes a multipart upload whose completion has taken effect, although the response was an error or lost.
// The client then repeats that request, and is told that the upload does not exist. An aborted upload gets the same
// answer, so only the object's content can tell the two apart. That needs an r that can seek.
func (b s3Bucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if objstore.ApplyObjectUploadOptions(o...).IfNotExists {
		return b.singlePart.Upload(ctx, name, r, o...)
	}
	content, canRewind := r.(io.ReadSeeker)
	if !canRewind {
		return b.Bucket.Upload(ctx, name, r, o...)
	}
	start, err := content.Seek(0, io.SeekCurrent)
	if err != nil {
		return err
	}
	err = b.Bucket.Upload(ctx, name, r, o...)
	response, _ := errors.AsType[minio.ErrorResponse](err)
	if response.Code == minio.NoSuchUpload && b.hasContent(ctx, name, content, start) {
		return nil
	}
	return err
}

// hasContent reports whether an object is known to equal what content has from start on.
func (b s3Bucket) hasContent(ctx context.Context, name string, content io.ReadSeeker, start int64) bool {
	if _, err := content.Seek(start, io.SeekStart); err != nil {
		return false
	}
	stored, err := b.Get(ctx, name)
	if err != nil {
		return false
	}
	defer stored.Close()
	got, want := sha256.New(), sha256.New()
	_, storedErr := io.Copy(got, stored)
	_, contentErr := io.Copy(want, content)
	return storedErr == nil && contentErr == nil && bytes.Equal(got.Sum(nil), want.Sum(nil))
}
