package querier

import (
	"sync"
	"sync/atomic"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/querier/stream"
)

// scanBound applies a rules.Bound to the series of one scan. Ingesters have thinned theirs already, but the bucket
// streams all that it has. It is safe for concurrent use.
type scanBound struct {
	byIngesters bool        // An ingester has left out series.
	byQuota     atomic.Bool // The same for thin.

	mu    sync.Mutex // Guards the fields below.
	quota *source.Quota
	// admitted makes a second read of the scan return the same series.
	admitted map[encoding.ID]bool
}

// newScanBound returns nil if a selection is too small to exceed the bound, which may be nil.
func newScanBound(bound *rules.Bound, selected source.Summary) *scanBound {
	if bound == nil || (int64(selected.Series)*source.QuotaSeriesBytes <= bound.Bytes && !selected.Truncated) {
		return nil
	}
	return &scanBound{
		byIngesters: selected.Truncated,
		quota:       source.NewQuota(bound.Subjects, bound.Bytes),
		admitted:    map[encoding.ID]bool{},
	}
}

// isThinned reports whether series have been left out so far.
func (b *scanBound) isThinned() bool { return b.byIngesters || b.byQuota.Load() }

// thin omits the series that the quota does not admit. Their labels are not loaded, so only their number counts.
func (b *scanBound) thin(next stream.Iterator) stream.Iterator {
	return func() (*stream.Series, error) {
		for {
			s, err := next()
			if s == nil || b.admit(s) {
				return s, err
			}
			b.byQuota.Store(true)
		}
	}
}

func (b *scanBound) admit(s *stream.Series) bool {
	isZero := len(s.Points) > 0 && s.Points[len(s.Points)-1].V == 0
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.admitted[s.ID] && !b.quota.Admit(s.Labels.Get, 0, isZero) {
		return false
	}
	b.admitted[s.ID] = true
	return true
}
