package deduptest

import (
	"maps"
	"slices"
)

// Flaw is a time [From, To) in which a slot does not have exactly one series.
type Flaw struct {
	From, To int64
	Series   int
}

// Flaws returns the flaws of a slot in [from, to), as PromQL sees them, given the samples of each of its series.
func Flaws(series [][]Sample, from, to int64) (flaws []Flaw) {
	changes := map[int64]int{to: 0}
	for _, samples := range series {
		for i, s := range samples {
			end := s.T + lookback
			if i+1 < len(samples) {
				end = min(end, samples[i+1].T)
			}
			if !s.Stale && s.T < to && end > from {
				changes[max(s.T, from)]++
				changes[min(end, to)]--
			}
		}
	}
	count, since := 0, from
	for _, t := range slices.Sorted(maps.Keys(changes)) {
		if changes[t] == 0 && t < to {
			continue
		}
		if count != 1 && t > since {
			flaws = append(flaws, Flaw{From: since, To: t, Series: count})
		}
		count, since = count+changes[t], t
	}
	return flaws
}

// Excuse says why deduplication cannot avoid a flaw.
type Excuse string

// The excuses.
const (
	None Excuse = "none"
	// GapEdge is a change within an interval and the skew of a replica's first or last missed scrape. One of the two
	// series takes the edge of the gap for the change.
	GapEdge Excuse = "at the edge of a gap"
	// HourEdge is a change in the first interval of an hour in which the first replica has a gap. The new series cannot
	// tell that it is new. It is also a birth just before the hour whose value the next sample would undercut.
	HourEdge Excuse = "at the edge of an hour"
)

// Excuse returns the excuse for a flaw. A flaw that outlasts the scrapes around one change has none.
func (p *Pair) Excuse(f Flaw) Excuse {
	reach := p.Interval + p.Skew
	if f.To-f.From > 2*reach {
		return None
	}
	isNear := func(edge int64) bool { return edge-reach <= f.To && f.From <= edge+reach }
	for _, g := range p.Gaps {
		if isNear(g.From+p.Interval) || isNear(g.To) {
			return GapEdge
		}
	}
	hour := f.To / Hour * Hour
	disturbsHour := func(g Gap) bool { return g.Replica == 0 && g.To > hour && g.From < hour+Hour }
	avoidsReset := f.Series == 0 && f.From < hour
	if avoidsReset || isNear(hour) && slices.ContainsFunc(p.Gaps, disturbsHour) {
		return HourEdge
	}
	return None
}
