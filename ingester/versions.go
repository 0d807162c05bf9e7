package ingester

import (
	"context"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/versions"
)

// Each hour of a tenant's samples has a version, a number that changes whenever a query of that hour could give another
// result. Queriers use it to validate cached results; see package versions.

// AddVersions adds the versions of the tenant's local samples to dst. They reflect every acknowledged write.
func (i *Ingester) AddVersions(_ context.Context, tenant string, dst versions.Hours) error {
	// h is nil if the ingester has no samples of the tenant.
	h, err := i.acquireForRead(tenant)
	if h == nil || err != nil {
		return err
	}
	defer h.release()
	// Deleting a local block can change results: retention applies only to its copy in the bucket.
	blocks := map[versions.Item]bool{}
	for _, b := range h.db.Blocks() {
		blocks[versions.Item{ID: b.Meta().ULID.String(), MinTime: b.MinTime(), MaxTime: block.TSDBMaxTime(b.Meta())}] = true
	}
	// Track changes the versions of the hours of each block that has appeared or gone since the last call.
	h.versions.Track(blocks)
	h.versions.AddTo(dst)
	return nil
}

// writtenHours is the set of hours to which a request has written.
type writtenHours struct {
	from, to int64   // The hour of the last sample, as a half-open range in Unix ms.
	starts   []int64 // The start of each hour in the set, in any order and possibly repeated.
}

// add is called for every sample, so it must stay cheap enough to be inlined.
func (w *writtenHours) add(at int64) {
	if at < w.from || at >= w.to {
		w.addHour(at)
	}
}

func (w *writtenHours) addHour(at int64) {
	w.from = versions.HourOf(at) * versions.Hour
	w.to = w.from + versions.Hour
	w.starts = append(w.starts, w.from)
}

// flush records a change to each hour, and empties the set.
// It must follow the appends, or a query could cache a result that lacks their samples under the new version.
func (w *writtenHours) flush(log *versions.Log) {
	slices.Sort(w.starts)
	for _, start := range slices.Compact(w.starts) {
		log.Record(start, start)
	}
	*w = writtenHours{starts: w.starts[:0]}
}
