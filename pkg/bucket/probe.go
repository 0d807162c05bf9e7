package bucket

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"syscall"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/minio/minio-go/v7"
	"google.golang.org/api/googleapi"

	"github.com/varvedb/varve/pkg/series"
)

// Probe checks that the bucket can be listed and, if write is set, calls CheckCommits. Apart from ErrUnsafeStore, it
// returns the errors of ProbeError.
func (c *Client) Probe(ctx context.Context, write bool) error {
	if _, err := List(ctx, c, ProbePrefix); err != nil {
		return c.ProbeError("list objects", err)
	}
	if !write {
		return nil
	}
	if err := c.CheckCommits(ctx); err != nil {
		return c.ProbeError("write", err)
	}
	return nil
}

// CheckRoundTrip writes an object under ProbePrefix, checks that it is visible at once, and deletes it.
func (c *Client) CheckRoundTrip(ctx context.Context) error {
	name := ProbePrefix + rand.Text()
	content := []byte(name)
	if err := WriteObject(ctx, c, name, content); err != nil {
		return c.ProbeError("write", err)
	}
	visibleErr := c.checkVisible(ctx, name, content)
	if err := Delete(context.WithoutCancel(ctx), c, name); err != nil {
		return errors.Join(visibleErr, c.ProbeError("clean up", err))
	}
	return visibleErr
}

func (c *Client) checkVisible(ctx context.Context, name string, want []byte) error {
	got, err := ReadObject(ctx, c, name, MaxMetadataBytes)
	if err != nil && !c.IsObjNotFoundErr(err) {
		return c.ProbeError("read", err)
	}
	names, err := List(ctx, c, ProbePrefix)
	if err != nil {
		return c.ProbeError("list objects", err)
	}
	if !bytes.Equal(got, want) || !slices.Contains(names, name) {
		return errors.New("the object store is not strongly consistent: a read or a listing has missed a new object; " +
			"remove any caching proxy, or use another store")
	}
	return nil
}

// isNotImplemented reports whether the store lacks a feature that a request has used.
func isNotImplemented(err error) bool {
	s3, isS3 := errors.AsType[minio.ErrorResponse](err)
	return httpStatus(err) == http.StatusNotImplemented || (isS3 && s3.Code == "NotImplemented")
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

// ProbeError describes a failed first request to the bucket, with advice. The result is series.Invalid if the provider
// has rejected the request, for example because of a wrong bucket name, credentials or permissions. Otherwise it is
// series.Unavailable.
func (c *Client) ProbeError(op string, err error) error {
	kind := series.Unavailable
	hint := "; check the endpoint and the network"
	switch {
	case errors.Is(err, ErrUnsafeStore):
		return fmt.Errorf("probe bucket %s: %w", c.Location, err)
	case isNotImplemented(err):
		kind = series.Invalid
		hint = "; the object store does not support this request (501 Not Implemented); upgrade it or use another"
	case IsRejection(err):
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

// SuggestReadOnly adds advice to an error that a read-only bucket may have caused.
func SuggestReadOnly(err error) error {
	if IsRejection(err) || errors.Is(err, os.ErrPermission) || errors.Is(err, syscall.EROFS) {
		return fmt.Errorf("%w; to query a read-only copy, use --read-only", err)
	}
	return err
}
