// Package registry stores a durable record of each ingester in the bucket. Unlike gossip, it survives a full cluster
// restart, so queriers know which unreachable ingesters may hold samples that are not yet uploaded. An entry is created
// when an ingester joins, and removed when it leaves or an operator calls /cluster/forget.
//
// Every write creates a new object, __varve__/ingesters/<name>.d/<Unix ms>.json, and the newest version wins. An
// abandoned upload that completes late therefore cannot overwrite a newer entry.
package registry

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/url"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

const dir = "__varve__/ingesters"

// MarkerSuffix is appended to an ingester's name to name its under-replication marker.
const MarkerSuffix = " (under-replicated)"

// ReservationSuffix is appended to an ingester's name to name its reservation.
const ReservationSuffix = " (reservation)"

// Entry is the record of one ingester, unless UnderReplicated, LostRange or Reservation is set.
type Entry struct {
	Name string `json:"name"`
	Zone string `json:"zone,omitzero"`
	Host string `json:"host,omitzero"`
	// Cluster identifies the ingester's cluster. It is empty if the entry is corrupt.
	Cluster string `json:"cluster,omitzero"`
	// Held lists the slots that the ingester owns or for which it may have samples not yet in the bucket.
	Held    slots.Set `json:"held"`
	Written time.Time `json:"written"`
	// Lost is the set of slots affected by data loss at LostAt. Until recovery completes, the ingester does not count
	// toward the read quorum for older samples in these slots.
	Lost   slots.Set `json:"lost,omitzero"`
	LostAt time.Time `json:"lost_at,omitzero"`
	// Joining is set until the ingester first becomes active. In the meantime, Held contains every slot.
	Joining bool `json:"joining,omitzero"`
	// Disk is the ID of the ingester's data directory (see package installation), or empty if unknown.
	Disk string `json:"disk,omitzero"`
	// Empty means that the ingester has no data: it has accepted no write since it registered. Joining does not imply
	// that, because it is cleared in the background.
	//
	// INVARIANT: it is cleared before the first write is accepted; see empty.go in package cluster.
	Empty bool `json:"empty,omitzero"`
	// Watermark is the time, in Unix milliseconds, before which all of the ingester's samples are visible in the
	// bucket, or 0 if unknown.
	//
	// INVARIANT: it is lowered before an older sample is acknowledged; see lowerWatermark in package cluster.
	Watermark int64 `json:"watermark,omitzero"`
	// LostWatermark is the watermark at the time of the data loss.
	LostWatermark int64 `json:"lost_watermark,omitzero"`
	// UnderReplicated makes the entry an under-replication marker. It describes no ingester, but warns that as of
	// Written, samples in the Held slots that were not yet uploaded may have only one replica left.
	// Lost is set if the ingester's data was given up.
	UnderReplicated bool `json:"under_replicated,omitzero"`
	// LostRange makes the entry a record of samples that recovery could not bring back. It describes no ingester.
	LostRange *series.LostRange `json:"lost_range,omitzero"`
	// Reservation makes the entry a record of an ingester that keeps its slots, because its zone is down, although
	// recovery has removed its entry. Only Name, Zone and Host matter. Queries do not need such an ingester.
	Reservation bool `json:"reservation,omitzero"`
	// RecoveryUploads records that this ingester has uploaded all of its own data in response to data loss elsewhere.
	// It maps the name of the entry that reported the loss to the time of the loss, in Unix milliseconds.
	RecoveryUploads map[string]int64 `json:"recovery_uploads,omitempty"`
	// HasCompactor is set while the ingester sees a compactor or is waiting for one to restart.
	HasCompactor bool `json:"has_compactor,omitzero"`
}

// EffectiveWatermark returns Watermark, capped at LostWatermark while there is data loss, because the lost samples were
// never uploaded. It returns 0 if unknown. The value can decrease in later versions of the entry.
func (e *Entry) EffectiveWatermark() int64 {
	if !e.Lost.Empty() {
		return min(e.Watermark, e.LostWatermark)
	}
	return e.Watermark
}

// KnownWatermark is like EffectiveWatermark, but if only one of Watermark and LostWatermark is known, it returns that
// one. It suits reports of what was lost, but not the decision to skip an ingester.
func (e *Entry) KnownWatermark() int64 {
	return cmp.Or(e.EffectiveWatermark(), e.LostWatermark, e.Watermark)
}

// HeldOrLost returns every slot for which the ingester may have acknowledged samples that are not in the bucket.
func (e *Entry) HeldOrLost() slots.Set { return e.Held.Union(e.Lost) }

// AtRisk returns the slots that lose a replica if the ingester's disk is gone: HeldOrLost, or none if it is Empty.
func (e *Entry) AtRisk() slots.Set {
	if e.Empty {
		return slots.Set{}
	}
	return e.HeldOrLost()
}

// entryJSON is the stored form of an Entry.
type entryJSON struct {
	Entry
	Held *slots.Set `json:"held"` // Shadows Entry.Held, because a missing field must not pass for the empty set.
}

func entryDir(name string) string { return path.Join(dir, url.PathEscape(name)+".d") }

// objectName pads the timestamp with zeros, so that the names of an entry's versions sort by time.
func objectName(name string, written time.Time) string {
	return path.Join(entryDir(name), fmt.Sprintf("%020d.json", max(0, written.UnixMilli())))
}

// Writer writes one ingester's entry. It is not safe for concurrent use.
type Writer struct {
	last time.Time // Timestamp in the object name of the latest write, successful or not.
}

// Write stores e as a version newer than all existing ones, even if those have timestamps after now. A failed write may
// still take effect, until the next write supersedes it.
func (w *Writer) Write(ctx context.Context, bkt objstore.Bucket, e Entry, now time.Time) error {
	versions, err := listReplaceable(ctx, bkt, e.Name)
	if err != nil {
		return fmt.Errorf("write registry entry %s: %w", e.Name, err)
	}

	if e.Empty {
		// If this upload lands late, it must not win over the next process's entry, even if that one's clock is behind.
		now = now.Add(-time.Hour)
	}
	// The new version must also sort after w.last, whose upload may have reported a failure and still complete later.
	lowerBounds := []time.Time{w.last.Add(time.Millisecond), now}
	if n := len(versions); n > 0 {
		lowerBounds = append(lowerBounds, writtenAt(versions[n-1]).Add(time.Millisecond))
	}
	w.last = slices.MaxFunc(lowerBounds, time.Time.Compare)

	e.Written = e.Written.UTC()
	e.LostAt = e.LostAt.UTC()
	if e.Lost.Empty() {
		e.LostAt = time.Time{}
	}
	content, err := format.Marshal(entryJSON{Entry: e, Held: &e.Held})
	if err != nil {
		return err
	}
	if err := bkt.Upload(ctx, objectName(e.Name, w.last), bytes.NewReader(content)); err != nil {
		return fmt.Errorf("write registry entry %s: %w", e.Name, err)
	}
	// Keep the previous version so that a concurrent listing finds at least one. The next write retries failed deletes.
	for _, old := range versions[:max(0, len(versions)-1)] {
		_ = bkt.Delete(ctx, old)
	}
	return nil
}

// listVersions returns the object names of an entry's versions, oldest first.
func listVersions(ctx context.Context, bkt objstore.Bucket, name string) (versions []string, err error) {
	err = bkt.Iter(ctx, entryDir(name)+"/", func(object string) error {
		if !writtenAt(object).IsZero() {
			versions = append(versions, object)
		}
		return nil
	})
	slices.Sort(versions)
	return versions, err
}

// listReplaceable is like listVersions, but fails if the current version has a newer format.
func listReplaceable(ctx context.Context, bkt objstore.Bucket, name string) ([]string, error) {
	versions, err := listVersions(ctx, bkt, name)
	if err != nil || len(versions) == 0 {
		return nil, err
	}
	return versions, format.CheckObjects(ctx, bkt, versions[len(versions)-1])
}

// writtenAt parses the timestamp in an object name. It returns the zero time for unrelated objects.
func writtenAt(object string) time.Time {
	digits, ok := strings.CutSuffix(path.Base(object), ".json")
	ms, err := strconv.ParseInt(digits, 10, 64)
	if !ok || err != nil {
		return time.Time{}
	}
	return time.UnixMilli(ms)
}

// Read returns the named entry, or nil if it does not exist. A corrupt entry is reported as holding every slot.
func Read(ctx context.Context, bkt objstore.Bucket, name string) (*Entry, error) {
	for {
		versions, err := listVersions(ctx, bkt, name)
		if err != nil {
			return nil, fmt.Errorf("read registry entry %s: %w", name, err)
		}
		if len(versions) == 0 {
			return nil, nil
		}
		e, err := readVersion(ctx, bkt, versions[len(versions)-1], name)
		if err != nil {
			return nil, fmt.Errorf("read registry entry %s: %w", name, err)
		}
		if e != nil {
			return e, nil
		}
		// The version was deleted after the listing, so list again.
	}
}

// Remove deletes the named entry, if it exists.
func Remove(ctx context.Context, bkt objstore.Bucket, name string) error {
	_, err := RemoveIf(ctx, bkt, name, nil)
	return err
}

// RemoveIf deletes the named entry if it satisfies cond, or if cond is nil. A concurrent write is preserved.
func RemoveIf(ctx context.Context, bkt objstore.Bucket, name string, cond func(*Entry) bool) (removed bool, err error) {
	versions, err := listReplaceable(ctx, bkt, name) // List first, so that versions cond has not seen are kept.
	if err != nil {
		return false, fmt.Errorf("remove registry entry %s: %w", name, err)
	}
	if cond != nil {
		e, err := Read(ctx, bkt, name)
		if err != nil {
			return false, err
		}
		if e == nil || !cond(e) {
			return false, nil
		}
	}
	for _, object := range versions { // Oldest first, so that a stale version never becomes current.
		if err := bkt.Delete(ctx, object); err != nil && !bkt.IsObjNotFoundErr(err) {
			return false, fmt.Errorf("remove registry entry %s: %w", name, err)
		}
	}
	return true, nil
}

// Reader lists the registry, fetching only entries that have changed. It is not safe for concurrent use.
type Reader struct {
	bkt   objstore.Bucket
	cache map[string]Entry // Keyed by object name.
}

// NewReader returns a Reader for the registry in bkt.
func NewReader(bkt objstore.Bucket) *Reader {
	return &Reader{bkt: bkt, cache: map[string]Entry{}}
}

// List returns all entries, sorted by name. A corrupt entry is reported as holding every slot.
func (r *Reader) List(ctx context.Context) ([]Entry, error) {
	last := map[string]string{} // Entry name to newest object.
	err := r.bkt.Iter(ctx, dir+"/", func(object string) error {
		prefix, _ := path.Split(strings.TrimPrefix(object, dir+"/"))
		escaped, ok := strings.CutSuffix(prefix, ".d/")
		name, err := url.PathUnescape(escaped)
		if err != nil || !ok || writtenAt(object).IsZero() {
			return nil // Unrelated object.
		}
		last[name] = max(last[name], object)
		return nil
	}, objstore.WithRecursiveIter())
	if err != nil {
		return nil, fmt.Errorf("list registry entries: %w", err)
	}

	cache := map[string]Entry{}
	var entries []Entry
	for _, name := range slices.Sorted(maps.Keys(last)) {
		e, cached := r.cache[last[name]]
		if !cached {
			current, err := Read(ctx, r.bkt, name)
			if err != nil {
				return nil, fmt.Errorf("list registry entries: %w", err)
			}
			if current == nil {
				continue // Removed since the listing.
			}
			e = *current
		}
		// Versions are immutable, so their names are safe keys. If Read has found a newer version than was listed, the
		// next listing has that version's name, and misses the cache.
		cache[last[name]] = e
		entries = append(entries, e)
	}
	r.cache = cache
	return entries, nil
}

// readVersion returns the entry stored in object, or nil if the object does not exist.
func readVersion(ctx context.Context, bkt objstore.Bucket, object, name string) (*Entry, error) {
	r, err := bkt.Get(ctx, object)
	if bkt.IsObjNotFoundErr(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer r.Close()
	content, err := io.ReadAll(io.LimitReader(r, 1<<20))
	if err != nil {
		return nil, err
	}
	// An entry in a newer format is an error, and must not pass for a corrupt one.
	if err := format.Check(content); err != nil {
		return nil, fmt.Errorf("%s: %w", object, err)
	}
	var d entryJSON
	err = json.Unmarshal(content, &d)
	lossWithoutSlots := !d.LostAt.IsZero() && d.Lost.Empty() // Write never stores this combination.
	corrupt := err != nil || d.Name != name || d.Held == nil || lossWithoutSlots
	if corrupt {
		// Assume the worst: if the entry counted as absent, queries would silently miss the ingester's samples.
		return &Entry{Name: name, Held: slots.All(), Written: writtenAt(object)}, nil
	}
	d.Entry.Held = *d.Held
	return &d.Entry, nil
}
