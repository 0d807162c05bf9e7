package main

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// Who owns and who holds what, out of what gossip and the registry say. Both are functions
// of values, so that each process comes to the same result by itself.

// doubt is how long a member that does not answer to gossip is still asked for all else. Gossip
// is wrong about busy members now and then, and whoever asks finds out by himself.
const doubt = 10 * time.Second

// doubted tells whether a member that gossip calls dead may well answer.
func doubted(m *gossip.Member, now time.Time) bool { return !m.Alive && now.Sub(m.Since) < doubt }

// refusal is whether an ingester tells the others that it takes no writes, so that they stand in for it where another one is away, too. It is as steady as
// their doubt in one that is silent: a disk that is full for a second moves nothing.
type refusal struct {
	told  bool
	since time.Time // since when it is otherwise; zero: it is not
}

// note returns what is told now, given whether writes are refused.
func (r *refusal) note(refuses bool, now time.Time) bool {
	switch {
	case refuses == r.told:
		r.since = time.Time{}
	case r.since.IsZero():
		r.since = now
	case now.Sub(r.since) >= doubt:
		r.told, r.since = refuses, time.Time{}
	}
	return r.told
}

// candidates returns the ingesters that may own slots. One that does not answer is expected back
// for as long as patience: nothing moves because of a restart. Nor does it because of one that takes no writes, however long. One that is about to leave for good
// owns nothing any more; nor does one yet that starts for the first time, and may never get to the end of that. Gossip does not tell
// who began at began of those who were dead then; the registry does.
func candidates(s *gossip.Snapshot, entries []registry.Entry, began, now time.Time, patience time.Duration) []slots.Member {
	var members []slots.Member
	for _, m := range s.Members {
		if !m.Roles.Has(gossip.Ingester) || m.State >= gossip.Leaving || m.State == gossip.Starting && m.Fresh && !hasWorked(m.Name, entries) {
			continue
		}
		if !m.Alive && now.Sub(m.Since) > patience {
			continue
		}
		members = append(members, slots.Member{Name: m.Name, Zone: m.Zone, Host: m.Host, Down: m.State != gossip.Active || m.Refuses || !m.Alive && !doubted(&m, now)})
	}
	if now.Sub(began) > patience {
		return members
	}
	for _, e := range expected(entries, patience) {
		if s.Get(e.Name) == nil {
			members = append(members, slots.Member{Name: e.Name, Zone: e.Zone, Host: e.Host, Down: true})
		}
	}
	slices.SortFunc(members, func(a, b slots.Member) int { return strings.Compare(a.Name, b.Name) })
	return members
}

// expected returns the entries of ingesters that may be back soon, as far as the registry tells. One that was joining has never owned a slot. The others write their entries anew every
// editionAge: one whose entry is older than that had been dead for longer than patience when the youngest was written, and its slots have moved. It is the youngest that counts, not
// the time: while the bucket is away nobody writes.
func expected(entries []registry.Entry, patience time.Duration) []registry.Entry {
	youngest := time.Time{}
	for _, e := range entries {
		if e.Written.After(youngest) {
			youngest = e.Written
		}
	}
	return slices.DeleteFunc(slices.Clone(entries), func(e registry.Entry) bool {
		return e.Joining || youngest.Sub(e.Written) > editionAge+patience+clocksApart
	})
}

// standing returns the entries, as read then, that are not known to be gone: who says good-bye has removed its entry before.
func standing(entries []registry.Entry, read time.Time, s *gossip.Snapshot) []registry.Entry {
	return slices.DeleteFunc(slices.Clone(entries), func(e registry.Entry) bool {
		left, ok := s.Left[e.Name]
		return ok && !read.After(left)
	})
}

// hasWorked tells whether an ingester has taken samples before, by the registry.
func hasWorked(name string, entries []registry.Entry) bool {
	return slices.ContainsFunc(entries, func(e registry.Entry) bool { return e.Name == name && !e.Joining })
}

// othersThan returns the names of the ingesters that have been at work, but for that one.
func othersThan(name string, entries []registry.Entry) (others []string) {
	for _, e := range entries {
		if e.Name != name && !e.Joining {
			others = append(others, e.Name)
		}
	}
	return others
}

// wrongClock returns an error if a clock is so far behind those of most members that good samples may look like some from the future, which senders would drop; also if it is as far ahead.
func wrongClock(behind, tolerance time.Duration) error {
	if behind.Abs() <= max(tolerance/2, time.Minute) {
		return nil
	}
	way := "behind"
	if behind < 0 {
		way = "ahead of"
	}
	return series.Errorf(series.Unavailable, "its clock is %s %s those of most other members", behind.Abs().Round(time.Second), way)
}

// hasOther tells whether there is another ingester, whatever it does.
func hasOther(s *gossip.Snapshot, self string) bool {
	return slices.ContainsFunc(s.Members, func(m gossip.Member) bool { return m.Alive && m.Roles.Has(gossip.Ingester) && m.Name != self })
}

// strayed returns why a process may be in the wrong place, by a state of the cluster and by what its registry has had since. Each ingester is written down
// before it takes its first sample: if the registry has none of those who are at work, theirs is in another bucket.
func strayed(s *gossip.Snapshot, entries []registry.Entry, self, owner string) error {
	var atWork, known []string
	for _, m := range s.Members {
		if m.Name != self && m.Alive && m.State == gossip.Active && m.Roles.Has(gossip.Ingester) {
			atWork = append(atWork, m.Name)
		}
	}
	for _, e := range entries {
		if e.Cluster != "" && e.Cluster != owner && e.Name != self {
			return series.Errorf(series.Unavailable, "the bucket belongs to another cluster: ingester %s wrote itself down there for %q, and this one is of %q; look at --bucket.config-file, --cluster.name and --replication-factor", e.Name, e.Cluster, owner)
		}
		if slices.Contains(atWork, e.Name) {
			known = append(known, e.Name)
		}
	}
	if len(atWork) > 0 && len(known) == 0 {
		return series.Errorf(series.Unavailable, "the bucket is another one than that of %s, which its registry does not know: look at --bucket.config-file", listed(atWork))
	}
	return nil
}

// listed names the first few.
func listed(names []string) string {
	const most = 5
	if len(names) > most {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:most], ", "), len(names)-most)
	}
	return strings.Join(names, ", ")
}

// holder is an ingester that may hold samples which are not in the bucket.
type holder struct {
	name  string
	holds slots.Set
	lost  slots.Set // of which it had samples that are gone
	since time.Time // when it lost them, or died: nothing newer is missing with it; zero: that is not known
	gone  bool      // it is not alive, as far as gossip knows
	doubt bool      // nor is this one, since a moment: it is asked all the same
	says  bool      // it is at work, and says by itself what it holds:
	said  slots.Set // that, or what it said last
	by    uint64    // the process that said it

	newest int64  // see holders.Member
	grpc   string // where it is asked; empty: it cannot be asked
	fault  string // why
}

// holdersOf returns all of them, by name. entries are those of the registry as read then: who is neither
// alive nor in it has left, or an operator said to do without.
func holdersOf(s *gossip.Snapshot, entries []registry.Entry, read time.Time, owned map[string]slots.Set, now time.Time) []holder {
	var holders []holder
	inRegistry := map[string]registry.Entry{}
	for _, e := range entries {
		inRegistry[e.Name] = e
	}
	for _, m := range s.Members {
		if !m.Roles.Has(gossip.Ingester) || m.State == gossip.Left {
			continue
		}
		e, remembered := inRegistry[m.Name]
		delete(inRegistry, m.Name)
		h := holder{name: m.Name, holds: m.Held.Union(owned[m.Name])}
		h.lost, h.since = lostOf(m, e)
		switch {
		case m.State == gossip.Starting && m.Alive && m.Fresh && (!remembered || e.Joining):
			if h.holds = h.lost; h.holds.Empty() {
				continue // it has nothing, and never had
			}
			h.fault = "it is starting"
		case !m.Alive && !remembered && !doubted(&m, now) && read.After(m.Since):
			continue
		case doubted(&m, now) && m.State != gossip.Starting:
			h.holds = h.holds.Union(e.Held)
			h.grpc, h.doubt = m.GRPC, true
		case !m.Alive:
			h.holds = h.holds.Union(e.Held)
			h.fault = "it does not answer since " + m.Since.UTC().Format(time.RFC3339)
			h.gone, h.since = true, m.Since
		case m.State == gossip.Starting:
			h.holds = h.holds.Union(e.Held) // it may not have found all yet
			h.fault = "it is starting"
		default:
			h.holds = h.holds.Union(e.Held) // it takes what the registry says, also from a distributor that has not heard for long who owns what
			h.grpc, h.says, h.said, h.by = m.GRPC, true, m.Held, m.Process
		}
		holders = append(holders, h)
	}
	for _, e := range inRegistry {
		holders = append(holders, holder{name: e.Name, holds: e.Held.Union(e.Lost), gone: true, fault: fmt.Sprintf("it is not in the cluster, and did not leave: it was last written down at %s", e.Written.UTC().Format(time.RFC3339))})
	}
	slices.SortFunc(holders, func(a, b holder) int { return strings.Compare(a.name, b.name) })
	return holders
}

// wholeSince returns since when the ingesters have all that was acknowledged, but for what they do not keep that long; before is what this process knew until now, since wholeBefore.
// What one had that has left, or was restarted and holds less, is in the bucket, and may be nowhere else. So is what one had that goes on and holds less, as it is not asked for
// that any more. But that is of slots that it does not own since moved, when slots changed their owners last, at the latest: what came since then their owners have.
// It notes in after what those said last who say nothing now.
func wholeSince(before, after []holder, wholeBefore, moved, now time.Time) time.Time {
	since := wholeBefore
	if wholeBefore.IsZero() {
		since = now
	}
	stay := map[string]*holder{}
	for i := range after {
		stay[after[i].name] = &after[i]
	}
	for i := range before {
		b, a := &before[i], stay[before[i].name]
		if a == nil {
			since = now
			continue
		}
		if !a.says {
			a.said, a.by = b.said, b.by
		}
		less := b.said.Without(a.said)
		switch {
		case !b.lost.Empty() && a.lost.Empty(): // others have put it into the bucket, and it is not here
			since = now
		case less.Empty():
		case a.by != b.by:
			since = now
		case moved.Add(lately).After(since): // until then some wrote to the owners of before
			since = moved.Add(lately)
		}
	}
	return since
}

// lostOf returns the slots of which a member has lost samples, and when; zero if that is not known. Of these the registry knows; whether they still matter
// the member itself says, and if it has not written down anything since it began, it may have lost more.
func lostOf(m gossip.Member, e registry.Entry) (slots.Set, time.Time) {
	switch {
	case m.Alive && m.State != gossip.Starting && !m.Lost:
		return slots.Set{}, time.Time{}
	case m.Lost && (e.Lost.Empty() || e.Written.Before(m.Started)):
		return slots.All(), time.Time{}
	}
	return e.Lost, e.LostAt
}

// clocksApart is by how much the clocks of members may differ.
const clocksApart = 5 * time.Minute

// newest returns the time of the newest sample that may have been acknowledged at a time.
func (f *flags) newest(at time.Time) time.Time { return at.Add(f.Write.FutureTolerance + clocksApart) }

// boundSilence finds out up to what time samples may be missing with holders that are gone, or have lost what they had. found is when this process
// found the cluster; of those who were gone then it knows no more.
//
// Who is gone for gossip may be cut off together with others, and go on with them. So it counts as dead only where those who are gone are too few
// to acknowledge anything; those in doubt count as well, as they may have joined the others just now.
func boundSilence(all []holder, found *time.Time, f *flags) {
	split := mayBeSplit(all, f.ReplicationFactor)
	for i := range all {
		h := &all[i]
		since := h.since
		if h.gone && since.IsZero() && found != nil {
			since = *found
		}
		if since.IsZero() || h.gone && split {
			continue
		}
		h.newest = f.newest(since).UnixMilli()
	}
}

// mayBeSplit tells whether so many do not answer here that they could acknowledge writes between them.
func mayBeSplit(all []holder, rf int) bool {
	away := 0
	for _, h := range all {
		if h.gone || h.doubt {
			away++
		}
	}
	return away > rf/2
}

// readWithin is how long queriers have to find in the registry what ingesters have written there. These take no new series of the slots
// before that. A querier that has not read the registry for so long asks all who may have something, and counts on no answer of its own where it may be cut off from others.
func (f *flags) readWithin() time.Duration {
	if f.Gossip.Fast {
		return 3 * time.Second
	}
	return 8 * time.Second
}

// readEvery is how often queriers read the registry, so that they know in time.
func (f *flags) readEvery(split bool) time.Duration {
	switch {
	case f.Gossip.Fast:
		return time.Second
	case split:
		return 2 * time.Second
	}
	return 5 * time.Second
}

// sure tells whether holders, made of a registry that was read then, are by now all who may have a sample that was acknowledged until now: see announce.
func (v *views) sure(f *flags) bool {
	now := f.now()
	age := max(now.Sub(v.registryRead), now.Round(0).Sub(v.registryRead.Round(0))) // a machine that was suspended has one clock that stood still
	return v.split.IsZero() && age < f.readWithin() && len(v.scarce) == 0 && !slices.ContainsFunc(v.entries, func(e registry.Entry) bool { return e.Joining })
}

// splitSince returns since when it may be so; zero: it may not. before is what it was a moment ago.
func splitSince(all []holder, rf int, before, now time.Time) time.Time {
	switch {
	case !mayBeSplit(all, rf):
		return time.Time{}
	case before.IsZero():
		return now
	}
	return before
}

// suspect has those who do not answer count as holders of all slots, as they may have taken any since the registry was read.
func suspect(all []holder) {
	for i := range all {
		if h := &all[i]; h.gone || h.doubt {
			h.holds = slots.All()
		}
	}
}

// compactorsOf returns the names of those who share the compactor's work: who has that role, or, where nobody does, the
// ingesters.
func compactorsOf(s *gossip.Snapshot) (names []string) {
	for _, role := range []gossip.Role{gossip.Compactor, gossip.Ingester} {
		for _, m := range s.Members {
			if m.Roles.Has(role) && m.Alive && m.State == gossip.Active {
				names = append(names, m.Name)
			}
		}
		if len(names) > 0 {
			return names
		}
	}
	return nil
}

// ownedBy returns the slots of each owner by its name.
func ownedBy(o *slots.Owners) map[string]slots.Set {
	owned := map[string]slots.Set{}
	sets := o.Slots()
	for i, m := range o.Members() {
		owned[m.Name] = sets[i]
	}
	return owned
}

// lately is how long after a change of ownership those who owned a slot before still count as its holders: a distributor that
// has not heard of the change writes to them, and they need a moment to say that they hold it now. Gossip takes a second or two.
const lately = 30 * time.Second

// foresight is how long before ingesters take the place of those who do not answer they write that down. Where the network has fallen in two, queriers on the
// other side have no other way to know: for these nothing has moved. Slots move when a member was in doubt for long enough (see slots.Assign), or its patience is over; a
// querier has read the registry by then.
const foresight = 2 * doubt

// ownedLater returns the slots that an ingester owns once the candidates are those of later. last are the views before.
func (v *views) ownedLater(last *views, name string, rf int) slots.Set {
	switch {
	case slices.Equal(v.later, v.members):
		return v.owned[name]
	case slices.Equal(v.later, last.later):
		return last.soon
	}
	return ownedBy(slots.Assign(v.later, rf))[name]
}

// formerOwners is who owned what before an ownership that began at that time.
type formerOwners struct {
	owned map[string]slots.Set
	ended time.Time
}

// stillAsked returns those of before whose time is not over.
func stillAsked(before []formerOwners, now time.Time) []formerOwners {
	return slices.DeleteFunc(slices.Clone(before), func(f formerOwners) bool { return now.Sub(f.ended) > lately })
}

// ownedLately returns the slots that each owner has now or had lately.
func ownedLately(owned map[string]slots.Set, before []formerOwners) map[string]slots.Set {
	all := maps.Clone(owned)
	for _, f := range before {
		for name, set := range f.owned {
			all[name] = all[name].Union(set)
		}
	}
	return all
}
