package compactor

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/days"
	levels "github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/pkg/series"
)

// summary is a day whose samples are to be summed up.
type summary struct {
	day    *days.Manifest
	levels []levels.Level // that it lacks
}

func (s *summary) name() string { return fmt.Sprintf("levels/%d", s.day.From) }

// levelsFor returns the levels whose windows fit into a time.
func levelsFor(s days.Span) (fit []levels.Level) {
	for _, l := range levels.All {
		if s.From%l.Width == 0 && s.To%l.Width == 0 {
			fit = append(fit, l)
		}
	}
	return fit
}

// lackLevels returns the finished days that lack levels, the newest first. summed are the levels that there are.
// Where one is lost, nothing is made of the samples that have not expired: it would take its place.
func lackLevels(there days.Choice, summed, lost []*days.Manifest, replica []string, grid days.Grid) (lack []summary) {
	finished := days.Finish(there.Sound, there.Needed, summed, replica)
	complete := slices.Concat(finished.Levels...)
	for _, m := range slices.Backward(finished.Samples) {
		of := days.Span{From: m.From, To: m.To}
		if of != grid.Day(m.From) || anyIn(lost, of.From, of.To) {
			continue
		}
		good := complete
		if !m.Whole() { // without samples, HA twins cannot be merged by other labels
			good = summed
		}
		has := func(l levels.Level) bool {
			return slices.ContainsFunc(good, func(o *days.Manifest) bool { return o.Window == l.Width && o.Replaces(m) })
		}
		if s := (summary{m, slices.DeleteFunc(levelsFor(of), has)}); len(s.levels) > 0 {
			lack = append(lack, s)
		}
	}
	return lack
}

// anyIn tells whether any manifest has something of [from, to), in Unix ms.
func anyIn(all []*days.Manifest, from, to int64) bool {
	return slices.ContainsFunc(all, func(m *days.Manifest) bool { return m.From < to && m.To > from })
}

// sumUp fetches a day, and makes the levels that it lacks. summed are those that there are.
func (c *Compactor) sumUp(ctx context.Context, tenant string, s summary, summed []*days.Manifest) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("sum up the day from %s: %w", time.UnixMilli(s.day.From).UTC().Format(time.RFC3339), err)
		}
	}()
	dir, err := c.makeRoom("levels-*", 2*s.day.Bytes())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	reader := days.NewReader(days.Folder(dir), columnTables, nil)
	brought, err := c.bring(ctx, tenant, dir, []*days.Manifest{s.day}, reader)
	if err != nil {
		return err
	}
	return c.writeLevels(ctx, dir, brought[0], s.levels, summed)
}

// writeAllLevels makes the levels of a day that was just written into dir. If samples have expired, the new levels need
// the old ones, and lackLevels decides.
func (c *Compactor) writeAllLevels(ctx context.Context, dir string, d days.Day) error {
	if !d.Whole() {
		return nil
	}
	return c.writeLevels(ctx, dir, d, levelsFor(days.Span{From: d.From, To: d.To}), nil)
}

// writeLevels writes and uploads levels of a day whose files are in dir. before are the levels that there are.
func (c *Compactor) writeLevels(
	ctx context.Context, dir string, d days.Day, of []levels.Level, before []*days.Manifest,
) error {
	for _, l := range of {
		m, err := c.writeAs(ctx, d.Tenant, dir, func() (*days.Manifest, error) {
			old := levelsOfDay(before, d.Manifest, l.Width)
			m, err := days.WriteLevel(ctx, dir, d, l, c.cfg.Limits, old...)
			if err != nil || d.Whole() {
				return m, err
			}
			return c.addExpired(ctx, dir, days.Day{Manifest: m, Reader: d.Reader, Tenant: d.Tenant}, old)
		})
		if err != nil {
			return fmt.Errorf("write level %s: %w", l.Name, err)
		}
		for _, metric := range m.Unlimited {
			c.log.Warn("more than one reading in 1,000 is beyond --compactor.readings, so all are kept",
				"tenant", d.Tenant, "metric", metric, "day", time.UnixMilli(d.From).UTC().Format(time.DateOnly))
		}
	}
	return nil
}

// addExpired adds the windows of series whose samples have expired: only the level before has them.
func (c *Compactor) addExpired(
	ctx context.Context, dir string, d days.Day, before []*days.Manifest,
) (*days.Manifest, error) {
	old, err := c.bring(ctx, d.Tenant, dir, before, d.Reader)
	if err != nil || len(old) == 0 {
		return d.Manifest, err
	}
	return days.CopyLevel(ctx, dir, append([]days.Day{d}, old...)...)
}

// levelsOfDay returns the kept levels of a day that have windows of a width.
func levelsOfDay(all []*days.Manifest, day *days.Manifest, width int64) []*days.Manifest {
	return keptLevels(slices.DeleteFunc(slices.Clone(all), func(m *days.Manifest) bool {
		return m.Window != width || m.From != day.From || m.To != day.To
	}), day.ReplicaLabels)
}

// levelsOf returns the levels that the bucket has of a tenant, as far as they can be read. Others are made anew where
// there are samples.
func (c *Compactor) levelsOf(ctx context.Context, tenant string, seen *tenantSeen) ([]*days.Manifest, error) {
	all, err := days.ListLevels(ctx, c.bucket, tenant, seen.levels)
	seen.levels = all
	if err != nil && series.KindOf(err) != series.Corrupt {
		return nil, err
	}
	if err != nil {
		c.log.Error("levels cannot be read, and are made anew", "tenant", tenant, "err", err)
	}
	unreadable := func(m *days.Manifest) bool { return m.Window < 0 || c.faulty[m.Name()] }
	return slices.DeleteFunc(slices.Clone(all), unreadable), nil
}

// lostLevels returns the levels that cannot be read, of all there are, and cannot be made anew, since samples of their
// time have expired. Somebody may restore them.
func lostLevels(all, readable, sound []*days.Manifest) (lost []*days.Manifest) {
	for _, m := range all {
		again := func(o *days.Manifest) bool {
			return o.Whole() && o.From <= m.From && o.To >= m.To && (m.Window < 0 || o.Replaces(m))
		}
		if m.Window < 0 && m.InMonth() && !anyIn(sound, m.From, m.To) {
			continue // a damaged month stands for all its days, also for those that never had samples
		}
		// Nobody knows the sources of a damaged manifest, so a late part would look as if it had all samples.
		expired := func(o *days.Manifest) bool { return m.Window < 0 && !o.Whole() && o.From < m.To && o.To > m.From }
		if !slices.Contains(readable, m) && (!slices.ContainsFunc(sound, again) || slices.ContainsFunc(sound, expired)) {
			lost = append(lost, m)
		}
	}
	return lost
}

// keptLevels returns the levels that are of use: of those with the same samples, the one in which HA twins are merged
// by these labels, or else the youngest.
func keptLevels(all []*days.Manifest, replica []string) (kept []*days.Manifest) {
	better := func(m, than *days.Manifest) bool {
		switch {
		case m == than || m.Window != than.Window || !m.Replaces(than):
			return false
		case !than.Replaces(m):
			return true
		case m.Merged(replica) != than.Merged(replica):
			return m.Merged(replica)
		}
		return days.Younger(m, than) < 0
	}
	for _, m := range all {
		if !slices.ContainsFunc(all, func(o *days.Manifest) bool { return better(o, m) }) {
			kept = append(kept, m)
		}
	}
	return kept
}

// usableLevels returns the kept levels that queriers read: those in which HA twins are merged by these labels, and
// those that cannot be made anew, since needed samples of their day have expired.
func usableLevels(all, needed []*days.Manifest, replica []string) []*days.Manifest {
	have := days.Finished{Needed: needed}
	return slices.DeleteFunc(keptLevels(all, replica), func(m *days.Manifest) bool {
		if m.Merged(replica) {
			return false
		}
		_, expired := have.Expired(days.Span{From: m.From, To: m.To}, nil)
		return !expired
	})
}
