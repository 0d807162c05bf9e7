package compactor

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/days"
	levels "github.com/varvedb/varve/blocks/downsample"
)

// month is one whose days of the coarsest level are to be put into one set of files. Finer levels stay by day: they
// answer questions about days and weeks, and a month of them would need a large disk.
type month struct {
	days.Span
	days []*days.Manifest // by time, as they are to be
}

func (m *month) name() string { return fmt.Sprintf("month/%d", m.From) }

// stored returns the size in bytes of each manifest in which the days are now, by its name.
func (m *month) stored() map[string]int64 {
	all := map[string]int64{}
	for _, d := range m.days {
		all[d.Name()] = d.Stored().Bytes()
	}
	return all
}

// monthSettles is how long after its end a month waits for late samples: all of it is written anew for them.
const monthSettles = 48 * time.Hour

// planMonths decides which months to write, the newest first: those that are over and lie in several manifests, and
// those of which something has to go. needed are the samples that queries read, and usable the levels, both by time.
// together chooses those that may share files.
func planMonths(
	needed, usable []*days.Manifest, together func(*days.Manifest) bool, shortened []remainder, now time.Time,
) (todo []month) {
	byMonth := map[int64][]*days.Manifest{}
	for _, d := range usable {
		of := days.MonthOf(d.From)
		if d.Window == levels.Coarsest().Width && d.To-d.From == 24*time.Hour.Milliseconds() {
			byMonth[of.From] = append(byMonth[of.From], d)
		}
	}
	for _, from := range slices.Backward(slices.Sorted(maps.Keys(byMonth))) {
		m, shrinks := month{Span: days.MonthOf(from)}, false
		// Of two versions of a day, the first one is read.
		for _, d := range slices.CompactFunc(byMonth[from], func(a, b *days.Manifest) bool { return a.From == b.From }) {
			if !together(d) {
				continue
			}
			as := d.Unmarked() // a deletion is exact where the level is made anew of samples
			if i := slices.IndexFunc(shortened, func(r remainder) bool { return r.of == d }); i >= 0 {
				as, shrinks = shortened[i].Manifest, shrinks || d.InMonth()
			}
			m.days = append(m.days, as)
		}
		over := now.Sub(time.UnixMilli(m.To)) >= monthSettles
		if shrinks || over && len(m.stored()) > 1 && !m.waits(needed, byMonth[from]) {
			todo = append(todo, m)
		}
	}
	return todo
}

// waits tells whether there are samples of the month that its levels will have, but do not have yet.
func (m *month) waits(needed, summed []*days.Manifest) bool {
	return slices.ContainsFunc(needed, func(samples *days.Manifest) bool {
		return samples.From < m.To && samples.To > m.From &&
			!slices.ContainsFunc(summed, func(d *days.Manifest) bool { return d.Replaces(samples) })
	})
}

// writeMonth fetches the days of a month, and writes them as one.
func (c *Compactor) writeMonth(ctx context.Context, tenant string, m month) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("write the month %s: %w", time.UnixMilli(m.From).UTC().Format("2006-01"), err)
		}
	}()
	need := int64(0)
	for _, bytes := range m.stored() {
		need += 2 * bytes
	}
	dir, err := c.makeRoom("month-*", need)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	brought, err := c.bring(ctx, tenant, dir, m.days, days.NewReader(days.Folder(dir), 4*columnTables, nil))
	if err != nil {
		return err
	}
	_, err = c.writeAs(ctx, tenant, dir, func() (*days.Manifest, error) { return days.WriteMonth(ctx, dir, brought) })
	return err
}
