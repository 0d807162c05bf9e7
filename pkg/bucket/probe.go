package bucket

import (
	"context"
	"errors"
	"net/http"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/minio/minio-go/v7"
	"google.golang.org/api/googleapi"

	"github.com/varvedb/varve/pkg/series"
)

// triedObject is written to find out whether the bucket takes anything. It stays there.
const triedObject = "__varve__/tried"

// Try finds out whether the bucket can be listed and, with write, takes objects. An error of kind series.Invalid means
// that the provider has refused that: there is no such bucket, the key is wrong, or it may not do that. Nothing but
// another configuration, or a change at the provider, mends it. All other errors are of kind series.Unavailable, and
// say nothing about the configuration.
func (o *Opened) Try(ctx context.Context, write bool) error {
	if write {
		if err := o.Upload(ctx, triedObject, strings.NewReader("varve\n")); err != nil {
			return o.tried("write the object "+triedObject, err)
		}
	}
	stop := errors.New("one is enough")
	err := o.Iter(ctx, "", func(string) error { return stop })
	if err != nil && !errors.Is(err, stop) {
		return o.tried("list objects", err)
	}
	return nil
}

// IsRefusal tells whether a provider has refused a request, and would refuse it again.
func IsRefusal(err error) bool { return isRefusal(statusOf(err)) }

func (o *Opened) tried(what string, err error) error {
	kind, means := series.Unavailable, ""
	if isRefusal(statusOf(err)) {
		kind, means = series.Invalid, "; is there such a bucket, is the key right, and may it do that?"
	}
	return series.Errorf(kind, "the bucket %s does not work: %s: %w%s", o.Place, what, err, means)
}

// statusOf returns the HTTP status with which a provider answered, 0 if it did not.
func statusOf(err error) int {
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

// isRefusal tells whether the same request would be answered like that again. A bucket of another region answers 301.
func isRefusal(status int) bool {
	switch status {
	case http.StatusRequestTimeout, http.StatusTooManyRequests:
		return false
	}
	return status == http.StatusMovedPermanently || status >= 400 && status < 500
}
