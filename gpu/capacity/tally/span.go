package capacity

import (
	"slices"
	"time"

	"github.com/varvedb/varve/pkg/rules"
)

// span is a half-open range of time.
type span struct {
	Start time.Time `json:"start,omitzero"`
	End   time.Time `json:"end,omitzero"`
}

func (r *Request) span() span { return span{r.Start, r.End} }

func monthOf(t time.Time) span {
	start := periodStart(t, "month")
	// Aim for the second day, because daylight saving time may skip the midnight of the first.
	return span{start, periodStart(start.AddDate(0, 1, 1), "month")}
}

func (s span) length() time.Duration { return s.End.Sub(s.Start) }
func (s span) has(t time.Time) bool  { return !t.Before(s.Start) && t.Before(s.End) }
func (s span) contains(o span) bool  { return s.has(o.Start) && !o.End.After(s.End) }
func (s span) overlaps(o span) bool  { return s.has(o.Start) || o.has(s.Start) }

// wholeHours widens s to the hours that it touches.
func (s span) wholeHours() span { return span{hourStart(s.Start), hourEnd(s.End)} }

// starts returns the starts of the days or months that overlap s.
func (s span) starts(period string) (times []time.Time) {
	for t := s.Start; t.Before(s.End); t = nextDay(t) {
		times = append(times, periodStart(t, period))
	}
	return slices.CompactFunc(times, time.Time.Equal)
}

// split divides s at those of the times that are within it.
func (s span) split(times []time.Time) (parts []span) {
	for _, t := range slices.SortedFunc(slices.Values(times), time.Time.Compare) {
		if t.After(s.Start) && t.Before(s.End) {
			t = t.In(s.Start.Location())
			parts = append(parts, span{s.Start, t})
			s.Start = t
		}
	}
	return append(parts, s)
}

// everyHour returns the end of each hour.
func (s span) everyHour() rules.Steps {
	hour := time.Hour.Milliseconds()
	last := s.Start.Add(s.length().Truncate(time.Hour))
	return rules.Steps{Start: s.Start.UnixMilli() + hour, End: last.UnixMilli(), Interval: hour}
}

// stepsOf returns the ends of consecutive spans as the steps of range queries. Neighbors of equal length share a Steps,
// so a year of days takes only a few queries: a run ends only where daylight saving time makes a day 23 or 25 hours.
func stepsOf(spans []span) (runs []rules.Steps) {
	for _, s := range spans {
		end, length := s.End.UnixMilli(), s.length().Milliseconds()
		if n := len(runs); n > 0 && runs[n-1].Interval == length {
			runs[n-1].End = end
		} else {
			runs = append(runs, rules.Steps{Start: end, End: end, Interval: length})
		}
	}
	return runs
}

// overlap returns the time that two spans have in common. If they are apart, it is minus their distance.
func (s span) overlap(o span) time.Duration {
	return min(s.length(), o.length(), s.End.Sub(o.Start), o.End.Sub(s.Start))
}

// union returns the shortest span that contains both.
func (s span) union(o span) span {
	if o.Start.Before(s.Start) {
		s.Start = o.Start
	}
	if o.End.After(s.End) {
		s.End = o.End
	}
	return s
}
