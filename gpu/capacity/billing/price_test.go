package billing

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"
)

func TestInvalidPriceFiles(t *testing.T) {
	const valid = "- {from: 2026-01-01, price: 1}\n"
	for _, tc := range []struct{ name, file, wantErr string }{
		{"empty", "", "at least one price"},
		{"not a list", "price: 1", "want a list"},
		{"two documents", valid + "---\n" + valid, "line 2: multiple YAML documents"},
		{"duplicate", valid + valid, "lines 1 and 2"},
		{"no date", valid + "- {price: 1}", "line 2: from must be"},
		{"no price", "- {from: 2026-01-01}", "line 1: a price must be"},
		{"unknown field", valid + "- {team: a}", "line 2: field team"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			_, err := ParsePriceFile([]byte(tc.file), time.UTC)
			require.ErrorContains(t, err, tc.wantErr)
		})
	}
}

func TestStatementsKeepRestrictions(t *testing.T) {
	lines := []lineItem{
		{Labels: newLabelSet(map[string]string{"team": "a", "namespace": "secret"}), Seconds: 1},
		{Labels: newLabelSet(map[string]string{"team": "a", "namespace": "open"}), Seconds: 2},
		{Labels: newLabelSet(map[string]string{"team": "b"}), Seconds: 4},
	}
	// Each matcher is the restriction of a credential. A line counts as a series of gpu.LedgerTeamSeconds, whose name
	// starts with "varve:".
	for m, want := range map[*labels.Matcher]float64{
		labels.MustNewMatcher(labels.MatchEqual, "team", "a"):             3,
		labels.MustNewMatcher(labels.MatchEqual, "namespace", "open"):     2,
		labels.MustNewMatcher(labels.MatchRegexp, "__name__", "varve:.*"): 7,
		labels.MustNewMatcher(labels.MatchEqual, "__name__", "up"):        0,
	} {
		require.Equal(t, want, new(Book).newLineReader([]*labels.Matcher{m}).visible(lines).Sum(), m)
	}
}

func TestPriceListFindsTheFirstMatch(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	pick := func(names ...string) string { return names[random.IntN(len(names))] }
	day := func() time.Time { return time.Date(2026, 1, 1+random.IntN(20), 0, 0, 0, 0, time.UTC) }
	for range 200 {
		prices := make(Prices, random.IntN(12))
		for i := range prices {
			prices[i] = Price{
				From: day(), Cluster: pick("", "east"), Model: pick("", "H100", "H100 NVL", "A100"),
				Abbreviated: random.IntN(2) == 0, PerHour: float64(i),
			}
		}
		list := NewPriceList(prices)
		for range 20 {
			of, at := Product{pick("east", "west"), pick("H100", "NVIDIA H100 NVL", "unknown")}, day()
			i := slices.IndexFunc(prices, func(p Price) bool { return !p.From.After(at) && p.covers(of) })
			got, ok := list.find(of, at)
			require.Equal(t, i >= 0, ok)
			require.True(t, !ok || got.Price == prices[i])
		}
	}
}
