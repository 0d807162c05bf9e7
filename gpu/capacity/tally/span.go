package tally

import (
	"slices"
	"time"

	"github.com/varvedb/varve/pkg/rules"
)

// TimeFormat is the layout of times in text for people.
const TimeFormat = "2006-01-02 15:04"

// Span is a half-open range of time.
type Span struct {
	Start time.Time `json:"start,omitzero"`
	End   time.Time `json:"end,omitzero"`
}

// MonthOf returns the month of t in its location.
func MonthOf(t time.Time) Span { return PeriodOf(t, "month") }

// longestDays has the number of days that each period has at most.
var longestDays = map[string]int{"day": 1, "week": 7, "month": 31, "quarter": 92, "year": 366}

// PeriodOf returns the day, week, month, quarter or year of t in its location.
func PeriodOf(t time.Time, period string) Span {
	start := PeriodStart(t, period)
	// Aim for a noon early in the next period, because daylight saving time may move or skip its first midnight.
	inNext := start.Add(time.Duration(24*longestDays[period]+12) * time.Hour)
	return Span{start, PeriodStart(inNext, period)}
}

// Length is negative if s ends before it starts.
func (s Span) Length() time.Duration { return s.End.Sub(s.Start) }

// Has reports whether t is in s.
func (s Span) Has(t time.Time) bool { return !t.Before(s.Start) && t.Before(s.End) }

// Contains reports whether all of o is in s.
func (s Span) Contains(o Span) bool { return s.Has(o.Start) && !o.End.After(s.End) }

// Overlaps reports whether the spans have any time in common.
func (s Span) Overlaps(o Span) bool { return s.Has(o.Start) || o.Has(s.Start) }

// WholeHours widens s to the hours that it touches.
func (s Span) WholeHours() Span { return Span{HourStart(s.Start), HourEnd(s.End)} }

// Starts returns the starts of the days or months that overlap s.
func (s Span) Starts(period string) (times []time.Time) {
	for t := s.Start; t.Before(s.End); t = NextDay(t) {
		times = append(times, PeriodStart(t, period))
	}
	return slices.CompactFunc(times, time.Time.Equal)
}

// Split divides s at those of the times that are within it.
func (s Span) Split(times []time.Time) (parts []Span) {
	for _, t := range slices.SortedFunc(slices.Values(times), time.Time.Compare) {
		if t.After(s.Start) && t.Before(s.End) {
			t = t.In(s.Start.Location())
			parts = append(parts, Span{s.Start, t})
			s.Start = t
		}
	}
	return append(parts, s)
}

// EveryHour returns the end of each hour.
func (s Span) EveryHour() rules.Steps {
	hour := time.Hour.Milliseconds()
	last := s.Start.Add(s.Length().Truncate(time.Hour))
	return rules.Steps{Start: s.Start.UnixMilli() + hour, End: last.UnixMilli(), Interval: hour}
}

// StepsOf returns the ends of ascending spans as the steps of range queries. Neighbors of equal length share a Steps,
// so a year of days takes only a few queries: a run ends only where daylight saving time makes a day 23 or 25 hours.
func StepsOf(spans []Span) (runs []rules.Steps) {
	for _, s := range spans {
		end, length := s.End.UnixMilli(), s.Length().Milliseconds()
		if n := len(runs); n > 0 && runs[n-1].Interval == length && runs[n-1].End == end-length {
			runs[n-1].End = end
		} else {
			runs = append(runs, rules.Steps{Start: end, End: end, Interval: length})
		}
	}
	return runs
}

// Overlap returns the time that two spans have in common. If they are apart, it is minus their distance.
func (s Span) Overlap(o Span) time.Duration {
	return min(s.Length(), o.Length(), s.End.Sub(o.Start), o.End.Sub(s.Start))
}

// Union returns the shortest span that contains both.
func (s Span) Union(o Span) Span {
	if o.Start.Before(s.Start) {
		s.Start = o.Start
	}
	if o.End.After(s.End) {
		s.End = o.End
	}
	return s
}

// ParseDate returns the start of a day, which may have no midnight.
func ParseDate(text string, location *time.Location) (time.Time, error) {
	noon, err := time.ParseInLocation(time.DateTime, text+" 12:00:00", location)
	return PeriodStart(noon, "day"), err
}

// HourStart differs from Truncate, which rounds in UTC, in the time zones whose offset is not a whole number of hours.
func HourStart(t time.Time) time.Time {
	return t.Add(-time.Duration(t.Minute())*time.Minute - time.Duration(t.Second())*time.Second -
		time.Duration(t.Nanosecond()))
}

// HourEnd rounds t up to a whole local hour.
func HourEnd(t time.Time) time.Time { return HourStart(t.Add(time.Hour - 1)) }

// NextDay returns the first local midnight after t.
func NextDay(t time.Time) time.Time { return PeriodOf(t, "day").End }

// PeriodStart returns the start of the day, week, month, quarter or year of t in its location. Weeks start on Monday.
func PeriodStart(t time.Time, period string) time.Time {
	year, month, day := t.Date()
	switch period {
	case "week":
		day -= (int(t.Weekday()) + 6) % 7
	case "month":
		day = 1
	case "quarter":
		month, day = month-(month-1)%3, 1
	case "year":
		month, day = time.January, 1
	}
	start := time.Date(year, month, day, 0, 0, 0, 0, t.Location())
	if start.Hour() == 23 { // Daylight saving time has skipped midnight.
		return start.Add(time.Hour)
	}
	return start
}
