package main

import (
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup/deduptest"
)

// requireJoin checks that a join on the slots of a pair yields one series wherever a slot has any, at the steps in
// [from, to]. It returns the number of points at which a slot has several.
func (s *simulation) requireJoin(name string, from, to, step int64) (overlaps int) {
	query := func(expr string) map[sampleID]float64 {
		params := url.Values{"query": {expr}, "start": {seconds(from)}, "end": {seconds(to)}, "step": {seconds(step)}}
		points, _ := s.query("/api/v1/query_range", name, params)
		return points
	}
	counts := query(fmt.Sprintf("count by (team) (%s)", name))
	for id, count := range counts {
		if count > 1 {
			overlaps++
		}
		counts[id] = 1
	}
	joined := query(fmt.Sprintf("sum by (team) (group by (team) (%[1]s) * on (team) group_left (pod) %[1]s)", name))
	require.Equal(s.t, counts, joined, name)
	return overlaps
}

// No join fails behind a pair with restarts, missed scrapes, lag and series that live for under an interval, neither at
// the present nor wherever the samples are stored later. The long test has 1,000 hours.
func TestJoinsWorkOnAPair(t *testing.T) {
	t.Parallel()
	const hours, slots = 4, 2
	s := newSimulation(t, 0)
	from := s.now.UnixMilli()
	pairs := map[string]*deduptest.Pair{}
	for _, seed := range testSeeds(t, scaled(4, 250)) {
		newPair := deduptest.NewPairWithBriefLives
		if seed%2 == 1 {
			newPair = deduptest.NewPair
		}
		pairs[fmt.Sprint("pair", seed)] = newPair(seed, from, hours, slots, true)
	}

	// Each replica delivers with a lag of its own, of up to two rounds.
	const round = 4 * time.Minute
	delivered := map[string][2]int64{}
	atPresent := 0
	for range hours * time.Hour / round {
		s.setTime(s.now.Add(round))
		now := s.now.UnixMilli()
		for _, name := range slices.Sorted(maps.Keys(pairs)) {
			until := delivered[name]
			for replica := range until {
				lag := s.rng.Int64N(pick(s, 5*time.Second, time.Minute, 2*round).Milliseconds())
				until[replica] = max(until[replica], now-lag)
			}
			s.sendPairBetween(name, pairs[name], delivered[name], until)
			delivered[name] = until
			atPresent += s.requireJoin(name, now-round.Milliseconds(), now, 2000)
		}
	}
	t.Logf("at the present: %d points with an overlap", atPresent)
	require.Positive(t, atPresent)

	s.flush()
	s.setTime(s.now.Add(day)) // So that both days can be compacted.
	s.atEachStage(func(stage string) {
		overlaps := 0
		for name, p := range pairs {
			for _, step := range []int64{2000, 61_000, 900_000} {
				overlaps += s.requireJoin(name, p.From, p.To, step)
			}
		}
		t.Logf("%s: %d points with an overlap", stage, overlaps)
		require.Positive(t, overlaps, stage)
	})
}

// sendHandover sends two series of a pair that overlap for the given time after noon of a past day, which it returns.
// The old one has the higher pod. Only the second replica sees the new one during the overlap.
func (s *simulation) sendHandover(overlap time.Duration) (noon time.Time) {
	noon = pastDay(7).Add(12 * time.Hour)
	const selector = `{__name__="info", team="0", pod=%q, prometheus_replica=%q}`
	begin, end := noon.Add(-2*time.Hour), noon.Add(2*time.Hour)
	// Without a stale marker, a series outlasts its last sample by five minutes.
	oldEnd := noon.Add(overlap - 4*time.Minute)
	s.sendSeries(
		pastSeries{fmt.Sprintf(selector, "old", "a"), begin, oldEnd},
		pastSeries{fmt.Sprintf(selector, "old", "b"), begin, oldEnd},
		pastSeries{fmt.Sprintf(selector, "new", "a"), noon.Add(overlap), end},
		pastSeries{fmt.Sprintf(selector, "new", "b"), noon, end},
	)
	return noon
}

const handoverJoin = `group by (team) (info) * on (team) group_left (pod) info`

func TestOnlyLastingDuplicatesFailOnAPair(t *testing.T) {
	t.Parallel()
	for overlap, want := range map[time.Duration]int{
		2 * time.Minute: http.StatusOK, 20 * time.Minute: http.StatusUnprocessableEntity,
	} {
		t.Run(overlap.String(), func(t *testing.T) {
			s := newSimulation(t, 0)
			noon := s.sendHandover(overlap)
			check := func(stage string) {
				for _, query := range []string{handoverJoin, "count by (pod) (" + handoverJoin + ")"} {
					resp := s.post("/api/v1/query_range", url.Values{
						"query": {query}, "step": {"5m"},
						"start": {seconds(pastDay(7).UnixMilli())}, "end": {seconds(pastDay(8).UnixMilli())},
					}, nil)
					require.Equal(t, want, resp.Code, "%s: %s", stage, resp.Body)
					require.Regexp(t, "overlap briefly|found duplicate series", resp.Body.String(), stage)
				}
				require.Contains(t, s.result(handoverJoin, noon), `"pod":"old"`, stage)
			}
			s.atEachStage(check)

			s.rules = []modelRule{{selector(`{}`), day, 20_000 * day}}
			s.restart()
			s.compactFor(time.Hour, 8*day, day)
			require.Empty(t, s.storedMetrics(7, 0))
			check("without raw samples")
		})
	}
}

// A rule's join works, and so does one on its result, which has no replica label. So do rules whose labels make the two
// series collide.
func TestRulesWorkOnAPair(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	noon := s.sendHandover(2 * time.Minute)
	s.flush()
	s.compactFor(time.Hour)
	s.requireBackfill(fmt.Sprintf(`groups:
- name: g
  rules:
  - {record: joined, expr: '%s'}
  - {record: copied, expr: info}
  - {record: rejoined, expr: 'group by (team) (copied) * on (team) group_left (pod) copied'}
  - {record: overwritten, expr: info, labels: {pod: any}}
`, handoverJoin), 7, "added")

	during := noon.Add(time.Minute)
	require.Equal(t, "2", s.values("count(copied)", during))
	for _, query := range []string{"joined", "rejoined", `group by (team) (copied) * on (team) group_left (pod) copied`} {
		require.Equal(t, "1", s.values(fmt.Sprintf(`count((%s) and on (pod) copied{pod="old"})`, query), during), query)
	}
	for pod, at := range map[string]time.Time{"old": during, "new": during.Add(time.Minute)} {
		require.Equal(t, s.values(fmt.Sprintf("info{pod=%q}", pod), at), s.values("overwritten", at), pod)
	}

	out, err := s.replay("backtest", `groups:
- {name: g, rules: [{alert: Present, expr: info, labels: {pod: '{{ $labels.team }}'}}]}
`, pastDay(7), pastDay(8))
	require.NoError(t, err, out)
	require.Regexp(t, `Present\s+1\s`, out)
}

// An overlap does not keep a result from being cached, and a late sample that changes an age is noticed.
func TestOverlapsAndTheCache(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	noon := s.sendHandover(2 * time.Minute)
	p := panel{query: handoverJoin, span: time.Hour, step: time.Minute, end: noon.Add(30 * time.Minute)}
	require.Contains(t, s.refresh(p), "overlap briefly")
	require.Positive(t, s.cachedSteps(func() { require.Contains(t, s.refresh(p), "overlap briefly") }))

	s.sendSeries(pastSeries{`info{team="0", pod="new", prometheus_replica="a"}`, noon.Add(-time.Hour), noon})
	resp := s.post("/api/v1/query_range", url.Values{
		"query": {p.query}, "step": {"1m"}, "start": {seconds(noon.UnixMilli())}, "end": {seconds(p.end.UnixMilli())},
	}, nil)
	require.Equal(t, http.StatusUnprocessableEntity, resp.Code, resp.Body)
}
