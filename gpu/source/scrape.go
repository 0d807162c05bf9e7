package source

import (
	"cmp"
	"slices"

	"github.com/prometheus/prometheus/promql"
)

// Without a stale marker, a fact stays within the lookback for minutes after it has ended. The time of its last sample
// shows that it has: a complete scrape lacks it. A scrape arrives in several requests, so it is known to be complete
// only once a later one has begun to arrive. The times are therefore read a little ahead of the step. The same goes for
// the rows that say how a GPU is shared.

// fieldSampleTime is the field of a follow-up read that returns the times of a series' samples.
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
	_, distance := s.Config.lookAhead()
	horizon := s.Time + distance
	ahead := times.Points // The first is that of the step.
	if i := slices.IndexFunc(ahead, func(p promql.FPoint) bool { return p.T > horizon }); i >= 0 {
		ahead = ahead[:i]
	}
	end := ahead[len(ahead)-1]
	continues, hasStaleMarker := end.F > times.Value, end.T < horizon
	return sampling{last: Millis(times.Value), continues: continues, breaksOff: !continues && !hasStaleMarker}
}

// lookAhead returns the interval at which fieldSampleTime is read, which divides that of the steps, and how far beyond
// a step. That is no further than live evaluation can see, or else a backfill would end facts sooner.
func (c *Config) lookAhead() (stride, distance int64) {
	const maxHalvings = 3
	visible := min(c.Offset, descriptionDelay).Milliseconds()
	stride = c.Interval.Milliseconds()
	for halvings := range maxHalvings + 1 {
		if part := stride >> halvings; part <= visible && part<<halvings == stride {
			return part, visible / part * part
		}
	}
	return stride, 0
}

// scrapes holds what the series of a target show of its scrapes up to a step.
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

// withoutEnded drops the rows of sharing that a complete scrape lacks. A target need not have any such rows left, so
// witnesses has the rows of up and of presence, which show its scrapes too.
func (s *Step) withoutEnded(sharing, witnesses []*Row, times map[seriesKey]*Row) []*Row {
	samplingOf := func(r *Row) sampling { return s.samplingOf(times[seriesKey{r.Then, r.LabelSet}]) }
	earlier := s.scrapes
	s.scrapes = map[target]*scrapes{}
	of := func(r *Row) target {
		t := s.targetOf(r)
		t.scheduler = ""
		return t
	}
	for _, r := range sharing {
		key := of(r)
		if s.scrapes[key] == nil {
			s.scrapes[key] = &scrapes{}
		}
		s.scrapes[key].add(samplingOf(r))
	}
	for _, r := range witnesses {
		switch c := s.scrapes[of(r)]; {
		case c == nil:
		case r.Field == FieldPresence: // It is not read ahead.
			c.add(sampling{last: Millis(r.Value)})
		default:
			c.add(s.samplingOf(r))
		}
	}
	for key, c := range s.scrapes {
		c.follow(*cmp.Or(earlier[key], &scrapes{}))
	}
	return slices.DeleteFunc(sharing, func(r *Row) bool { return s.scrapes[of(r)].haveEnded(samplingOf(r)) })
}
