package rules

import (
	"errors"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

const (
	// alertUnitBytes is the size from which an alert counts as several, so that a limit on alerts also limits memory.
	alertUnitBytes = 2 << 10
	// maxAlertBytes keeps one alert from failing the request that carries it, and the others in it, to an Alertmanager.
	maxAlertBytes = 256 << 10
)

// Weight returns how many alerts one with these labels and annotations counts as.
func Weight(ls, annotations labels.Labels) int {
	return 1 + (budget.LabelsSize(ls)+budget.LabelsSize(annotations))/alertUnitBytes
}

// Quota limits the total Weight of the alerts of several evaluators, and the memory that they retain of recorded
// series. It is safe for concurrent use.
type Quota struct {
	name     string
	limit    func() int
	maxBytes int64

	mu sync.Mutex
	// Resolved alerts have the same limit, but are counted apart, so that they never keep an alert from firing.
	active, resolved int
	bytes            int64
}

// NewQuota returns a quota. limit returns the current limit on alerts, and name is the name of that setting in errors.
// maxBytes limits the memory. A limit of zero is disabled.
func NewQuota(name string, limit func() int, maxBytes int64) *Quota {
	return &Quota{name: name, limit: limit, maxBytes: maxBytes}
}

// share is what one rule or replay holds of a Quota. Only its holder uses it, so it can be read without Quota.mu.
type share struct {
	active, resolved int
	bytes            int64
}

// check returns an error if alerts with the given total Weight exceed the limit.
func (q *Quota) check(active int) error {
	if limit := q.limit(); limit > 0 && active > limit {
		return series.Errorf(series.Invalid, "too many alerts: %s is %d for all rules together, and an alert counts once "+
			"for each %d bytes of its labels and annotations", q.name, limit, alertUnitBytes)
	}
	return nil
}

// setActive changes the pending and firing alerts of a share. Only an increase can fail.
func (q *Quota) setActive(s *share, n int) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	total := q.active - s.active + n
	if err := q.check(total); err != nil && n > s.active {
		return err
	}
	q.active = total
	s.active = n
	return nil
}

// setResolved changes the resolved alerts of a share. If they do not fit, it holds none and returns false.
// The rule then forgets its resolved alerts.
func (q *Quota) setResolved(s *share, n int) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.resolved -= s.resolved
	s.resolved = 0
	if q.check(q.resolved+n) != nil {
		return false
	}
	q.resolved += n
	s.resolved = n
	return true
}

func (q *Quota) releaseAlerts(s *share) {
	_ = q.setActive(s, 0)
	q.setResolved(s, 0)
}

var errResultsTooLarge = errors.New("the results of recording rules take too much memory")

// grow raises the bytes of a share to at least n.
func (q *Quota) grow(s *share, n int64) error {
	if n <= s.bytes {
		return nil
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	total := q.bytes - s.bytes + n
	if q.maxBytes > 0 && total > q.maxBytes {
		return series.Errorf(series.Invalid, "%w: the limit is %d bytes for all rules together; record fewer series or "+
			"labels, or raise --memory.limit", errResultsTooLarge, q.maxBytes)
	}
	q.bytes = total
	s.bytes = n
	return nil
}

// shrink lowers the bytes of a share to at most n.
func (q *Quota) shrink(s *share, n int64) {
	if n >= s.bytes {
		return
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.bytes -= s.bytes - n
	s.bytes = n
}

// Approximate memory of a retained series apart from the text of its labels, and of a sample apart from a histogram.
const (
	seriesOverhead = 64
	pointBytes     = 16
)

func labelBytes(m promql.Matrix) (n int64) {
	for _, s := range m {
		n += seriesOverhead + int64(budget.LabelsSize(s.Metric))
	}
	return n
}

func sampleBytes(m promql.Matrix) (n int64) {
	for _, s := range m {
		n += pointBytes * int64(len(s.Floats))
		for _, p := range s.Histograms {
			n += pointBytes + int64(p.H.Size())
		}
	}
	return n
}
