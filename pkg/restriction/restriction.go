// Package restriction carries the label matchers that limit a request to some of a tenant's series.
//
// Handlers and queries do not apply them. The two sources of series do: scan.Reader for blocks, and the querier's
// wrapper around the ingesters. Whatever reads with the request's context therefore sees a store that holds only the
// permitted series. See docs/design/queries.md.
package restriction

import (
	"context"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/alias"
)

// Restriction describes the series that a request may read. The zero value permits all. It must not be modified.
type Restriction struct {
	// Selector is the restriction in PromQL syntax, or "" if there is none.
	Selector string
	// Stored holds disjoint selectors on stored labels, one of which a series must match. There are several if the
	// restriction uses a renamed label. It covers both names, even if the request disables aliases, because a series
	// could otherwise evade a negative matcher.
	Stored [][]*labels.Matcher

	matchers []*labels.Matcher
}

// Applies reports whether r may hide any series.
func (r Restriction) Applies() bool { return r.Selector != "" }

// Narrow returns disjoint selectors for the permitted series that satisfy matchers. r must apply.
func (r Restriction) Narrow(matchers []*labels.Matcher) (selectors [][]*labels.Matcher) {
	for _, permitted := range r.Stored {
		selectors = append(selectors, slices.Concat(matchers, permitted))
	}
	return selectors
}

type contextKey struct{}

// NewContext returns a context in which only the series that satisfy matchers can be read. They add to any restriction
// that ctx already has.
func NewContext(ctx context.Context, matchers []*labels.Matcher) context.Context {
	if len(matchers) == 0 {
		return ctx
	}
	matchers = slices.Concat(FromContext(ctx).matchers, matchers)
	texts := make([]string, len(matchers))
	for i, m := range matchers {
		texts[i] = m.String()
	}
	selector := "{" + strings.Join(texts, ",") + "}"
	return context.WithValue(ctx, contextKey{}, Restriction{selector, alias.Selectors(matchers), matchers})
}

// FromContext returns the restriction of ctx.
func FromContext(ctx context.Context) Restriction {
	r, _ := ctx.Value(contextKey{}).(Restriction)
	return r
}
