package fleet

import (
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"

	"github.com/varvedb/varve/pkg/series"
)

// Appender receives scraped data. Labels and histograms are valid only during the call. Times are Unix milliseconds.
type Appender interface {
	// Sample appends a float sample.
	Sample(ls series.LabelBytes, t int64, v float64)
	// Histogram appends a native histogram sample.
	Histogram(ls series.LabelBytes, t int64, h *histogram.Histogram)
}

// Scraper simulates the Prometheus scrape loop for one target, including scheduling and staleness tracking. It is not
// safe for concurrent use.
type Scraper struct {
	fleet   *Fleet
	target  *Target
	replica int
	src     source
	up      *group
	upValid span // times for which its labels are valid

	scheduledAt int64    // scheduled time of the next scrape
	nextAt      int64    // scheduledAt plus jitter
	prevGroups  []*group // groups in the previous scrape
	buf         []byte   // scratch space for labels
}

// NewScraper returns the scrape loop for tg in one Prometheus of an HA pair (replica 0 or 1). Scraping starts at from,
// in Unix milliseconds, but no earlier than a day after Epoch.
func (f *Fleet) NewScraper(tg *Target, replica int, from int64) *Scraper {
	s := &Scraper{fleet: f, target: tg, replica: replica, src: tg.newSource(replica)}
	interval := f.cfg.ScrapeInterval.Milliseconds()
	// As in Prometheus, each target and replica has its own fixed offset. A key is a seed, and the arbitrary numbers
	// passed to child, here and in jitter, derive independent seeds from it.
	offset := int64(tg.key.child(1).child(uint64(replica)).uniform() * float64(interval))
	// Scrapes are at offset plus a multiple of the interval. Round up to the next one.
	earliest := max(from, epoch+day)
	intervals := floorDiv(earliest-offset+interval-1, interval)
	s.schedule(intervals*interval + offset)
	return s
}

// At returns the timestamp of the next scrape.
func (s *Scraper) At() int64 { return s.nextAt }

func (s *Scraper) schedule(t int64) {
	s.scheduledAt = t
	s.nextAt = t + s.jitter()
}

// jitter shifts 1% of timestamps by 3 to 50 ms. Prometheus itself removes any jitter of up to 2 ms.
func (s *Scraper) jitter() int64 {
	k := s.target.key.child(2).child(uint64(s.replica)).child(uint64(s.scheduledAt))
	if s.fleet.cfg.NoJitter || k.uniform() >= 0.01 {
		return 0
	}
	j := int64(k.child(1).between(3, 51))
	if k.child(2).uniform() < 0.5 {
		return -j
	}
	return j
}

// Scrape performs the next scrape.
func (s *Scraper) Scrape(app Appender) {
	s.ScrapeAt(s.nextAt, app)
	s.schedule(s.scheduledAt + s.fleet.cfg.ScrapeInterval.Milliseconds())
}

// ScrapeAt performs a scrape outside the schedule. t must not precede the last one.
func (s *Scraper) ScrapeAt(t int64, app Appender) {
	up := s.src.refresh(t)
	var current []*group
	if up {
		current = s.src.groups()
	}
	// Groups that have ended get stale markers, except for the series that continue in a current group.
	// A group is a set of series with common labels. Its sent field tells which of them were in the last scrape.
	if !slices.Equal(s.prevGroups, current) {
		for _, g := range s.prevGroups {
			if !slices.Contains(current, g) {
				g.transferSent(current)
				s.emit(g, t, true, app)
			}
		}
	}
	for _, g := range current {
		s.emit(g, t, false, app)
	}
	s.prevGroups = append(s.prevGroups[:0], current...)
	if s.fleet.cfg.TargetSeries {
		s.emitUp(t, up, app)
	}
}

// emitUp appends the up series. A restart of the exporter can change its labels, which ends the previous series.
func (s *Scraper) emitUp(t int64, up bool, app Appender) {
	if !s.upValid.contains(t) {
		tg, valid := s.target.at(t)
		next := newGroup(tg.groupSpec(s.replica, nil), nil, []extraSeries{{family: &family{name: "up"}, name: "up"}})
		if s.up != nil {
			s.up.transferSent([]*group{next})
			s.emit(s.up, t, true, app)
		}
		s.up = next
		s.upValid = valid
	}
	s.up.vals[0] = boolToFloat(up)
	s.emit(s.up, t, false, app)
}

var staleNaN = math.Float64frombits(value.StaleNaN)

var staleHistogram = &histogram.Histogram{Sum: staleNaN}

// emit appends the group's samples, and stale markers for series that have disappeared. If the group has ended, all of
// them have.
func (s *Scraper) emit(g *group, t int64, ended bool, app Appender) {
	// head holds the encoded labels that sort before __name__. g.labels reuses that prefix for each series.
	b := append(s.buf[:0], g.head...)
	var ls []byte
	for i, v := range g.vals {
		present := !ended && !isAbsent(v)
		ls, b = g.labels(b, i)
		switch native := g.series(i).native; {
		case present && native != nil:
			app.Histogram(ls, t, native)
		case present:
			app.Sample(ls, t, v)
		case g.sent[i] && native != nil:
			app.Histogram(ls, t, staleHistogram)
		case g.sent[i]:
			app.Sample(ls, t, staleNaN)
		}
		g.sent[i] = present
	}
	s.buf = b
}
