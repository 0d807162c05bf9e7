package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// Each sample that was acknowledged is on a majority of its owners. When samples are lost on one of them, the others
// may have the last copies. So each ingester that hears of a loss puts a copy of all that it has into the bucket at
// once, and then says so in its entry in the registry. Once all others have answered a loss like that nothing depends
// on it any more: what is left of the lost samples is in the bucket. Whatever was lost, this is the way:
//
//	a disk, or a log that was damaged:  the entry of that ingester has Lost
//	what was not on the disk yet, when the power went, and what an operator has given up:  there is a note, see scarce
//	an ingester that is gone for good:  its entry is old

// loss is one of these.
type loss struct {
	name  string    // of the entry in the registry that tells of it
	at    int64     // Unix ms, by the clock of who wrote that: a later loss under this name has a later one
	slots slots.Set // of which samples may be lost
	over  bool      // the entry is of use for nothing else: it goes when the loss has an end
}

// lossesIn returns all losses that the registry tells of. gone are the names of ingesters that will not come back.
func lossesIn(ingesters, notes []registry.Entry, gone []string) (all []loss) {
	for _, e := range ingesters {
		switch {
		case slices.Contains(gone, e.Name):
			all = append(all, loss{e.Name, e.Written.UnixMilli(), e.Had(), true})
		case !e.Lost.Empty():
			all = append(all, loss{e.Name, e.LostAt.UnixMilli(), e.Lost, false})
		}
	}
	for _, e := range notes {
		all = append(all, loss{e.Name, e.Written.UnixMilli(), e.Held, true})
	}
	return all
}

// awaited returns the names of the ingesters that have to answer a loss yet: they may have samples of its slots that
// are not in the bucket.
func (l *loss) awaited(ingesters []registry.Entry) (names []string) {
	for _, e := range ingesters {
		common := e.Had().Intersection(l.slots)
		if e.Name != l.name && !common.Empty() && e.Answered[l.name] < l.at {
			names = append(names, e.Name)
		}
	}
	return names
}

// alsoLostBy returns the names of other ingesters that have lost samples of the same slots.
func (l *loss) alsoLostBy(ingesters []registry.Entry) (names []string) {
	for _, e := range ingesters {
		if common := e.Lost.Intersection(l.slots); e.Name != l.name && !common.Empty() {
			names = append(names, e.Name)
		}
	}
	return names
}

// goneAfter is how long an ingester has to be silent, and to leave its entry as it is, until it counts as gone for
// good. One that is alive and cut off writes its entry every editionAge.
const goneAfter = 3 * editionAge

// goneOf returns the names of those that count as gone for good at the time now. began is since when this process
// watches.
func goneOf(s *gossip.Snapshot, entries []registry.Entry, began, now time.Time) (gone []string) {
	for _, e := range entries {
		silentSince := began
		if m := s.Get(e.Name); m != nil {
			if m.Alive {
				continue
			}
			silentSince = m.Since
		}
		if now.Sub(silentSince) >= goneAfter && now.Sub(e.Written) >= goneAfter {
			gone = append(gone, e.Name)
		}
	}
	return gone
}

// lossy tells whether there are losses that do not have an end yet.
func (v *views) lossy() bool {
	lost := func(m gossip.Member) bool { return m.Alive && m.Lost }
	return len(v.losses) > 0 || slices.ContainsFunc(v.snapshot.Members, lost)
}

// underWay is how long a write may be on its way to this ingester after another one, which has lost it since, has
// acknowledged it.
func (f *flags) underWay() time.Duration {
	if f.Gossip.Fast {
		return time.Second
	}
	return 15 * time.Second // replicate.Config.Timeout
}

// keepAnswering answers losses of others as soon as this process hears of them. Each try copies all that is here, most
// of which may be in the bucket since the one before. So after a failure the next one waits, twice as long each time.
func (c *cluster) keepAnswering(ctx context.Context) {
	const soon, most = time.Second, time.Hour
	pause, patience := soon, time.Minute
	for sleep(ctx, pause) == nil {
		pause = soon
		losses := c.unanswered()
		if len(losses) == 0 {
			patience = time.Minute
			continue
		}
		log := c.log.With("lost_by", losses[0].name, "losses", len(losses))
		log.Warn("another ingester has lost samples: this one puts a copy of all that it has into the bucket")
		began := time.Now()
		if err := c.answer(ctx, losses); err == nil {
			log.Info("a copy of all samples is in the bucket", "took", time.Since(began).Round(time.Millisecond))
		} else if ctx.Err() == nil {
			log.Error("copies of samples that others have lost cannot be put into the bucket", "again_in", patience, "err", err)
			pause, patience = patience, min(2*patience, most)
		}
	}
}

// unanswered returns the losses that others expect this ingester to answer.
func (c *cluster) unanswered() (losses []loss) {
	now := c.current.Load()
	if c.v.flags.ReplicationFactor < 2 || !c.answers() || c.leaving.Load() {
		return nil
	}
	for _, l := range now.losses {
		if slices.Contains(l.awaited(now.entries), c.v.flags.Node.Name) && c.own.hasAnswered()[l.name] < l.at {
			losses = append(losses, l)
		}
	}
	return losses
}

// answer puts all that this ingester has into the bucket, and has its entry say so.
func (c *cluster) answer(ctx context.Context, losses []loss) error {
	if err := sleep(ctx, c.v.flags.underWay()); err != nil {
		return err
	}
	if err := c.v.ingester.Copy(ctx); err != nil {
		return err
	}
	answered := map[string]int64{}
	for _, l := range c.current.Load().losses { // older ones need no answer any more
		if at, ok := c.own.hasAnswered()[l.name]; ok {
			answered[l.name] = at
		}
	}
	for _, l := range losses {
		answered[l.name] = l.at
	}
	c.own.answered.Store(&answered)
	c.own.renew()
	poke(c.rewrite)
	return nil
}

// settle ends the losses of which all that is left is in the bucket, for long enough that every querier knows.
func (c *cluster) settle(ctx context.Context) {
	f, now := c.v.flags, c.current.Load()
	if f.ReplicationFactor < 2 || !c.answers() || c.leaving.Load() {
		return // without copies what is lost stays so
	}
	before := c.answeredSince
	c.answeredSince = map[loss]time.Time{}
	for _, l := range now.losses {
		if len(l.awaited(now.entries)) > 0 {
			continue
		}
		since, ok := before[l]
		if !ok {
			since = f.now()
		}
		c.answeredSince[l] = since
		if f.now().Sub(since) < f.Ingester.VisibleAfter {
			continue
		}
		if err := c.end(ctx, l); err != nil {
			c.log.Warn("the end of a loss cannot be written down", "lost_by", l.name, "err", err)
		}
	}
}

// end has everybody forget a loss. One that is at work does that for its own.
func (c *cluster) end(ctx context.Context, l loss) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	if !l.over {
		lost := c.own.lost.Load()
		if l.name != c.v.flags.Node.Name || lost == nil || lost.at.UnixMilli() != l.at {
			return nil // else more was lost since
		}
		c.log.Info("what others have of what was lost here is in the bucket", "lost", lost.at)
		if also := l.alsoLostBy(c.current.Load().entries); len(also) >= c.v.flags.ReplicationFactor/2 {
			c.log.Error("what only this ingester and others had that lost it, too, is gone for good", "others", listed(also))
		}
		return c.own.forgetLoss(ctx)
	}
	ended, err := registry.RemoveIf(ctx, c.v.bucket, l.name, func(e *registry.Entry) bool {
		return e.Written.UnixMilli() == l.at // else it is alive
	})
	if err != nil || !ended {
		return err
	}
	c.log.Info("what others have of what was lost is in the bucket", "lost_by", l.name, "written", time.UnixMilli(l.at))
	poke(c.reread)
	return nil
}

// afterLoss returns what queries are told of a member that has lost samples, and whether all others have answered
// that: then nobody has more of what was lost than they and the bucket.
func (v *views) afterLoss(h *holder, f *flags) (answered bool, fault string) {
	const lost = "it has lost samples with its disk"
	if f.ReplicationFactor < 2 {
		return false, lost + ", and there are no copies: /cluster/forget gives them up"
	}
	i := slices.IndexFunc(v.losses, func(l loss) bool { return l.name == h.name && l.at == h.since.UnixMilli() })
	if i < 0 {
		return false, lost + "; the others are about to put their copies into the bucket, which takes a few minutes"
	}
	if awaited := v.losses[i].awaited(v.entries); len(awaited) > 0 {
		return false, fmt.Sprintf("%s; these put their copies into the bucket now, a few minutes' work: %s", lost, listed(awaited))
	}
	const found = "the copies of others are in the bucket, and every querier finds them there within"
	return true, fmt.Sprintf("%s; %s %s", lost, found, f.Ingester.VisibleAfter)
}

// recoveryTime is enough for others to bring their copies into the bucket, and for queriers to find them there. If it
// was not, what holds them up may need a restart of others.
const recoveryTime = time.Hour

// recovering returns why others must not be stopped until what this ingester has lost is in the bucket. It is nil
// where that could have no end: one that is awaited and away may be started only when this one is ready.
func (c *cluster) recovering() error {
	f, now, lost := c.v.flags, c.current.Load(), c.own.lost.Load()
	if lost == nil || f.ReplicationFactor < 2 || f.now().Sub(lost.at) > recoveryTime {
		return nil
	}
	for _, l := range now.losses {
		if l.name != f.Node.Name {
			continue
		}
		for _, name := range l.awaited(now.entries) {
			if m := now.snapshot.Get(name); m == nil || !m.Alive {
				return nil
			}
		}
	}
	const why = "it has lost samples with its disk, and not every querier finds the copies of others in the bucket yet"
	return series.Errorf(series.Unavailable, why)
}
