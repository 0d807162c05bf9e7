package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// leaveGrace is how long a leaving ingester still takes writes: until almost all distributors know, so that few batches
// are refused. One that is makes two of three copies, or its sender sends it again. Where gossip is fast it is a second.
const (
	leaveGrace     = 5 * time.Second
	leaveGraceFast = time.Second
)

// leave hands over what this ingester has, and is gone for good: it owns nothing any more, takes no more writes, cuts
// its heads, uploads, waits until all queriers know of the blocks, and says good-bye. If that comes to nothing it is as
// before. Unless forced it stays if too few would be left for writes.
func (c *cluster) leave(ctx context.Context, force bool) error {
	if err := c.gossip.Update(func(s *gossip.Self) { s.State = gossip.Leaving }); err != nil {
		return fmt.Errorf("tell the cluster that this member leaves: %w", err)
	}
	if c.v.ingester == nil {
		return nil // it has nothing to hand over
	}
	grace := leaveGrace
	if c.v.flags.Gossip.Fast {
		grace = leaveGraceFast
	}
	err := sleep(ctx, grace)
	if err == nil && !force {
		err = c.checkSpare(ctx)
	}
	if err == nil {
		c.v.ingester.StopWrites()
		err = c.handOver(ctx)
	}
	if err == nil && !force {
		err = c.outliveLoss(ctx)
	}
	if err == nil {
		err = c.own.signOff(ctx)
	}
	if err != nil {
		return errors.Join(err, c.stay())
	}
	return nil
}

// checkSpare returns an error if this leaving ingester has to stay, for too few others do. Who was told to leave in the same second was
// not known when this one was: by now it is, and counts as gone until it says that it stays.
func (c *cluster) checkSpare(ctx context.Context) error {
	f := c.v.flags
	for before := leaversAfter(c.current.Load().snapshot, f.Node.Name); ; before-- {
		n := stranded(c.current.Load().members, f.Node.Name, f.ReplicationFactor)
		if n == 0 {
			return nil
		}
		if before <= 0 {
			return series.Errorf(series.Unavailable, "it stays, as others leave too: %s", tooFew(n, f.ReplicationFactor))
		}
		if err := sleep(ctx, spread); err != nil {
			return err
		}
	}
}

// stranded counts the slots that would have no majority of owners left, so that nobody could write to them, if that member left.
func stranded(members []slots.Member, leaver string, rf int) (n int) {
	owners := slots.Assign(slices.DeleteFunc(slices.Clone(members), func(m slots.Member) bool { return m.Name == leaver }), rf)
	for slot := range slots.Slot(slots.Count) {
		if len(owners.Of(slot)) <= rf/2 {
			n++
		}
	}
	return n
}

// tooFew says what it means that n slots are stranded.
func tooFew(n, rf int) string {
	return fmt.Sprintf("without it %d of %d slots have less than the %d ingesters that a write needs", n, slots.Count, rf/2+1)
}

// leaversAfter counts the leaving ingesters whose names sort after that one. Where not all can leave they decide one after the other, the
// last name first: so the last ones stay, and the others hear of it before they would stay as well.
func leaversAfter(s *gossip.Snapshot, name string) (n int) {
	for _, m := range s.Members {
		if m.Alive && m.Roles.Has(gossip.Ingester) && m.State == gossip.Leaving && m.Name > name {
			n++
		}
	}
	return n
}

// handOver brings all that this ingester has into the bucket, and returns when every querier knows of it. No writes are
// taken meanwhile.
func (c *cluster) handOver(ctx context.Context) error {
	flush := func() error { return insist(ctx, c.log, "hand over to the bucket", c.v.ingester.Flush) }
	if err := flush(); err != nil {
		return err
	}
	for {
		known := c.v.ingester.Uploads()
		c.log.Info("all samples are in the bucket; waiting until every querier knows", "wait", c.v.flags.Ingester.VisibleAfter)
		if err := sleep(ctx, c.v.flags.Ingester.VisibleAfter); err != nil {
			return err
		}
		if err := flush(); err != nil {
			return err
		}
		if c.v.ingester.Uploads() == known {
			break // nothing came that they do not know of
		}
	}
	if aside, err := c.v.ingester.SetAside(); len(aside) > 0 || err != nil {
		c.log.Warn("what was damaged and set aside is in no bucket: keep it, if the other copies may be gone", "folders", aside, "err", err)
	}
	return nil
}

// outliveLoss returns once nothing depends any more on what this ingester has lost. Its copies are missing, and nobody would know once it is gone: of the two others that
// have a sample one may be silent, and the answer of the third would pass for whole.
func (c *cluster) outliveLoss(ctx context.Context) error {
	told := false
	for c.own.lost.Load() != nil && c.v.flags.ReplicationFactor > 1 {
		if !told {
			c.log.Warn("it stays until the others have put into the bucket what it has lost; /cluster/forget makes an end of that")
			told = true
		}
		poke(c.reread)
		poke(c.rewrite)
		if err := sleep(ctx, 5*spread); err != nil {
			return err
		}
	}
	return nil
}

// stay takes back that this ingester leaves: it is one among the others again.
func (c *cluster) stay() error {
	c.own.renew() // the entry may be gone
	c.leaving.Store(false)
	c.v.ingester.TakeWrites()
	return c.gossip.Update(func(s *gossip.Self) {
		if s.State == gossip.Leaving { // else it stops
			s.State = gossip.Active
		}
	})
}

// insist calls f again and again until it returns nil. Its error is that of ctx.
func insist(ctx context.Context, log *slog.Logger, what string, f func(context.Context) error) error {
	for {
		err := f(ctx)
		if err == nil {
			return nil
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		log.Error(what+"; trying again", "err", err)
		if err := sleep(ctx, 5*time.Second); err != nil {
			return err
		}
	}
}
