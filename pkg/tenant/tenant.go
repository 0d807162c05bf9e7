// Package tenant validates tenant names, propagates them through HTTP headers and contexts, and defines the limits of a
// tenant and the file that sets them.
package tenant

import (
	"context"
	"net/http"
	"slices"
	"strings"

	"github.com/varvedb/varve/pkg/series"
)

// Header is the HTTP header that holds the tenant name, as in Cortex and Mimir.
const Header = "X-Scope-OrgID"

// Label holds the tenant of each series in a query of several tenants, as in Mimir.
const Label = "__tenant_id__"

// Default is the tenant of requests without the header.
const Default = "anonymous"

// maxNameLength is the maximum length of a tenant name, which is used in directory names and object keys.
const maxNameLength = 128

// Validate checks that name consists of 1 to 128 letters, digits and !-_.*'() characters and is not reserved. These
// characters are safe in both S3 keys and file names. Names are case-sensitive, so the file system must be too.
func Validate(name string) error {
	switch {
	case name == "":
		return series.Errorf(series.Invalid, "tenant name is empty")
	case len(name) > maxNameLength:
		return series.Errorf(series.Invalid, "tenant name is too long: %d bytes, limit is %d", len(name), maxNameLength)
	case name == "." || name == ".." || name == "__varve__" || name == "*":
		// "__varve__" is Varve's own prefix in the bucket, and "*" stands for all tenants in a credential.
		return series.Errorf(series.Invalid, "tenant name %q is reserved", name)
	}
	for i := range len(name) {
		if !isValidChar(name[i]) {
			return series.Errorf(series.Invalid,
				"tenant name %.40q has invalid character %q at byte %d; use letters, digits and %s",
				name, name[i:i+1], i, punctuation)
		}
	}
	return nil
}

const punctuation = "!-_.*'()"

func isValidChar(c byte) bool {
	return ('a' <= c && c <= 'z') || ('A' <= c && c <= 'Z') || ('0' <= c && c <= '9') ||
		strings.IndexByte(punctuation, c) >= 0
}

// maxPerRequest limits the number of tenants in a header, because a query reads each of them.
const maxPerRequest = 100

// FromHeader returns the validated, sorted and distinct tenant names in h, which are separated by "|" as in Mimir. It
// returns nil if the header is missing or empty. A repeated header is rejected, so that a client cannot override one
// that a proxy has added.
func FromHeader(h http.Header) ([]string, error) {
	values := h.Values(Header)
	if len(values) == 0 {
		return nil, nil
	}
	if len(values) > 1 {
		return nil, series.Errorf(series.Invalid, "must be set once, got %d values", len(values))
	}
	if values[0] == "" {
		return nil, nil
	}
	names := strings.SplitN(values[0], "|", maxPerRequest+1)
	if len(names) > maxPerRequest {
		return nil, series.Errorf(series.Invalid, "must not name more than %d tenants", maxPerRequest)
	}
	for _, name := range names {
		if err := Validate(name); err != nil {
			return nil, err
		}
	}
	slices.Sort(names)
	return slices.Compact(names), nil
}

type contextKey struct{}

// NewContext returns a context that carries the tenants of a request. Only queries can have more than one.
func NewContext(ctx context.Context, names ...string) context.Context {
	return context.WithValue(ctx, contextKey{}, names)
}

// AllFromContext returns the tenants stored by NewContext. The caller must not modify them.
func AllFromContext(ctx context.Context) []string {
	names, _ := ctx.Value(contextKey{}).([]string)
	return names
}

// FromContext returns the only tenant stored by NewContext. Any other number of tenants is a bug. It is reported as an
// error because falling back to a default could expose another tenant's data.
func FromContext(ctx context.Context) (string, error) {
	names := AllFromContext(ctx)
	if len(names) != 1 || names[0] == "" {
		return "", series.Errorf(series.Internal, "BUG: expected one tenant in context, got %q", names)
	}
	return names[0], nil
}
