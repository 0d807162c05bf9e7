package bucket

import (
	"cmp"
	"context"
	"errors"
	"io"
	"net/http"

	"cloud.google.com/go/storage"
	kitlog "github.com/go-kit/log"
	"github.com/thanos-io/objstore"
	"github.com/thanos-io/objstore/providers/gcs"
	"go.yaml.in/yaml/v3"
)

// defaultGCSAttempts is what the S3 client allows.
const defaultGCSAttempts = 10

// gcsBucket retries writes as the clients of S3 and Azure do. The GCS client never repeats a deletion or a plain
// upload. It repeats a conditional upload without end, which is no stall either, because each attempt sends bytes.
type gcsBucket struct {
	*gcs.Bucket
	writer      *gcs.Bucket // Its own retries are off.
	maxAttempts int
}

func openGCS(
	ctx context.Context, settings []byte, wrap func(http.RoundTripper) http.RoundTripper,
) (objstore.Bucket, error) {
	cfg := gcs.DefaultConfig
	if err := yaml.Unmarshal(settings, &cfg); err != nil {
		return nil, err
	}
	reader, err := gcs.NewBucketWithConfig(ctx, kitlog.NewNopLogger(), cfg, "varve", wrap)
	if err != nil {
		return nil, err
	}
	writer, err := gcs.NewBucketWithConfig(ctx, kitlog.NewNopLogger(), cfg, "varve", wrap)
	if err != nil {
		return nil, errors.Join(err, reader.Close())
	}
	// The provider has no setting for the policy.
	*writer.Handle() = *writer.Handle().Retryer(storage.WithPolicy(storage.RetryNever))
	return gcsBucket{Bucket: reader, writer: writer, maxAttempts: cmp.Or(cfg.MaxRetries, defaultGCSAttempts)}, nil
}

func validateGCSConfig(data []byte) error {
	doc, err := decodeConfig[gcs.Config](data)
	if err == nil && doc.Config.UseGRPC {
		// Over gRPC, the provider does not recognize a failed condition, and the progress of a call cannot be seen.
		return errors.New("use_grpc is not supported; remove it, and Varve reaches the same bucket over HTTP")
	}
	return err
}

// Upload makes only one attempt if r cannot seek.
func (b gcsBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	content, canRewind := r.(io.Seeker)
	if !canRewind {
		return b.writer.Upload(ctx, name, r, o...)
	}
	start, err := content.Seek(0, io.SeekCurrent)
	if err != nil {
		return err
	}
	return b.retry(ctx, func() error {
		if _, err := content.Seek(start, io.SeekStart); err != nil {
			return err
		}
		return b.writer.Upload(ctx, name, r, o...)
	})
}

func (b gcsBucket) Delete(ctx context.Context, name string) error {
	return b.retry(ctx, func() error { return b.writer.Delete(ctx, name) })
}

func (b gcsBucket) retry(ctx context.Context, write func() error) error {
	for attempt := 1; ; attempt++ {
		err := write()
		if !storage.ShouldRetry(err) || attempt >= b.maxAttempts || backOff(ctx, attempt) != nil {
			return err
		}
	}
}

func (b gcsBucket) Close() error { return errors.Join(b.Bucket.Close(), b.writer.Close()) }
