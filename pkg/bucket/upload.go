package bucket

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/thanos-io/objstore"
)

// UploadFile uploads the local file src as the object dst.
func UploadFile(ctx context.Context, bkt objstore.Bucket, src, dst string) error {
	f, err := os.Open(src)
	if err != nil {
		return fmt.Errorf("open file for upload: %w", err)
	}
	defer f.Close()
	if err := bkt.Upload(ctx, dst, f); err != nil {
		return fmt.Errorf("upload %s: %w", dst, err)
	}
	return nil
}

// TransferTimeout returns a timeout for transferring the given number of bytes. It is long enough for a slow bucket but
// keeps a stalled request from blocking other work indefinitely.
func TransferTimeout(bytes int64) time.Duration {
	const minThroughput = 256 << 10 // bytes per second
	return 5*time.Minute + time.Duration(bytes/minThroughput)*time.Second
}
