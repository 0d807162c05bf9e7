package main

import (
	"fmt"
	"math"
	"net/http"
	"net/url"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup/deduptest"
)

// sendPair sends the series of a simulated HA pair as the constant metric name. Slots are teams, and labels are pods.
func (s *simulation) sendPair(name string, p *deduptest.Pair) {
	s.sendPairBetween(name, p, [2]int64{}, [2]int64{math.MaxInt64, math.MaxInt64})
}

// sendPairBetween is like sendPair for the samples of each replica in [from, to).
func (s *simulation) sendPairBetween(name string, p *deduptest.Pair, from, to [2]int64) {
	var req prompb.WriteRequest
	for _, series := range p.Series {
		for replica, samples := range series.Replicas {
			ts := prompb.TimeSeries{Labels: prompb.FromLabels(labels.FromStrings("__name__", name,
				"team", fmt.Sprint(series.Slot), "pod", fmt.Sprint(series.Label), "prometheus_replica", fmt.Sprint(replica)), nil)}
			for _, x := range samples {
				if from[replica] <= x.T && x.T < to[replica] {
					ts.Samples = append(ts.Samples, prompb.Sample{Timestamp: x.T, Value: x.Value(1)})
				}
			}
			if len(ts.Samples) > 0 {
				req.Timeseries = append(req.Timeseries, ts)
			}
		}
	}
	body, err := req.Marshal()
	require.NoError(s.t, err)
	resp := s.postWrite(body)
	require.Equal(s.t, http.StatusNoContent, resp.Code, resp.Body)
}

// flawedSteps returns the runs of steps, two seconds apart, at which a slot's sum is not 1. In each hour without an
// overlap, it also checks that a join works.
func (s *simulation) flawedSteps(name string, p *deduptest.Pair) (flaws []deduptest.Flaw) {
	const step = 2000
	for hour := p.From; hour < p.To; hour += deduptest.Hour {
		query := func(expr string) map[sampleID]float64 {
			params := url.Values{"query": {expr}, "step": {seconds(step)}}
			params.Set("start", seconds(hour))
			params.Set("end", seconds(hour+deduptest.Hour-step))
			points, _ := s.query("/api/v1/query_range", name, params)
			return points
		}
		sums := query(fmt.Sprintf("sum by (team) (%s)", name))
		overlaps := false
		for slot := range p.Slots {
			for t := hour; t < hour+deduptest.Hour; t += step {
				sum := int(sums[sampleID{name: name, team: fmt.Sprint(slot), t: t}])
				overlaps = overlaps || sum > 1
				switch last := len(flaws) - 1; {
				case sum == 1:
				case last >= 0 && flaws[last].To == t && flaws[last].Series == sum:
					flaws[last].To += step
				default:
					flaws = append(flaws, deduptest.Flaw{From: t, To: t + step, Series: sum})
				}
			}
		}
		if !overlaps {
			require.Equal(s.t, sums, query(fmt.Sprintf("sum by (team) (%[1]s) * on (team) group_left (pod) %[1]s", name)))
		}
	}
	return flaws
}

// atEachStage calls check while the samples are in the head, in uploaded blocks, and compacted.
func (s *simulation) atEachStage(check func(stage string)) {
	check("in the head")
	s.flush()
	check("uploaded")
	s.compactFor(time.Hour)
	require.NotEmpty(s.t, s.loadListing().Downsampled)
	check("compacted")
	s.compactFor(30*day, 8*day)
	check("without HA replicas")
}

// Label changes behind an HA pair break no join and no sum, wherever the samples are stored. The hours span midnight.
func TestPairLooksLikeOnePrometheus(t *testing.T) {
	t.Parallel()
	const hours, slots = 4, 2
	count := uint64(250)
	if testing.Short() {
		count = 8
	}
	s := newSimulation(t, 0)
	from := simulationStart.Truncate(day).Add(-3*day - hours/2*time.Hour).UnixMilli()
	pairs := map[string]*deduptest.Pair{}
	for seed := range count {
		name := fmt.Sprint("pair", seed)
		pairs[name] = deduptest.NewPair(seed, from, hours, slots, true)
		s.sendPair(name, pairs[name])
	}

	inHead := map[string][]deduptest.Flaw{}
	s.atEachStage(func(stage string) {
		counts := map[deduptest.Excuse]int{}
		for name, p := range pairs {
			flaws := s.flawedSteps(name, p)
			for _, f := range flaws {
				require.NotEqual(t, deduptest.None, p.Excuse(f), "%s, %s: %+v", name, stage, f)
				counts[p.Excuse(f)]++
			}
			if _, ok := inHead[name]; !ok {
				inHead[name] = flaws
			}
			require.Equal(t, inHead[name], flaws, "%s, %s", name, stage)
		}
		t.Logf("%s: flaws in %d hours: %v", stage, count*hours, counts)
	})
}

// a scrapes at :10 and :40, and b at :20 and :50. A pod moves at 10:45 past the hour, and a misses two minutes at
// minute 40, so that the new series selects b.
func TestJoinAfterPodMoves(t *testing.T) {
	t.Parallel()
	hour := simulationStart.Truncate(day).Add(-2*day - 12*time.Hour).UnixMilli()
	old, moved := &deduptest.Series{Label: 1}, &deduptest.Series{Label: 2}
	for replica, offset := range []int64{10_000, 20_000} {
		for at := offset - 600_000; at < 4_200_000; at += 30_000 {
			const change, outage = 645_000, 2_400_000
			scrape := deduptest.Sample{T: hour + at}
			switch {
			case at < change:
				old.Replicas[replica] = append(old.Replicas[replica], scrape)
			case at < change+30_000:
				old.Replicas[replica] = append(old.Replicas[replica], deduptest.Sample{T: scrape.T, Stale: true})
				moved.Replicas[replica] = append(moved.Replicas[replica], scrape)
			case replica == 1 || at < outage || at >= outage+120_000:
				moved.Replicas[replica] = append(moved.Replicas[replica], scrape)
			}
		}
	}
	p := &deduptest.Pair{From: hour, To: hour + deduptest.Hour, Slots: 1, Series: []*deduptest.Series{old, moved}}
	s := newSimulation(t, 0)
	s.sendPair("kube_pod_info", p)
	s.atEachStage(func(stage string) { require.Empty(t, s.flawedSteps("kube_pod_info", p), stage) })
}
