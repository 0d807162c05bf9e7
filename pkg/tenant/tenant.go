// Package tenant validates tenant names and propagates them through HTTP headers and contexts.
package tenant

import (
	"context"
	"net/http"
	"strings"

	"github.com/varvedb/varve/pkg/series"
)

// Header is the HTTP header that holds the tenant name, as in Cortex and Mimir.
const Header = "X-Scope-OrgID"

// Default is the tenant of requests without the header.
const Default = "anonymous"

// maxNameLength is the maximum length of a tenant name, which is used in directory names and object keys.
const maxNameLength = 128

// Validate checks that name consists of 1 to 128 letters, digits and !-_.*'() characters and is not reserved. These
// characters are safe in both S3 keys and file names. Names are case-sensitive, so the file system must be too.
func Validate(name string) error {
	switch {
	case name == "":
		return series.Errorf(series.Invalid, "tenant name in %s is empty", Header)
	case len(name) > maxNameLength:
		return series.Errorf(series.Invalid,
			"tenant name in %s is too long: %d bytes, limit is %d", Header, len(name), maxNameLength)
	case name == "." || name == ".." || name == "__varve__":
		return series.Errorf(series.Invalid, "tenant name %q in %s is reserved", name, Header)
	}
	for i := range len(name) {
		if !isValidChar(name[i]) {
			return series.Errorf(series.Invalid,
				"tenant name %.40q in %s has invalid character %q at byte %d; use letters, digits and %s",
				name, Header, name[i:i+1], i, punctuation)
		}
	}
	return nil
}

const punctuation = "!-_.*'()"

func isValidChar(c byte) bool {
	return 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9' ||
		strings.IndexByte(punctuation, c) >= 0
}

// FromRequest returns the validated tenant name of r, or fallback if the header is missing. An empty fallback makes the
// header required. Repeated headers are rejected so that a client cannot override one that a proxy has added.
func FromRequest(r *http.Request, fallback string) (string, error) {
	values := r.Header.Values(Header)
	switch {
	case len(values) == 0 && fallback == "":
		return "", series.Errorf(series.Invalid, "missing tenant: header %s is required", Header)
	case len(values) == 0:
		return fallback, nil
	case len(values) > 1:
		return "", series.Errorf(series.Invalid, "header %s must be set once, got %d values", Header, len(values))
	}
	return values[0], Validate(values[0])
}

type contextKey struct{}

// NewContext returns a context that carries the tenant.
func NewContext(ctx context.Context, name string) context.Context {
	return context.WithValue(ctx, contextKey{}, name)
}

// FromContext returns the tenant stored by NewContext. A missing tenant is a bug. It is reported as an error because
// falling back to a default could expose another tenant's data.
func FromContext(ctx context.Context) (string, error) {
	if name, ok := ctx.Value(contextKey{}).(string); ok && name != "" {
		return name, nil
	}
	return "", series.Errorf(series.Internal, "BUG: no tenant in context")
}
