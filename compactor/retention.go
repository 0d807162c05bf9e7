package compactor

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/retention"
)

// remainder is a manifest that is to be written anew, without what has expired.
type remainder struct {
	*days.Manifest // as it is to be
	of             *days.Manifest
}

func (r *remainder) name() string { return "retention/" + r.of.Name() }

// remainders returns the manifests of which something has expired so long ago that it may go. since is when the rules
// were changed last.
func remainders(rules retention.Rules, kept, summed []*days.Manifest, since, now time.Time) (all []remainder) {
	for _, m := range slices.Concat(kept, summed) {
		if gone := rules.Gone(m, summed, since, now); m.Has(gone) {
			all = append(all, remainder{m.Unmarked().Without(gone), m}) // deletions are carried out by themselves
		}
	}
	return all
}

// expired returns what there is to do for a tenant's retention rules. The days are those that are read.
func (c *Compactor) expired(
	ctx context.Context, tenant string, there days.Choice, summed []*days.Manifest, replica []string,
) ([]remainder, error) {
	rules := c.retention.Of(tenant)
	if len(rules) == 0 {
		return nil, nil
	}
	since, known, err := retention.Since(ctx, c.bucket, tenant, rules)
	if err != nil {
		return nil, fmt.Errorf("find out since when the retention rules hold: %w", err)
	}
	if !known {
		if !c.mine(tenant) {
			return nil, nil
		}
		c.log.Info("retention rules have changed; what they do not keep is hidden, and deleted later",
			"tenant", tenant, "rules", rules.Texts(), "later", retention.Grace)
		return nil, retention.Announce(ctx, c.bucket, tenant, rules, c.now())
	}
	kept, _ := keptDays(there.Sound, there.Needed, replica, c.cfg.KeepTwins, c.now())
	return remainders(rules, kept, usableLevels(summed, there.Needed, replica), since, c.now()), nil
}

// leaveOut writes a manifest anew. The levels that are to keep what goes are read back before.
func (c *Compactor) leaveOut(ctx context.Context, tenant string, r remainder, summed []*days.Manifest) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("write %s without what has expired or is deleted: %w", r.of.Name(), err)
		}
	}()
	coarser := slices.DeleteFunc(keptLevels(summed, r.ReplicaLabels), func(m *days.Manifest) bool {
		return m.Window <= r.Window
	})
	if err := c.compare(ctx, tenant, coarser, r.From, r.To); err != nil {
		return err
	}
	dir, err := c.makeRoom("retention-*", 2*r.Bytes())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	reader := days.NewReader(days.Folder(dir), columnTables, nil)
	brought, err := c.bring(ctx, tenant, dir, []*days.Manifest{r.Manifest}, reader)
	if err != nil {
		return err
	}
	if r.Window > 0 {
		_, err = c.writeAs(ctx, tenant, dir, func() (*days.Manifest, error) { return days.CopyLevel(ctx, dir, brought...) })
		return err
	}
	_, err = c.write(ctx, tenant, dir, days.Input{
		From: r.From, To: r.To, Days: brought, Sources: r.Sources, Apart: r.Unpaired, Now: c.now().UnixMilli(),
	})
	return err
}
