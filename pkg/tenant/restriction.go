package tenant

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
)

// Restriction describes the series that a request may read. The zero value permits all. It must not be modified.
//
// Handlers and queries do not apply it. The querier adds Permitted to each request to a source of series, so
// whatever reads with the request's context sees a store that holds only the permitted series.
type Restriction struct {
	// Selector is the restriction in PromQL syntax, or "" if there is none.
	Selector string
	// Matchers are the credential's own, and have passed CheckMatchers. To select series, use Permitted.
	Matchers []*labels.Matcher
}

// CheckMatchers fails unless each of a credential's matchers lists what it may see. An exclusion cannot be enforced:
// {namespace!="secret"} matches every sum over that namespace, and its series that have exported_namespace instead.
func CheckMatchers(matchers []*labels.Matcher) error {
	for _, m := range matchers {
		if m.Type == labels.MatchNotEqual || m.Type == labels.MatchNotRegexp || m.Matches("") {
			return fmt.Errorf("matchers: %s uses != or !~, or matches the empty value; list the values that the "+
				"credential may see instead, as in %s", m, labels.MustNewMatcher(labels.MatchRegexp, m.Name, "a|b"))
		}
	}
	return nil
}

// Applies reports whether r may hide any series.
func (r Restriction) Applies() bool { return r.Selector != "" }

// SumLabel marks the series that add up all the GPU time of a team or a department, and the alerts on those series. Its
// value is SumOfTeam or SumOfDepartment.
const (
	SumLabel        = "varve_sum_of"
	SumOfTeam       = "team"
	SumOfDepartment = "department"
)

var (
	isNoSum           = labels.MustNewMatcher(labels.MatchEqual, SumLabel, "")
	isNoDepartmentSum = labels.MustNewMatcher(labels.MatchNotEqual, SumLabel, SumOfDepartment)
)

// Permitted returns the matchers of the series that may be read under a restriction that applies.
//
// A sum has its department and cost_center from the organization file, whereas its parts can have other values from
// their workloads. So a team's sums are hidden from a matcher on such a label, and a department's always are.
func (r Restriction) Permitted() []*labels.Matcher {
	tellsPartsApart := func(m *labels.Matcher) bool {
		return m.Name != "team" && m.Name != model.MetricNameLabel && m.Name != SumLabel
	}
	if slices.ContainsFunc(r.Matchers, tellsPartsApart) {
		return append(slices.Clip(r.Matchers), isNoSum)
	}
	return append(slices.Clip(r.Matchers), isNoDepartmentSum)
}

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
