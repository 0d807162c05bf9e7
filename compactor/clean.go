package compactor

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/retention"
)

// compare reads back all bytes of the days that have something of [from, to), in Unix ms, unless that was done of late,
// and compares them with those that were written: what they replace is about to go.
func (c *Compactor) compare(ctx context.Context, tenant string, all []*days.Manifest, from, to int64) error {
	for _, m := range all {
		if m.From >= to || m.To <= from || c.now().Sub(c.compared[m.Name()]) < comparedFor {
			continue
		}
		if err := c.fetch(ctx, tenant, "", m); err != nil {
			return fmt.Errorf("compare columns before what they replace goes: %w", err)
		}
		c.compared[m.Name()] = c.now()
		delete(c.faulty, m.Name())
	}
	return nil
}

// comparedFor is how long files count as whole after they were read back.
const comparedFor = 24 * time.Hour

// damagedFor is how long a damaged day is left alone before it is read again.
const damagedFor = 24 * time.Hour

// reconsider reads the days again that are lost, once a day: a file may have been restored.
func (c *Compactor) reconsider(ctx context.Context, tenant string, lost []*days.Manifest) {
	for _, m := range lost {
		if !c.faulty[m.Name()] || c.rests(m.Name()) {
			continue
		}
		c.rested[m.Name()] = &rest{until: c.now().Add(damagedFor)}
		delete(c.compared, m.Name())
		if err := c.compare(ctx, tenant, []*days.Manifest{m}, m.From, m.To); err != nil {
			c.log.Error("columns of a day cannot be read, and its samples are nowhere else",
				"tenant", tenant, "day", m.Name(), "err", err)
		}
	}
}

// keptDays returns the manifests that are still of use, and those of HA twins as they were sent that have expired:
// these are there once more, as one series.
func keptDays(
	written, needed []*days.Manifest, replica []string, keepTwins time.Duration, now time.Time,
) (kept, expired []*days.Manifest) {
	complete := days.Complete(written, needed, replica)
	for _, m := range needed {
		merged := slices.ContainsFunc(complete, func(c *days.Manifest) bool {
			return c.From == m.From && c.To == m.To && c != m
		})
		if merged && len(m.ReplicaLabels) == 0 && now.Sub(time.UnixMilli(m.To)) > keepTwins {
			expired = append(expired, m)
		} else {
			kept = append(kept, m)
		}
	}
	for _, m := range complete {
		if !slices.Contains(kept, m) && !slices.Contains(expired, m) {
			kept = append(kept, m)
		}
	}
	return kept, expired
}

// needless is an object of columns that nobody needs.
type needless struct {
	since   time.Time // when that was seen
	written time.Time // by the bucket's clock: another one is a new upload
}

// clean deletes the columns that nobody reads any more.
func (c *Compactor) clean(
	ctx context.Context, tenant string, seen *tenantSeen, there days.Choice, summed []*days.Manifest, replica []string,
) error {
	levels := keptLevels(summed, replica)
	kept, expired := keptDays(there.Sound, there.Needed, replica, c.cfg.KeepTwins, c.now())
	objects := map[string]time.Time{} // when they were written
	err := c.bucket.IterWithAttributes(ctx, days.FolderOf(tenant)+"/", func(o objstore.IterObjectAttributes) error {
		if !strings.HasSuffix(o.Name, "/") {
			objects[o.Name], _ = o.LastModified()
		}
		return nil
	}, objstore.WithRecursiveIter(), objstore.WithUpdatedAt())
	if err != nil {
		return fmt.Errorf("list the columns of tenant %s: %w", tenant, err)
	}
	c.findMissing(tenant, slices.Concat(kept, levels), objects)
	lost := slices.Concat(there.Lost, lostLevels(seen.levels, summed, there.Sound))
	needed := namesOf(tenant, slices.Concat(kept, levels, lost))
	for _, m := range expired {
		for _, name := range m.Objects(tenant) {
			needed[name] = needed[name] || name != m.Name() // its files follow when all queriers know
		}
	}
	maps.DeleteFunc(objects, func(name string, _ time.Time) bool {
		folder := path.Dir(name)
		ruled := len(c.retention.Of(tenant)) > 0 // else it is forgotten since when there are rules
		return needed[name] || days.Unknown(lost, tenant, name) ||
			ruled && folder == retention.FolderOf(tenant) || folder == days.FolderOfDeletions(tenant)
	})
	seen.needless = stillNeedless(seen.needless, objects, c.now())
	gone := overdue(seen.needless, namesOf(tenant, slices.Concat(seen.days, seen.levels)), c.cfg.DeletionDelay, c.now())
	err = errors.Join(c.spare(ctx, tenant, seen.days, kept, gone), c.spare(ctx, tenant, summed, levels, gone))
	// Manifests go first, which are the last by name: one without its files would be a damaged day.
	names := slices.Sorted(maps.Keys(gone))
	slices.Reverse(names)
	return errors.Join(err, c.remove(ctx, names))
}

// namesOf returns the names of all objects of some days.
func namesOf(tenant string, all []*days.Manifest) map[string]bool {
	names := map[string]bool{}
	for _, m := range all {
		for _, name := range m.Objects(tenant) {
			names[name] = true
		}
	}
	return names
}

// findMissing notes the days of which a file is not among the objects.
func (c *Compactor) findMissing(tenant string, kept []*days.Manifest, objects map[string]time.Time) {
	for _, m := range kept {
		for _, name := range m.Objects(tenant) {
			if _, ok := objects[name]; !ok {
				c.log.Error("a file of columns is missing; the day is written anew if its samples are elsewhere",
					"tenant", tenant, "file", name)
				c.foundFault(m)
				break
			}
		}
	}
}

// stillNeedless returns since when objects are needless, of which it is known when they were written. before is what it
// returned the last time.
func stillNeedless(before map[string]needless, objects map[string]time.Time, now time.Time) map[string]needless {
	all := make(map[string]needless, len(objects))
	for name, written := range objects {
		n, ok := before[name]
		if !ok || !n.written.Equal(written) {
			n = needless{now, written}
		}
		all[name] = n
	}
	return all
}

// overdue returns the objects that were needless for so long that they may go: queries that run, and queriers with an
// older list, may still read them. What no manifest names may be an upload, whose manifest comes last.
func overdue(all map[string]needless, named map[string]bool, delay time.Duration, now time.Time) map[string]bool {
	gone := map[string]bool{}
	for name, n := range all {
		wait := delay
		if !named[name] {
			wait = max(delay, 2*days.LongestUpload)
		}
		if now.Sub(n.since) > wait {
			gone[name] = true
		}
	}
	return gone
}

// spare takes the days out of gone that have to stay: what replaces them cannot be read, or they were damaged and are
// whole again, as another compactor may have written them anew.
func (c *Compactor) spare(ctx context.Context, tenant string, all, kept []*days.Manifest, gone map[string]bool) error {
	var errs []error
	for _, m := range all {
		if !gone[m.Name()] {
			continue
		}
		err := c.compare(ctx, tenant, kept, m.From, m.To)
		restored := c.faulty[m.Name()] && c.compare(ctx, tenant, []*days.Manifest{m}, m.From, m.To) == nil
		if err != nil || restored {
			errs = append(errs, err)
			for _, name := range m.Objects(tenant) {
				delete(gone, name)
			}
		}
	}
	return errors.Join(errs...)
}

// remove deletes objects one after the other. Somebody else may have done so.
func (c *Compactor) remove(ctx context.Context, names []string) error {
	for _, name := range names {
		if err := c.bucket.Delete(ctx, name); err != nil && !c.bucket.IsObjNotFoundErr(err) {
			return fmt.Errorf("delete %s: %w", name, err)
		}
	}
	return nil
}
