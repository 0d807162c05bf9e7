// Package inventory tells people who look after a bucket what tenants have there, what it takes, and whether it is
// whole.
package inventory

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/days"
	levels "github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// Stock is what a tenant has in the bucket at one time.
type Stock struct {
	Tenant     string
	Written    []*days.Manifest    // by time, those that cannot be read included
	Unreadable map[ulid.ULID]error // TSDB blocks of which nobody knows what they have

	blocks map[ulid.ULID]*bucket.Meta // the others
	marked []*days.Manifest           // each day, with the deletions that it does not know
}

// Look lists what a tenant has. What before has already is not read again; it may be nil.
func Look(ctx context.Context, bkt objstore.BucketReader, tenant string, before *Stock) (*Stock, error) {
	if before == nil {
		before = &Stock{}
	}
	s := &Stock{Tenant: tenant}
	var err error
	// Blocks are listed first: what a compactor writes as columns meanwhile is in one of both lists.
	if s.blocks, s.Unreadable, err = bucket.Metas(ctx, bkt, tenant, before.blocks); err != nil {
		return nil, err
	}
	s.Written, err = days.List(ctx, bkt, tenant, before.Written)
	if err != nil && series.KindOf(err) != series.Corrupt { // those that are damaged are in the list
		return nil, err
	}
	summed, err := days.ListLevels(ctx, bkt, tenant, before.Written)
	if err != nil && series.KindOf(err) != series.Corrupt {
		return nil, err
	}
	s.marked = slices.Concat(s.Written, summed)
	for _, m := range summed {
		if !slices.Contains(s.Written, m.Stored()) {
			s.Written = append(s.Written, m.Stored())
		}
	}
	slices.SortStableFunc(s.Written, func(a, b *days.Manifest) int { return cmp.Compare(a.From, b.From) })
	return s, nil
}

// eachDay returns all manifests by time, with one for each day of a month.
func (s *Stock) eachDay() (all []*days.Manifest) {
	for _, m := range s.Written {
		all = append(all, m.EachDay()...)
	}
	days.Sort(all)
	return all
}

// Raw is the level of all samples.
const Raw = "raw"

// levelOf returns which level a manifest is of.
func levelOf(m *days.Manifest) string {
	if m.Window == 0 {
		return Raw
	}
	l, _ := levels.Of(m.Window)
	return cmp.Or(l.Name, "windows")
}

// Choose chooses among the manifests of a level, as queries do.
func (s *Stock) Choose(level string) days.Choice {
	of := slices.DeleteFunc(s.eachDay(), func(m *days.Manifest) bool { return levelOf(m) != level })
	metas := make([]tsdb.BlockMeta, 0, len(s.blocks))
	for _, b := range s.blocks {
		metas = append(metas, b.BlockMeta)
	}
	return days.Choose(of, metas, func(*days.Manifest) bool { return false })
}

// What a manifest can be: queries read it, or others have all that it has, or it cannot be read.
const (
	Needed   = "needed"
	Replaced = "replaced"
	Damaged  = "damaged"
)

// states returns what each manifest is. These labels tell HA twins apart, which queries read as one series where they
// can.
func (s *Stock) states(replicaLabels []string) map[*days.Manifest]string {
	states, seen := map[*days.Manifest]string{}, map[string]bool{}
	for _, m := range s.Written {
		states[m] = Replaced
		seen[levelOf(m)] = true
	}
	for level := range seen {
		c := s.Choose(level)
		for _, m := range slices.Concat(c.Needed, days.Complete(c.Sound, c.Needed, replicaLabels)) {
			states[m.Stored()] = Needed
		}
		for _, m := range c.Lost {
			states[m.Stored()] = Damaged
		}
	}
	return states
}

// Waiting returns the TSDB blocks with samples that are not written as columns yet, by time. Queries do not read them.
func (s *Stock) Waiting() (waiting []*bucket.Meta) {
	needed := s.Choose(Raw).Needed
	for _, b := range s.blocks {
		if b.Thanos.Downsample.Resolution == 0 && !days.Have(needed, b.BlockMeta) {
			waiting = append(waiting, b)
		}
	}
	slices.SortFunc(waiting, func(a, b *bucket.Meta) int { return a.ULID.Compare(b.ULID) })
	return waiting
}

// Tenants lists those who have anything in the bucket.
func Tenants(ctx context.Context, bkt objstore.BucketReader) ([]string, error) {
	all, err := days.Tenants(ctx, bkt)
	if err != nil {
		return nil, err
	}
	others, err := bucket.Tenants(ctx, bkt)
	if err != nil {
		return nil, fmt.Errorf("list those with TSDB blocks: %w", err)
	}
	all = append(all, others...)
	slices.Sort(all)
	return slices.Compact(all), nil
}
