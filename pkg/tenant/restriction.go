package tenant

import (
	"context"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
)

// Restriction describes the series that a request may read. The zero value permits all. It must not be modified.
//
// Handlers and queries do not apply it. The querier adds its matchers to each request to a source of series, so
// whatever reads with the request's context sees a store that holds only the permitted series.
type Restriction struct {
	// Selector is the restriction in PromQL syntax, or "" if there is none.
	Selector string
	Matchers []*labels.Matcher
}

// Applies reports whether r may hide any series.
func (r Restriction) Applies() bool { return r.Selector != "" }

type restrictionKey struct{}

// Restrict returns a context in which only the series that satisfy matchers can be read. They add to any restriction
// that ctx already has.
func Restrict(ctx context.Context, matchers []*labels.Matcher) context.Context {
	if len(matchers) == 0 {
		return ctx
	}
	matchers = slices.Concat(RestrictionFromContext(ctx).Matchers, matchers)
	texts := make([]string, len(matchers))
	for i, m := range matchers {
		texts[i] = m.String()
	}
	selector := "{" + strings.Join(texts, ",") + "}"
	return context.WithValue(ctx, restrictionKey{}, Restriction{Selector: selector, Matchers: matchers})
}

// Unrestrict returns a context in which all series can be read. The caller must apply the restriction of ctx to
// whatever it reveals of them.
func Unrestrict(ctx context.Context) context.Context {
	return context.WithValue(ctx, restrictionKey{}, Restriction{})
}

// RestrictionFromContext returns the restriction of ctx.
func RestrictionFromContext(ctx context.Context) Restriction {
	r, _ := ctx.Value(restrictionKey{}).(Restriction)
	return r
}
