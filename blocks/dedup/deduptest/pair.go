// Package deduptest simulates an HA pair that scrapes a target whose labels change, and judges the deduplicated result.
//
// The target has slots, such as GPUs. At any time, a slot has exactly one series, whose label, such as a pod's name,
// changes now and then. A join on the slot needs at most one series at every instant, and a sum needs at least one.
package deduptest

import (
	"cmp"
	"math"
	"math/rand/v2"
	"slices"

	"github.com/prometheus/prometheus/model/value"
)

// Times are in Unix ms.
const (
	Hour     = 3_600_000
	lookback = 300_000
)

// Sample is a scrape of a series.
type Sample struct {
	T     int64
	Read  int64 // The true time at which the target was read, which serves as the value of a counter.
	Stale bool
}

// Value returns v, or a stale marker.
func (s Sample) Value(v float64) float64 {
	if s.Stale {
		return math.Float64frombits(value.StaleNaN)
	}
	return v
}

// Series is what the two replicas have scraped of one series.
type Series struct {
	Slot, Label int
	Replicas    [2][]Sample
}

// Gap is a time in which a replica has no values: from its last successful scrape to its next.
type Gap struct {
	Replica  int
	From, To int64
}

// Pair is the result of a simulation. Its series begin an hour before From.
type Pair struct {
	From, To int64
	Interval int64
	Skew     int64 // The most by which the replicas' timestamps can differ for one reading.
	Slots    int
	Changes  int // Of labels, in [From, To).
	Series   []*Series
	Gaps     []Gap
}

// life is a time from which a slot has a label.
type life struct {
	from  int64
	label int
}

// NewPair simulates some hours from the time from. A slot's label changes about ten times an hour. If the pair is
// faulty, each replica has a restart, a stall or failed scrapes about once an hour, but never together with the other.
func NewPair(seed uint64, from int64, hours, slots int, faulty bool) *Pair {
	return simulate(seed, from, hours, slots, faulty, (*Pair).newLives)
}

// NewPairWithBriefLives is like NewPair, but each change passes through a label that lasts for less than an interval,
// as that of a pod does while it gets its address.
func NewPairWithBriefLives(seed uint64, from int64, hours, slots int, faulty bool) *Pair {
	return simulate(seed, from, hours, slots, faulty, func(p *Pair, rng *rand.Rand) []life {
		lives := []life{{from: math.MinInt64}}
		for t := p.From + 4*p.Interval; t < p.To; t += 4*p.Interval + int64(rng.ExpFloat64()*Hour/10) {
			lives = append(lives, life{t, len(lives)}, life{t + 1 + rng.Int64N(p.Interval-1), len(lives) + 1})
			p.Changes++
		}
		return lives
	})
}

func simulate(seed uint64, from int64, hours, slots int, faulty bool, newLives func(*Pair, *rand.Rand) []life) *Pair {
	rng := rand.New(rand.NewPCG(seed, 114))
	p := &Pair{From: from, To: from + int64(hours)*Hour, Slots: slots}
	p.Interval = []int64{5000, 15_000, 30_000, 60_000}[rng.IntN(4)]
	p.Skew = rng.Int64N(p.Interval / 10)
	lives := make([][]life, slots)
	for slot := range lives {
		lives[slot] = newLives(p, rng)
	}
	var faults []fault
	if faulty {
		faults = p.newFaults(rng)
	}
	series := map[[2]int]*Series{}
	for replica := range 2 {
		p.scrape(rng, replica, lives, faults, series)
	}
	return p
}

// newLives returns lives that are long enough for both replicas to see them. Some bring the label before last back.
func (p *Pair) newLives(rng *rand.Rand) []life {
	lives := []life{{from: math.MinInt64}}
	for t := p.From - Hour; t < p.To; {
		t += p.Interval + 2*p.Skew + int64(rng.ExpFloat64()*[]float64{float64(p.Interval), Hour / 8}[min(1, rng.IntN(5))])
		next := life{from: t, label: len(lives)}
		if len(lives) > 1 && rng.IntN(4) == 0 {
			next.label = lives[len(lives)-2].label
		}
		lives = append(lives, next)
		if p.From <= t && t < p.To {
			p.Changes++
		}
	}
	return lives
}

type faultKind int

const (
	restart faultKind = iota // No scrapes. The server forgets its series, and writes no stale markers for them.
	stall                    // No scrapes.
	failure                  // Scrapes fail, which makes all series stale.
	faultKinds
)

type fault struct {
	Gap
	kind faultKind
}

func (p *Pair) newFaults(rng *rand.Rand) (faults []fault) {
	for t := p.From; t < p.To; {
		t += 4*p.Interval + int64(rng.ExpFloat64()*Hour/2)
		length := p.Interval + []int64{0, rng.Int64N(3 * p.Interval), rng.Int64N(Hour / 6)}[rng.IntN(3)]
		gap := Gap{Replica: rng.IntN(2), From: t, To: t + length}
		faults = append(faults, fault{Gap: gap, kind: faultKind(rng.IntN(int(faultKinds)))})
		t += length
	}
	return faults
}

// scrape adds the samples of one replica, as Prometheus writes them.
func (p *Pair) scrape(rng *rand.Rand, replica int, lives [][]life, faults []fault, series map[[2]int]*Series) {
	alive := make([]*Series, len(lives))
	clock := rng.Int64N(p.Skew/2 + 1)
	lastSuccess := int64(math.MaxInt64)
	for t := p.From - Hour + rng.Int64N(p.Interval); t < p.To+Hour/4; t += p.Interval {
		s := Sample{T: t, Read: t + clock + rng.Int64N(p.Skew/2+1)}
		i := slices.IndexFunc(faults, func(f fault) bool { return f.Replica == replica && f.From <= t && t < f.To })
		isFaulty := i >= 0
		if isFaulty && faults[i].kind != failure {
			if faults[i].kind == restart {
				clear(alive)
			}
			continue
		}
		for slot, previous := range alive {
			alive[slot] = nil
			if !isFaulty {
				alive[slot] = p.seriesOf(series, slot, labelAt(lives[slot], s.Read))
				alive[slot].Replicas[replica] = append(alive[slot].Replicas[replica], s)
			}
			if previous != nil && previous != alive[slot] {
				previous.Replicas[replica] = append(previous.Replicas[replica], Sample{T: t, Stale: true})
			}
		}
		if isFaulty {
			continue
		}
		if t-lastSuccess > p.Interval {
			p.Gaps = append(p.Gaps, Gap{Replica: replica, From: lastSuccess, To: t})
		}
		lastSuccess = t
	}
}

func labelAt(lives []life, t int64) int {
	i, _ := slices.BinarySearchFunc(lives, t+1, func(l life, t int64) int { return cmp.Compare(l.from, t) })
	return lives[i-1].label
}

func (p *Pair) seriesOf(series map[[2]int]*Series, slot, label int) *Series {
	key := [2]int{slot, label}
	if series[key] == nil {
		series[key] = &Series{Slot: slot, Label: label}
		p.Series = append(p.Series, series[key])
	}
	return series[key]
}
