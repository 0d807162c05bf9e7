package sitetest

import (
	"math"
	"strconv"
	"testing"

	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/simulator/site"
)

// The ruler's defaults, in milliseconds. No sender lags by as much as the offset, so no step is ever computed again.
const (
	step        = int64(60_000)
	queryOffset = int64(60_000)
)

// view turns the replicas of a series into the samples that the model reads.
type view func(*site.Site, *site.Series) (samples.Floats, error)

// settled is the view of a backfill, for which all samples have long arrived.
func settled(s *site.Site, series *site.Series) (seen samples.Floats, _ error) {
	first, last := bounds(series)
	err := newPair(s, series).read(&seen, first, last, last+1000*step)
	return seen, err
}

// live is the view of the ruler. Deduplication prefers the replica that is up to date, so its choice for one and the
// same minute changes while samples arrive. live strings together what each step has seen of its own minute, which
// lets range queries compute a month at once. Only reads of other minutes, as in a rate, may differ from the ruler's.
func live(s *site.Site, series *site.Series) (seen samples.Floats, _ error) {
	p := newPair(s, series)
	var recent samples.Floats
	seen.Times = make([]int64, 0, series.Replicas[0].Len())
	seen.Values = make([]int64, 0, series.Replicas[0].Len())
	first, last := bounds(series)
	for at := first - first%step; at < last+2*step; at += step {
		minute := at - step + 1
		if !p.hasSamples(minute-step, at) {
			continue
		}
		recent.Truncate(0)
		if err := p.read(&recent, minute-2*step, at, at+queryOffset); err != nil {
			return seen, err
		}
		i, end := recent.Between(0, recent.Len(), minute, at)
		seen.AppendRange(&recent, i, end)
		// The previous step may have read a replica whose series went on, and this one a replica whose series had ended.
		if isCurrent(seen) && !isCurrent(recent) {
			seen.Add(minute, math.Float64frombits(value.StaleNaN), 0)
		}
	}
	return seen, nil
}

func isCurrent(f samples.Floats) bool { return f.Len() > 0 && !value.IsStaleNaN(f.At(f.Len()-1)) }

// bounds returns the first and the last timestamp of a series. If it has no samples, first is the greater.
func bounds(series *site.Series) (first, last int64) {
	first = math.MaxInt64 / 2
	for _, r := range series.Replicas {
		if r.Len() > 0 {
			first = min(first, r.Times[0])
			last = max(last, r.Times[r.Len()-1])
		}
	}
	return first, last
}

// pair reads a series through Varve's deduplication.
type pair struct {
	site      *site.Site
	series    *site.Series
	delivered [site.Replicas]storedSeries
	merged    dedup.Series
}

func newPair(s *site.Site, series *site.Series) *pair {
	p := &pair{site: s, series: series, merged: dedup.Series{Up: series.Labels.Get("__name__") == "up"}}
	for i := range p.delivered {
		p.merged.Replicas = append(p.merged.Replicas, dedup.Replica{ID: strconv.Itoa(i), Samples: &p.delivered[i]})
	}
	return p
}

func (p *pair) hasSamples(mint, maxt int64) bool {
	for i := range p.series.Replicas {
		r := &p.series.Replicas[i]
		if first, end := r.Between(0, r.Len(), mint, maxt); first < end {
			return true
		}
	}
	return false
}

// read appends what a query for [mint, maxt] returns at now.
func (p *pair) read(dst *samples.Floats, mint, maxt, now int64) error {
	first, _ := dedup.ReadRange(mint, maxt, now)
	for i := range p.delivered {
		p.delivered[i].floats = slice(&p.series.Replicas[i], first, p.site.DeliveredUntil(i, now))
	}
	p.merged.MinTime = mint
	p.merged.MaxTime = maxt
	p.merged.Now = now
	return p.merged.AppendFloats(dst, mint, maxt, samples.All)
}

// Each step must find in the live view what a query of its own would have found, and lag must make a difference.
func TestLiveView(t *testing.T) {
	t.Parallel()
	cfg := siteConfig(site.Kubernetes, 1, 1)
	s, err := site.New(cfg)
	require.NoError(t, err)
	const lookback = 5 * step
	latest := func(f *samples.Floats, at int64) (sample [2]int64) {
		if recent := slice(f, at-lookback, at); isCurrent(recent) {
			return [2]int64{recent.Times[recent.Len()-1], recent.Values[recent.Len()-1]}
		}
		return sample
	}
	changedByLag := 0
	for series := range s.Scrape {
		seen, err := live(s, series)
		require.NoError(t, err)
		final, err := settled(s, series)
		require.NoError(t, err)
		p := newPair(s, series)
		first, last := bounds(series)
		for at := first - first%step; at < last+lookback; at += step {
			var queried samples.Floats
			require.NoError(t, p.read(&queried, at-lookback, at, at+queryOffset))
			want := latest(&queried, at)
			if got := latest(&seen, at); got != want {
				t.Errorf("%s at %d: got %v, want %v", series.Labels, at, got, want)
			}
			if want != latest(&final, at) {
				changedByLag++
			}
		}
	}
	require.NotZero(t, changedByLag)
}
