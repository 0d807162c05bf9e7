package compactor

import (
	"context"
	"fmt"
	"slices"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/days"
	ranges "github.com/varvedb/varve/pkg/rangecache"
	"github.com/varvedb/varve/pkg/series"
)

// Whoever writes a day leaves out what is deleted. Here are the days that are written anew for that alone.

// erase returns the manifests of days that have something which is deleted. Parts of days become days anyway. Where
// nothing else is to be done, it forgets deletions that hide nothing any more.
func (c *Compactor) erase(
	ctx context.Context, tenant string, seen *tenantSeen, there days.Choice, summed []*days.Manifest, replica []string,
	idle bool,
) (todo []remainder, err error) {
	all, err := days.Deletions(ctx, c.bucket, tenant)
	if err != nil && series.KindOf(err) != series.Corrupt || len(all) == 0 {
		seen.spared = nil
		return nil, err
	}
	objects, err := ranges.New(ranges.Config{}, c.bucket, nil, nil)
	if err != nil {
		return nil, err
	}
	defer objects.Close() // which keeps nothing
	reader := days.NewReader(objects, columnTables, nil)
	hiding := map[ulid.ULID]bool{}
	have := days.Finished{Needed: there.Needed}
	writable := func(m *days.Manifest) bool {
		return m.Window > 0 && m.HasAll(there.Needed) || slices.Contains(there.Needed, m)
	}
	for _, m := range slices.Concat(there.Needed, there.Lost, keptLevels(summed, replica)) {
		if _, expired := have.Expired(days.Span{From: m.From, To: m.To}, nil); m.Window > 0 && !expired {
			continue // it is made anew of the samples, if anything of these is deleted
		}
		of, err := seen.erased(ctx, tenant, reader, m)
		if err != nil {
			return nil, fmt.Errorf("find out what is deleted of %s: %w", m.Name(), err)
		}
		for _, id := range of {
			hiding[id] = true
		}
		// Samples that are left go first.
		follows := func(r remainder) bool { return m.Window > 0 && r.From < m.To && r.To > m.From }
		day := c.cfg.Grid.Day(m.From)
		if len(of) > 0 && m.To >= day.To && !slices.ContainsFunc(todo, follows) && writable(m) {
			todo = append(todo, remainder{m, m})
		}
	}
	lost := lostLevels(seen.levels, summed, there.Sound) // somebody may restore them
	for _, d := range all {
		if anyIn(lost, d.From, d.To) {
			continue
		}
		old := c.now().UnixMilli()-int64(d.ID.Time()) > c.cfg.KeepDeletions.Milliseconds()
		if idle && old && !hiding[d.ID] && c.mine(tenant) {
			if err := d.Forget(ctx, c.bucket, tenant); err != nil {
				return todo, err
			}
			c.log.Info("a deletion is carried out", "tenant", tenant, "series", d.Series.String())
		}
	}
	return todo, nil
}

// erased returns the deletions that hide something of a manifest.
func (s *tenantSeen) erased(
	ctx context.Context, tenant string, r *days.Reader, m *days.Manifest,
) (of []ulid.ULID, err error) {
	for _, d := range m.Erased(nil) {
		name := fmt.Sprint(m.Name(), "/", m.From, "/", d.ID)
		if s.spared[name] {
			continue
		}
		hides, err := r.Hides(ctx, tenant, m, d)
		if err != nil {
			return nil, err
		}
		if hides {
			of = append(of, d.ID)
			continue
		}
		if s.spared == nil {
			s.spared = map[string]bool{}
		}
		s.spared[name] = true
	}
	return of, nil
}
