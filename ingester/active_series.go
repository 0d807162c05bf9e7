package ingester

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// A tenant's limit is for series that live. Those that have ended stay in the head until it is cut, and do not
// count. TSDB counts the series that end with a stale marker. Others just fall silent: their sender was killed, or
// sends no markers, as with OTLP. To find them takes a look at all series, 0.15 s for a million: only a tenant at its
// limit costs that.

// silence is for how long a series lives after its last sample: as long as queries show it.
const silence = 5 * time.Minute

// lookAge is for how long the result of a look counts.
const lookAge = time.Minute

// silent is what the last look at all series of a head has found.
type silent struct {
	looking sync.Mutex // held by who looks
	found   atomic.Pointer[silentSeries]
}

// silentSeries is how many series had ended without a marker.
type silentSeries struct {
	number uint64
	until  time.Time // later nobody knows
}

// countSeries returns how many series there are in the head, and how many of them live, as far as is known.
func (t *tenantDB) countSeries(head *tsdb.Head) (all, live uint64) {
	all, ended := head.NumSeries(), head.NumStaleSeries()
	if s := t.silent.found.Load(); s != nil && t.owner.now().Before(s.until) {
		ended += s.number
	}
	return all, all - min(all, ended)
}

// findSilent finds out how many series have ended without a marker when b comes, unless that is known.
func (t *tenantDB) findSilent(ctx context.Context, b *series.Batch) error {
	s, now := &t.silent, t.owner.now()
	s.looking.Lock()
	defer s.looking.Unlock()
	if found := s.found.Load(); found != nil && now.Before(found.until) {
		return nil
	}
	head := t.db.Head()
	// Before the look: a marker that comes meanwhile is counted at once.
	marked := head.NumStaleSeries()
	since := t.silentSince(max(head.MaxTime(), newestIn(b)))
	owned := slots.All()
	if t.bySlot != nil {
		owned = t.owner.owned() // series of slots that moved are silent here, and live elsewhere
	}
	all, quiet := uint64(0), uint64(0)
	recent := tsdb.NewRangeHead(head, since, math.MaxInt64)
	var lately []chunks.Meta
	err := eachSeries(ctx, recent, &lately, func(_ storage.SeriesRef, ls labels.Labels) error {
		if t.bySlot != nil && !owned.Has(t.owner.held.keys.SlotForLabels(t.name, ls)) {
			return nil
		}
		all++
		if len(lately) == 0 {
			quiet++
		}
		return nil
	})
	if err != nil {
		return series.Errorf(series.Unavailable, "find series of tenant %s that are silent: %w", t.name, err)
	}
	if all > 0 {
		quiet = quiet * head.NumSeries() / all // in the whole head, as marked is
	}
	// Who is silent for that long and has a marker is among both.
	s.found.Store(&silentSeries{quiet - min(quiet, marked), now.Add(lookAge)})
	return nil
}

// forget has the next one who needs it find out anew, also if somebody looks now.
func (s *silent) forget() {
	s.looking.Lock()
	defer s.looking.Unlock()
	s.found.Store(nil)
}

// silentSince returns since when (Unix ms) a series has no samples that has ended without a marker. newest is the time
// of the tenant's newest sample: not now, as they may all be of long ago.
func (t *tenantDB) silentSince(newest int64) int64 {
	return min(newest, t.owner.now().UnixMilli()) - silence.Milliseconds()
}

// silentSeries returns the series in the head that have ended without a marker, or long ago.
func (t *tenantDB) silentSeries(ctx context.Context) (silent []storage.SeriesRef, err error) {
	head := t.db.Head()
	recent := tsdb.NewRangeHead(head, t.silentSince(head.MaxTime()), math.MaxInt64)
	var lately []chunks.Meta
	err = eachSeries(ctx, recent, &lately, func(ref storage.SeriesRef, _ labels.Labels) error {
		if len(lately) == 0 && !t.evictions.keeps(ref) {
			silent = append(silent, ref)
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("find series of tenant %s that are silent: %w", t.name, err)
	}
	return silent, nil
}

// indexed is a head, a part of one, or a block.
type indexed interface {
	Index() (tsdb.IndexReader, error)
}

// eachSeries calls f with each series in an index, until f returns an error. metas, unless it is nil, holds the chunks
// of that series meanwhile.
func eachSeries(
	ctx context.Context, of indexed, metas *[]chunks.Meta, f func(ref storage.SeriesRef, ls labels.Labels) error,
) error {
	ix, err := of.Index()
	if err != nil {
		return err
	}
	defer ix.Close()
	name, value := index.AllPostingsKey()
	postings, err := ix.Postings(ctx, name, value)
	if err != nil {
		return err
	}
	builder := labels.NewScratchBuilder(0) // of a block it needs a table of symbols
	for postings.Next() {
		err := ix.Series(postings.At(), &builder, metas)
		if errors.Is(err, storage.ErrNotFound) {
			continue // it has just left the head
		}
		if err == nil {
			err = f(postings.At(), builder.Labels())
		}
		if err != nil {
			return err
		}
	}
	return postings.Err()
}
