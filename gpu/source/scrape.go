package source

import (
	"slices"

	"github.com/prometheus/prometheus/promql"
)

// Without a stale marker, a fact stays within the lookback for minutes after it has ended. The time of its last sample
// shows that it has: a complete scrape lacks it. A scrape arrives in several requests, so it is known to be complete
// only once a later one has begun to arrive. The times are therefore read a little ahead of the step.

// fieldSampleTime is the field of a fact's follow-up read, which returns the times of its samples.
const fieldSampleTime Field = "sample_time"

// seriesKey identifies a row within a step.
type seriesKey struct {
	read *Read
	set  *LabelSet
}

// sampling describes the samples of a fact around a step. The zero value means that nothing is known about them.
type sampling struct {
	last      int64 // The time of its last sample up to the step.
	continues bool  // It has a later sample.
	breaksOff bool  // It has neither a later sample nor a stale marker.
}

// samplingOf interprets a row of fieldSampleTime, which may be nil.
func (s *Step) samplingOf(times *Row) sampling {
	if times == nil {
		return sampling{}
	}
	horizon := s.Time + lookAhead(s.Length())
	ahead := times.Points // The first is that of the step.
	if i := slices.IndexFunc(ahead, func(p promql.FPoint) bool { return p.T > horizon }); i >= 0 {
		ahead = ahead[:i]
	}
	end := ahead[len(ahead)-1]
	continues, hasStaleMarker := end.F > times.Value, end.T < horizon
	return sampling{last: Millis(times.Value), continues: continues, breaksOff: !continues && !hasStaleMarker}
}

// lookAhead returns how far beyond a step fieldSampleTime is read, which is a whole number of steps.
func lookAhead(interval int64) int64 {
	return interval * max(1, descriptionDelay.Milliseconds()/interval)
}

// scrapes holds what the facts of a feed show of its scrapes up to a step.
type scrapes struct {
	newest   int64
	complete int64 // The newest that another one has followed.
}

func (c *scrapes) add(fact sampling) {
	c.newest = max(c.newest, fact.last)
	if fact.continues {
		c.complete = max(c.complete, fact.last)
	}
}

// follow adds what an earlier step has shown. That is all there is if live evaluation cannot look ahead.
func (c *scrapes) follow(earlier scrapes) {
	if c.newest > earlier.newest {
		c.complete = max(c.complete, earlier.newest)
	}
	c.complete = min(c.newest, max(c.complete, earlier.complete))
}

// haveEnded reports whether a complete scrape lacks a fact. Being older than that scrape is not enough: behind an HA
// pair, each series has the times of either server.
func (c *scrapes) haveEnded(fact sampling) bool { return fact.breaksOff && fact.last < c.complete }

// areFadingSince reports whether nothing has been scraped since an earlier step. Series that end then do so because
// their target has fallen silent, and not all at the same step.
func (c *scrapes) areFadingSince(earlier scrapes) bool {
	return c.newest <= earlier.newest && c.complete < c.newest
}
