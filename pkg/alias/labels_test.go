package alias_test

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/alias"
)

func TestIsDCGM(t *testing.T) {
	for _, name := range []string{"DCGM_FI_DEV_FB_TOTAL", "DCGM_EXP_P2P_STATUS", "dcgm_fb_used", "varve_out_of_range"} {
		require.True(t, alias.IsDCGM(name), name)
	}
	for _, name := range []string{"", "up", "DCGM_FI_DEV_POWER_USAGE:node_sum", "node:DCGM_FI_DEV_POWER_USAGE"} {
		require.False(t, alias.IsDCGM(name), name)
	}
}

// On a DCGM series, a renamed label such as Hostname or hostname stands in for its other spelling if that is missing.
// Selectors expands matchers into disjoint selectors on the stored labels: exactly one must match a series that the
// matchers select under this rule, and none any other series.
func TestSelectors(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 1))
	pick := func(from ...string) string { return from[rng.IntN(len(from))] }
	names := slices.Concat(alias.RenamedLabels[0][:], alias.RenamedLabels[1][:])
	for range 5000 {
		stored := map[string]string{"__name__": pick("DCGM_FI_DEV_FB_USED", "up")}
		for _, name := range names {
			stored[name] = pick("", "", "a", "b")
		}

		var matchers []*labels.Matcher
		if rng.IntN(2) == 0 {
			matchers = append(matchers, labels.MustNewMatcher(labels.MatchEqual, "__name__", stored["__name__"]))
		}
		want := 1
		for range rng.IntN(4) {
			i := rng.IntN(len(names))
			m := labels.MustNewMatcher(labels.MatchType(rng.IntN(4)), names[i], pick("", "a", "a|", ".*", ".+"))
			matchers = append(matchers, m)
			value := stored[m.Name]
			if stored["__name__"] != "up" {
				otherSpelling := names[i^1] // The names of a pair are adjacent.
				value = cmp.Or(value, stored[otherSpelling])
			}
			if !m.Matches(value) {
				want = 0
			}
		}

		got := 0
		for _, selector := range alias.Selectors(matchers) {
			if matchesAll(selector, stored) {
				got++
			}
		}
		require.Equal(t, want, got, "%v on %v", matchers, stored)
	}
}

func matchesAll(matchers []*labels.Matcher, stored map[string]string) bool {
	for _, m := range matchers {
		if !m.Matches(stored[m.Name]) {
			return false
		}
	}
	return true
}
