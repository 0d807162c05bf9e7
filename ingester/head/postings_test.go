package head_test

import (
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// Label sets come and go while their IDs pass several multiples of 2^32, and some stay throughout.
func TestSelectAfterSetIDsOutgrow32Bits(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 0))
	dir := t.TempDir()
	h := openHead(t, dir)
	defer func() { require.NoError(t, h.Close()) }()
	const setsPerRound = 900 // Two rounds exceed the candidates that are filtered without the postings.
	var live []seriesName
	for round := range int64(4) {
		h.SkipSetIDs(1<<32 - setsPerRound*uint64(min(round+1, 2))/2) // Each round straddles a multiple.
		live = slices.DeleteFunc(live, func(seriesName) bool { return oneIn(rng, 3) })
		for i := range setsPerRound {
			live = append(live, named("__name__", "power", "gpu", fmt.Sprint(rng.IntN(8)), "job", "dcgm",
				"pod", fmt.Sprint(round, "-", i)))
		}
		now := round * chunkRange
		var points []point
		for _, name := range live {
			points = append(points, point{name, now})
		}
		if round == 0 {
			points = append(points, point{named("__name__", "power", "temporary", "a"), now})
		}
		require.NoError(t, write(h, points...))
		if round == 0 {
			require.True(t, h.HasLabelName("temporary"))
			continue
		}
		require.NoError(t, h.Cut(t.Context(), cutBefore(now)))
		requireIndexed(t, h, live)

		require.NoError(t, h.Checkpoint(t.Context(), math.MinInt64))
		require.NoError(t, h.Close())
		h = openHead(t, dir)
		requireIndexed(t, h, live)
	}
}

func requireIndexed(t *testing.T, h *head.Head, live []seriesName) {
	require.False(t, h.HasLabelName("temporary"))
	require.Equal(t, 3, h.NumLabelNames())
	v := h.View(head.AllTime())
	defer v.Close()
	valueOf := func(name seriesName, label string) string { return string(series.LabelBytes(name).Get(label)) }
	regexp := func(name, re string) *labels.Matcher { return labels.MustNewMatcher(labels.MatchRegexp, name, re) }
	for _, matchers := range [][]*labels.Matcher{
		{},
		{regexp("gpu", "3")},
		{regexp("gpu", "3|5"), regexp("job", "dcgm")},
		{regexp("pod", ".*7"), regexp("job", "dcgm")},
		{regexp("pod", "0-.*"), regexp("gpu", ".+")},
		{regexp("pod", valueOf(live[len(live)-1], "pod")), regexp("job", "dcgm")},
	} {
		var want, got []seriesName
		for _, name := range live {
			fails := func(m *labels.Matcher) bool { return !m.Matches(valueOf(name, m.Name)) }
			if !slices.ContainsFunc(matchers, fails) {
				want = append(want, name)
			}
		}
		found, err := selectSeries(v, head.AllShards, matchers...)
		require.NoError(t, err)
		for _, s := range found {
			got = append(got, nameOfSeries(s))
		}
		require.NotEmpty(t, want)
		require.Equal(t, slices.Sorted(slices.Values(want)), slices.Sorted(slices.Values(got)), "%v", matchers)
	}

	pods := map[string]bool{}
	for _, name := range live {
		pods[valueOf(name, "pod")] = true
	}
	got, err := v.Labels(t.Context(), "pod", nil)
	require.NoError(t, err)
	require.Equal(t, slices.Sorted(maps.Keys(pods)), slices.Sorted(slices.Values(got)))
}
