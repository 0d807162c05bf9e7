// Package restriction carries the label matchers that limit a request to some of a tenant's series.
//
// Handlers and queries do not apply them. The querier adds them to each request to a source of series, so whatever
// reads with the request's context sees a store that holds only the permitted series. See docs/design/queries.md.
package restriction

import (
	"context"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
)

// Restriction describes the series that a request may read. The zero value permits all. It must not be modified.
type Restriction struct {
	// Selector is the restriction in PromQL syntax, or "" if there is none.
	Selector string
	Matchers []*labels.Matcher
}

// Applies reports whether r may hide any series.
func (r Restriction) Applies() bool { return r.Selector != "" }

type contextKey struct{}

// NewContext returns a context in which only the series that satisfy matchers can be read. They add to any restriction
// that ctx already has.
func NewContext(ctx context.Context, matchers []*labels.Matcher) context.Context {
	if len(matchers) == 0 {
		return ctx
	}
	matchers = slices.Concat(FromContext(ctx).Matchers, matchers)
	texts := make([]string, len(matchers))
	for i, m := range matchers {
		texts[i] = m.String()
	}
	selector := "{" + strings.Join(texts, ",") + "}"
	return context.WithValue(ctx, contextKey{}, Restriction{selector, matchers})
}

// FromContext returns the restriction of ctx.
func FromContext(ctx context.Context) Restriction {
	r, _ := ctx.Value(contextKey{}).(Restriction)
	return r
}
