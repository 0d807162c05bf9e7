package bucket

import (
	"context"
	"errors"
	"net/http"
	"path"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/minio/minio-go/v7"
	"github.com/thanos-io/objstore"
	"google.golang.org/api/googleapi"

	"github.com/varvedb/varve/pkg/series"
)

// probeObject is uploaded to test write access. It is never deleted.
const probeObject = "__varve__/probe"

// Probe checks that the bucket can be listed and, if write is set, written to. It returns a series.Invalid error if the
// provider rejects the request, for example because of a wrong bucket name, credentials or permissions. All other
// errors are series.Unavailable and may be retried.
func (c *Client) Probe(ctx context.Context, write bool) error {
	if write {
		if err := c.Upload(ctx, probeObject, strings.NewReader("varve\n")); err != nil {
			return c.ProbeError("upload "+probeObject, err)
		}
		err := ProbeCreate(ctx, c)
		if errors.Is(err, errUnconditional) {
			return err
		}
		if err != nil {
			return c.ProbeError("test conditional writes", err)
		}
	}
	if err := c.Iter(ctx, path.Dir(probeObject), func(string) error { return nil }); err != nil {
		return c.ProbeError("list objects", err)
	}
	return nil
}

var errUnconditional = series.Errorf(series.Invalid, "the object store does not support conditional writes "+
	"(If-None-Match), without which two writers would overwrite each other's commits; upgrade it or use another")

// ProbeCreate checks that CreateObject works. Some S3-compatible stores silently ignore its condition.
func ProbeCreate(ctx context.Context, bkt objstore.Bucket) error {
	// The object exists after the first attempt at the latest, so a working store refuses one of the two.
	for range 2 {
		err := CreateObject(ctx, bkt, probeObject, []byte("varve\n"))
		switch {
		case err == nil:
			continue
		case bkt.IsConditionNotMetErr(err):
			return nil
		case httpStatus(err) == http.StatusNotImplemented:
			return errUnconditional
		default:
			return err
		}
	}
	return errUnconditional
}

// IsRejection reports whether err is a provider response that a retry would not change.
func IsRejection(err error) bool {
	switch status := httpStatus(err); status {
	case http.StatusRequestTimeout, http.StatusTooManyRequests:
		return false
	case http.StatusMovedPermanently: // S3 responds with 301 if the region is wrong.
		return true
	default:
		return status >= 400 && status < 500
	}
}

// ProbeError describes a failed first request to the bucket as Probe does, with a series.Kind and advice.
func (c *Client) ProbeError(op string, err error) error {
	kind := series.Unavailable
	hint := "; check the endpoint and the network"
	if IsRejection(err) {
		kind = series.Invalid
		hint = "; check the bucket name, credentials and permissions"
	}
	return series.Errorf(kind, "probe bucket %s: %s: %w%s", c.Location, op, err, hint)
}

// httpStatus returns the status code of a provider error, or 0 if there was no response.
func httpStatus(err error) int {
	var s3 minio.ErrorResponse
	var gcs *googleapi.Error
	var azure *azcore.ResponseError
	switch {
	case errors.As(err, &s3):
		return s3.StatusCode
	case errors.As(err, &gcs):
		return gcs.Code
	case errors.As(err, &azure):
		return azure.StatusCode
	}
	return 0
}
