package capacity

import (
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/tenant"
)

// gpusByState has numbers of GPUs by a model and a state, such as "H100 busy", and the cluster's "queued" GPUs.
type gpusByState map[string]float64

// newPlanner returns a handler on May 29 for the cluster east, whose ledger has the 60 days from monday. An hour
// without GPUs is a gap. A GPU-hour costs 1, but that of an H100 costs 2, and 3 from June.
func newPlanner(t *testing.T, gpus func(day, hour int) gpusByState) *Handler {
	const days = 60
	s := newStore(t)
	for h := range 24 * days {
		all := gpus(h/24, h%24)
		if len(all) > 0 {
			s.during(h, h+1, 3600, ledger.RecordedSeconds, "")
		}
		for key, n := range all {
			if model, state, ok := strings.Cut(key, " "); ok {
				s.during(h, h+1, 3600*n, ledger.TeamSeconds, "cluster=east model="+model+" state="+state)
			} else {
				s.during(h, h+1, n, tally.QueuedMetric, "cluster=east state=queued")
			}
		}
	}
	june := time.Date(2026, 6, 1, 0, 0, 0, 0, time.UTC)
	prices := billing.Prices{{Model: "H100", From: june, PerHour: 3}, {Model: "H100", PerHour: 2}, {PerHour: 1}}
	return s.handler(billing.Settings{Currency: "EUR", Prices: prices}, afterHours(24*days))
}

// busyAfternoons has 100 H100s, of which 5 are down and 20 idle, and 20 A100s. For six hours a day, 95 H100s and 19
// A100s are allocated, so 20 of the 24 queued GPUs count as H100s, and 4 as A100s.
func busyAfternoons(_, hour int) gpusByState {
	gpus := gpusByState{
		"H100 unhealthy": 5, "H100 idle": 20, "H100 busy": 40, "H100 free": 35, "A100 busy": 19, "A100 free": 1,
	}
	if hour >= 12 && hour < 18 {
		gpus["H100 busy"], gpus["H100 free"], gpus["queued"] = 75, 0, 24
	}
	return gpus
}

const planForJune = "/?table=purchase&date=2026-06-10"

func TestPurchasePlan(t *testing.T) {
	h := newPlanner(t, busyAfternoons)
	// At an availability of 95%, a peak of 115 H100s needs 121.05, and one of 95 needs 100. A year has 8,760 hours.
	peak := []string{
		"A100 | today | 20 | 23 | 3 | 26,280", "A100 | none | 20 | 23 | 3 | 26,280",
		"H100 | today | 100 | 122 | 22 | 578,160", "H100 | none | 100 | 100 | 0 | 0",
	}
	for _, c := range []struct {
		name, path string
		want       []string
	}{
		{"peak hours", planForJune, peak},
		{"half an hour from UTC", planForJune + "&timezone=Asia/Kolkata", peak},
		{"daylight saving time", planForJune + "&timezone=America/Santiago", peak},
		{"all hours", planForJune + "&share=1&cluster=east", peak},
		{"90 days ahead by default", "/?table=purchase", peak},
		{"quiet hours", planForJune + "&share=75%25", []string{
			"A100 | today | 20 | 19 | 0 | 0", "A100 | none | 20 | 19 | 0 | 0",
			"H100 | today | 100 | 64 | 0 | 0", "H100 | none | 100 | 43 | 0 | 0",
		}},
		{"today's price", "/?table=purchase&date=2026-05-29", []string{
			peak[0], peak[1], "H100 | today | 100 | 122 | 22 | 385,440", peak[3],
		}},
		{"purchase prices", planForJune + "&purchase_price=h100=30000", []string{
			"A100 | today | 20 | 23 | 3 | -", "A100 | none | 20 | 23 | 3 | -",
			"H100 | today | 100 | 122 | 22 | 660,000", peak[3],
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.want, fetchData[Report](t, h, c.path).lines("purchase", "model waste owned needed buy cost"))
		})
	}

	t.Run("formats", func(t *testing.T) {
		const summary = "For no queue in 95% of the hours of the week from 2026-06-10, buy 25 GPUs (25 to 25) for " +
			"604,440.00 EUR a year. Without waste, buy 3 GPUs (3 to 3) for 26,280.00 EUR a year."
		report := fetchData[Report](t, h, planForJune)
		require.Equal(t, summary, report.Purchase.Summary)
		require.Equal(t, "2028-05-28", report.Purchase.LatestDate)
		require.Empty(t, report.Notes)
		require.Contains(t, serve(t, h, http.MethodGet, planForJune+"&format=text&width=200"), summary)
		text := serve(t, h, http.MethodGet, planForJune+"&format=text")
		require.Regexp(t, `\nH100 +today +100 +122 +22 +22 +22 +578,160.00\n`, text)
		require.Equal(t, 1, strings.Count(text, "MODEL"), "the table has one part")
		require.Contains(t, serve(t, h, http.MethodGet, planForJune+"&format=csv"),
			"\neast,H100,today,100,122,122,122,22,22,22,26280,578160,578160,578160,0.95,0,28,,2026-06-10,0.95\n")
	})
	t.Run("nothing to buy", func(t *testing.T) {
		require.Equal(t, "For no queue in 75% of the hours of the week from 2026-06-10, buy nothing: you own 120 and "+
			"need 83 GPUs (83 to 83).", fetchData[Report](t, h, planForJune+"&share=0.75").Purchase.Summary)
	})
	t.Run("misspelled purchase price", func(t *testing.T) {
		require.Equal(t, []string{`The purchase price of "H10" matches no GPU. The models are A100, H100.`},
			fetchData[Report](t, h, planForJune+"&purchase_price=H10=30000&purchase_price=9000").Notes)
	})
}

func TestPurchasePlanOfOrdinarySites(t *testing.T) {
	h100s := func(busy float64) gpusByState {
		return gpusByState{"H100 busy": busy, "H100 free": 100 - busy, "queued": 0}
	}
	for _, c := range []struct {
		name  string
		gpus  func(day, hour int) gpusByState
		want  []string // With waste: model, owned, needed with its range, and bound.
		notes []string
	}{
		{
			// The week from June 10 has the days 72 to 78. Its middle is 3 GPUs from its peak, as in each trial.
			name: "growing", gpus: func(day, _ int) gpusByState { return h100s(10 + float64(day)) },
			want: []string{"H100 | 100 | 85 | 82 | 88 | -"},
		},
		{
			name: "shrinking", gpus: func(day, _ int) gpusByState { return h100s(90 - float64(day)) },
			want: []string{"H100 | 100 | 15 | 12 | 18 | -"},
		},
		{
			name: "shrinking to nothing", gpus: func(day, _ int) gpusByState { return h100s(60 - float64(day)) },
			want: []string{"H100 | 100 | 0 | 0 | 3 | -"},
		},
		{
			// One day is over 5% of a week, and under 5% of four.
			name: "a surprise sets the range",
			gpus: func(day, _ int) gpusByState { return h100s(50 + map[int]float64{40: 8}[day]) },
			want: []string{"H100 | 100 | 50 | 42 | 58 | -"},
		},
		{
			name: "gaps in the ledger and the telemetry",
			gpus: func(day, hour int) gpusByState {
				switch {
				case hour == 3 || (day >= 30 && day < 35):
					return nil
				case day == 50 || day == 51:
					return gpusByState{"H100 busy": 5, "H100 unknown": 95}
				}
				return h100s(10 + float64(day))
			},
			// The trials whose week spans a gap are off by 3 GPUs, and by 1 more for each day of the gap.
			want: []string{"H100 | 100 | 85 | 77 | 93 | -"},
		},
		{
			name:  "always full without a queue",
			gpus:  func(int, int) gpusByState { return gpusByState{"H100 busy": 100} },
			want:  []string{"H100 | 100 | 100 | 100 | 100 | lower"},
			notes: []string{"was full for 672 hours of the last four weeks. No scheduler reports queued GPUs"},
		},
		{
			name: "never full without a queue",
			gpus: func(int, int) gpusByState { return gpusByState{"H100 busy": 90, "H100 free": 10} },
			want: []string{"H100 | 100 | 90 | 90 | 90 | -"},
		},
		{
			name: "MIG slices, power saving and silent GPUs",
			gpus: func(int, int) gpusByState {
				return gpusByState{
					"H100 busy": 24.0 / 7, "H100 free": 4.0 / 7, "H100 unavailable": 4, "H100 unknown": 2, "queued": 0,
				}
			},
			want:  []string{"H100 | 10 | 7 | 7 | 7 | -"},
			notes: []string{"powered down for 50% of the time", "has 2 GPUs in an unknown state"},
		},
		{
			name: "models come and go, and a delivery arrived last night",
			gpus: func(day, hour int) gpusByState {
				gpus := h100s(50)
				gpus[map[bool]string{true: "V100 busy", false: "B200 busy"}[day < 45]] = 8
				if day == 59 && hour >= 22 {
					gpus["H100 free"] += 16
				}
				return gpus
			},
			want: []string{"B200 | 8 | - | - | - | -", "H100 | 116 | 50 | 50 | 50 | -"},
			notes: []string{
				`"V100" in cluster "east" is left out, because the ledger has had none since 2026-05-13`,
				`"B200" in cluster "east" has no plan: it needs 28 days of history, but has 15`,
			},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			report := fetchData[Report](t, newPlanner(t, c.gpus), planForJune)
			lines := report.lines("purchase", "model owned needed neededLow neededHigh bound")
			require.Len(t, lines, 2*len(c.want))
			for i, line := range lines {
				require.Equal(t, c.want[i/2], line, "these sites have no waste")
			}
			require.Len(t, report.Notes, len(c.notes))
			for i, note := range c.notes {
				require.Contains(t, report.Notes[i], note)
			}
		})
	}
}

func TestPurchasePlanRefuses(t *testing.T) {
	h := newPlanner(t, busyAfternoons)
	refusal := func(h *Handler, params string, restriction ...*labels.Matcher) string {
		ctx := tenant.Restrict(tenant.NewContext(t.Context(), "acme"), restriction)
		w := httptest.NewRecorder()
		h.ServeHTTP(w, httptest.NewRequestWithContext(ctx, http.MethodGet, "/?"+params, nil))
		require.Equal(t, http.StatusBadRequest, w.Code, w.Body)
		return w.Body.String()
	}
	for params, want := range map[string]string{
		"date=2028-05-29":       "date must be from 2026-05-29 to 2028-05-28",
		"date=9999-12-31":       "date must be from",
		"date=2026-05-28":       "date must be from",
		"date=june":             "date must be a date",
		"share=95":              "share must be from 50% to 100%",
		"share=0.95%25":         "share must be",
		"share=NaN":             "share must be",
		"team=geo":              "needs the demand of all teams",
		"cluster=eats":          "has no cluster",
		"purchase_price=-1":     "purchase price: a price must be 0 or more",
		"purchase_price=30.000": "could separate thousands or decimals",
		"end=2026-04-20":        "it needs 28 days of history, but has 21",
		"end=2026-03-01":        "the ledger has no GPUs",
	} {
		t.Run(params, func(t *testing.T) { require.Contains(t, refusal(h, "table=purchase&"+params), want) })
	}
	serve(t, h, http.MethodGet, "/?table=purchase&date=2028-05-28")
	require.Contains(t, refusal(h, "date=2026-06-10"), "date does not apply to a report without a table")
	require.Contains(t, refusal(h, "table=purchase", labels.MustNewMatcher(labels.MatchEqual, "cluster", "east")),
		"restricted credential")

	h.source.Now = func() time.Time { return afterHours(24 * 70) }
	require.Contains(t, refusal(h, "table=purchase"), "the history ends on 2026-05-28")
}

func TestQuarterAgreesWithItsMonths(t *testing.T) {
	const may, july = april + 30*24, april + 91*24
	s := newStore(t)
	// Each hour costs 1.004, so each month's bill is 1.00. The first and last hours are in other quarters in some zones.
	for _, hour := range []int{april, may + 100, july - 1, july} {
		s.book(hour, hour+1, 1, "team=geo workload=g model=A100 state=busy")
		s.during(hour, hour+1, 3600, ledger.TotalSeconds, "")
	}
	h := s.handler(billing.Settings{Currency: "EUR", Prices: billing.Prices{{PerHour: 1.004}}}, afterHours(july+100))
	h.source.Reload = func() error { return nil }
	months := []string{"2026-04", "2026-05", "2026-06"}
	for _, month := range months {
		serve(t, h, http.MethodPost, ClosePath+"?month="+month)
	}
	for _, zone := range []string{"UTC", "America/Los_Angeles", "Asia/Kolkata"} {
		bill := func(name string) string {
			params := url.Values{"range": {name}, "timezone": {zone}, "table": {"teams"}, "format": {"csv"}}
			rows := strings.Split(serve(t, h, http.MethodGet, "/?"+params.Encode()), "\n")
			report := fetchData[Report](t, h, "/?range="+name+"&timezone="+zone)
			for i, column := range strings.Split(rows[0], ",") {
				if column == "cost" {
					return strings.Split(rows[1], ",")[i] + " for " + report.lines("teams", "busy")[0]
				}
			}
			return rows[0]
		}
		for _, name := range append(months, "this-quarter", "2026-Q3") {
			require.Equal(t, "1 for 1", bill(name), "%s in %s", name, zone)
		}
		for _, name := range []string{"2026-Q2", "2026-q2", "last-quarter"} {
			require.Equal(t, "3 for 3", bill(name), "%s in %s", name, zone)
		}
	}
	require.Equal(t, []string{"2026-04-01 | 3", "2026-07-01 | 1"},
		fetchData[Report](t, h, "/?range=this-year&period=quarter").lines("periods", "period busy"))
}

func TestCapacityRunsOutWhenAPlanFirstBuys(t *testing.T) {
	for seed := range uint64(4) {
		random := rand.New(rand.NewPCG(seed, 1))
		growth := 0.1 + 0.3*random.Float64()
		h := newPlanner(t, func(day, hour int) gpusByState {
			busy := 30 + growth*float64(day) + float64(hour%12) + 8*random.Float64()
			return gpusByState{"H100 busy": busy, "H100 unhealthy": 3, "H100 free": 97 - busy, "queued": 0}
		})
		trend := fetchData[Report](t, h, "/?parts=forecasts").Forecasts[0].Trend
		for column, date := range map[string]string{"buy": trend.RunsOut, "buyHigh": trend.Earliest} {
			first, err := time.Parse(time.DateOnly, date)
			require.NoError(t, err)
			planFor := func(day time.Time) *Report {
				return fetchData[Report](t, h, "/?table=purchase&date="+day.Format(time.DateOnly))
			}
			require.Positive(t, planFor(first).records("purchase")[0][column], "seed %d", seed)
			before := planFor(first.AddDate(0, 0, -1))
			require.Zero(t, before.records("purchase")[0][column], "seed %d", seed)
			require.Contains(t, before.Purchase.Summary, "Capacity runs out around "+trend.RunsOut)
		}
	}
}

func TestFullClusterWithoutAQueueHasRunOut(t *testing.T) {
	h := newPlanner(t, func(int, int) gpusByState { return gpusByState{"H100 busy": 1} })
	require.Contains(t, fetchData[Report](t, h, "/?parts=forecasts").Forecasts[0].Summary,
		"Capacity has run out. Peak demand is 1 GPU against a capacity of 1.")
	require.Contains(t, fetchData[Report](t, h, "/?table=purchase").Purchase.Summary, "Capacity has run out today")
}
