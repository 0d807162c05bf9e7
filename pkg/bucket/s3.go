package bucket

import (
	"context"
	"io"
	"maps"
	"net/http"

	kitlog "github.com/go-kit/log"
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

func (b s3Bucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if objstore.ApplyObjectUploadOptions(o...).IfNotExists {
		return b.singlePart.Upload(ctx, name, r, o...)
	}
	return b.Bucket.Upload(ctx, name, r, o...)
}
