package days

import (
	"cmp"
	"slices"
	"strings"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"

	levels "github.com/varvedb/varve/blocks/downsample"
)

// Span is a time in Unix ms: From belongs to it, To does not.
type Span struct{ From, To int64 }

func (s Span) overlaps(o Span) bool { return s.From < o.To && o.From < s.To }

// spanOf returns the time of a block's samples.
func spanOf(b tsdb.BlockMeta) Span { return Span{b.MinTime, max(b.MaxTime, b.MinTime+1)} }

// Grid cuts time into parts of so many ms, usually two hours, and into days of 12 parts.
type Grid int64

const partsOfDay = 12

// Part returns the part in which a time (Unix ms) lies.
func (g Grid) Part(t int64) Span { return multiple(t, int64(g)) }

// Day returns the day in which a time (Unix ms) lies.
func (g Grid) Day(t int64) Span { return multiple(t, partsOfDay*int64(g)) }

// multiple returns the span around t that begins and ends at multiples of its width.
func multiple(t, width int64) Span {
	from := t - (t%width+width)%width
	return Span{from, from + width}
}

// split returns the times for each of which a block is written as columns: the part in which it lies, or else all days
// that it reaches into.
func (g Grid) split(b tsdb.BlockMeta) (spans []Span) {
	of := spanOf(b)
	if part := g.Part(of.From); of.To <= part.To {
		return []Span{part}
	}
	for day := g.Day(of.From); day.From < of.To; day = g.Day(day.To) {
		spans = append(spans, day)
	}
	return spans
}

// Needed returns the manifests that together have all samples of their time, sorted by time. One is left out if others
// that are as long, or longer, have all of its sources. Of two with the same sources the one stays in which HA twins
// are as they were sent, and then the one that lacks what has expired. Nobody knows what a damaged one has, so it
// stays. Manifests cross each other at no time: of two that have a time in common, one has all of the other's time.
func Needed(all []*Manifest) (needed []*Manifest) {
	all = slices.Clone(all)
	slices.SortFunc(all, func(a, b *Manifest) int {
		return cmp.Or(
			cmp.Compare(a.From, b.From), cmp.Compare(b.To, a.To), cmp.Compare(len(b.Sources), len(a.Sources)),
			cmp.Compare(len(a.ReplicaLabels), len(b.ReplicaLabels)), Younger(a, b),
		)
	})
	var over []*Manifest // needed ones that have not ended
	for _, m := range all {
		over = slices.DeleteFunc(over, func(o *Manifest) bool { return o.To <= m.From })
		if m.damage != nil || !has(over, m.From, m.To, m.Sources) {
			over, needed = append(over, m), append(needed, m)
		}
	}
	slices.SortFunc(needed, byBegin)
	return needed
}

// Sort sorts manifests by time, as lists have them.
func Sort(all []*Manifest) { slices.SortFunc(all, byBegin) }

// byBegin sorts by time. What is longer goes first, then what has more sources: levels of a day without what is deleted
// have more than those before.
func byBegin(a, b *Manifest) int {
	return cmp.Or(
		cmp.Compare(a.From, b.From), cmp.Compare(b.To, a.To), cmp.Compare(len(b.Sources), len(a.Sources)),
		Younger(a, b),
	)
}

// Younger sorts manifests of the same sources, the one first that was made of the other one: more was left out of it,
// or it is a later revision of a month.
func Younger(a, b *Manifest) int {
	return cmp.Or(cmp.Compare(len(b.Expired), len(a.Expired)), cmp.Compare(b.Revision, a.Revision),
		strings.Compare(a.object, b.object))
}

// Choice is what there is of a tenant's days, each list sorted by time.
type Choice struct {
	Sound  []*Manifest // all that can be read, as far as one knows
	Needed []*Manifest // those of them that together have all samples
	// Lost are those that cannot be read, although neither Needed nor blocks have all of their samples.
	Lost []*Manifest
}

// Choose chooses among all manifests, which are sorted by time. faulty tells of which a file is missing or damaged:
// these replace no others, which may still be there.
func Choose(all []*Manifest, blocks []tsdb.BlockMeta, faulty func(*Manifest) bool) (c Choice) {
	var others []*Manifest
	for _, m := range all {
		if m.damage != nil || faulty(m) {
			others = append(others, m)
		} else {
			c.Sound = append(c.Sound, m)
		}
	}
	c.Needed = Needed(c.Sound)
	for _, m := range others {
		elsewhere := func(id ulid.ULID) bool {
			// What a block has of a day is in one manifest: see Grid.split.
			return slices.ContainsFunc(around(c.Needed, m.From, m.To), func(o *Manifest) bool { return o.has(id) }) ||
				slices.ContainsFunc(blocks, func(b tsdb.BlockMeta) bool { return slices.Contains(b.Compaction.Sources, id) })
		}
		if m.damage != nil || slices.ContainsFunc(m.Sources, func(id ulid.ULID) bool { return !elsewhere(id) }) {
			c.Lost = append(c.Lost, m)
		}
	}
	return c
}

// has tells whether the manifest has what a block has of its time.
func (m *Manifest) has(source ulid.ULID) bool {
	_, ok := slices.BinarySearchFunc(m.Sources, source, ulid.ULID.Compare)
	return ok
}

// Read returns the days that queries read: those that are needed, and those that are lost, of which they get an error.
func (c *Choice) Read() []*Manifest {
	all := slices.Concat(c.Needed, c.Lost)
	slices.SortFunc(all, byBegin)
	return all
}

// has tells whether manifests that cover a time have all of these sources.
func has(all []*Manifest, from, to int64, sources []ulid.ULID) bool {
	return len(all) > 0 && !slices.ContainsFunc(sources, func(id ulid.ULID) bool {
		return !slices.ContainsFunc(all, func(m *Manifest) bool { return m.From <= from && m.To >= to && m.has(id) })
	})
}

// Replaces tells whether the manifest has all sources of another one, and all of its time.
func (m *Manifest) Replaces(o *Manifest) bool {
	return m.From <= o.From && m.To >= o.To && has([]*Manifest{m}, o.From, o.To, o.Sources)
}

// Have tells whether the manifests, which are sorted by time, have all samples of a block.
func Have(needed []*Manifest, b tsdb.BlockMeta) bool {
	if len(b.Compaction.Sources) == 0 {
		return false
	}
	for at, to := b.MinTime, max(b.MaxTime, b.MinTime+1); at < to; {
		of, next := around(needed, at, at+1), to
		if !has(of, at, at+1, b.Compaction.Sources) {
			return false
		}
		for _, m := range of {
			next = min(next, m.To)
		}
		at = next
	}
	return true
}

// around returns the manifests that have something of [from, to). They are sorted by time.
func around(all []*Manifest, from, to int64) (of []*Manifest) {
	for _, m := range all {
		if m.From >= to {
			break
		}
		if m.To > from {
			of = append(of, m)
		}
	}
	return of
}

// Newest returns when the newest of its blocks was cut, in Unix ms, by the clock of an ingester: soon after that the
// manifest was written, or the first one of its samples.
func (m *Manifest) Newest() (at int64) {
	for _, id := range m.Sources {
		at = max(at, int64(id.Time()))
	}
	return at
}

// Merged tells whether the day has what queries show that make one series of HA twins by these labels, which they hide.
func (m *Manifest) Merged(replicaLabels []string) bool {
	unknown := func(name string) bool { return !slices.Contains(replicaLabels, name) }
	return m.damage == nil && !m.Apart(replicaLabels) &&
		!slices.ContainsFunc(m.ReplicaLabels, unknown) && !slices.ContainsFunc(m.Unpaired, unknown)
}

// Apart tells whether the day may have HA twins that these labels tell apart.
func (m *Manifest) Apart(replicaLabels []string) bool {
	return slices.ContainsFunc(m.Labels, func(name string) bool {
		return slices.Contains(replicaLabels, name) && !slices.Contains(m.Unpaired, name)
	})
}

// Mergeable tells whether the day is to be written once more, with HA twins made one series by these labels.
func (m *Manifest) Mergeable(replicaLabels []string) bool {
	return m.damage == nil && !m.Merged(replicaLabels) && !slices.ContainsFunc(m.ReplicaLabels, func(name string) bool {
		return !slices.Contains(replicaLabels, name)
	})
}

// Complete returns the days, and parts of days, of which one manifest alone has all that there is, with HA twins merged
// by these labels, by time. Of a time there is one. needed are the manifests that queries read. Both lists are sorted
// by time.
func Complete(all, needed []*Manifest, replicaLabels []string) (complete []*Manifest) {
	for _, m := range all {
		if n := len(complete); n > 0 && complete[n-1].To > m.From || !m.Merged(replicaLabels) {
			continue
		}
		for len(needed) > 0 && needed[0].To <= m.From {
			needed = needed[1:]
		}
		if m.HasAll(needed) {
			complete = append(complete, m)
		}
	}
	return complete
}

// HasAll tells whether the manifest has all that the needed ones, which are sorted by time, have of its time.
func (m *Manifest) HasAll(needed []*Manifest) bool {
	lacks := func(n *Manifest) bool { return n.damage != nil || !m.Replaces(n) }
	return !slices.ContainsFunc(around(needed, m.From, m.To), lacks)
}

// Finished is what a tenant has in the bucket of which one manifest alone has everything, by time: see Complete.
type Finished struct {
	Samples []*Manifest
	Levels  [][]*Manifest // in the order of levels.All

	// Needed are the manifests of samples that queries read, whether they are finished or not.
	Needed []*Manifest
	// Spare are read where samples have expired and Levels lack a day: see Spares.
	Spare [][]*Manifest
}

// Spares returns, for each level and day, the best manifest: if possible one in which no HA twins are apart that these
// labels tell apart. It may lack late samples. Where no sound one is there it is a faulty one, so that who needs the
// day gets an error. Both lists are sorted by time.
func Spares(sound, faulty []*Manifest, replicaLabels []string) (all [][]*Manifest) {
	merged := slices.DeleteFunc(slices.Clone(sound), func(m *Manifest) bool { return m.Apart(replicaLabels) })
	for _, l := range levels.All {
		of := slices.DeleteFunc(slices.Concat(merged, sound, faulty), func(m *Manifest) bool {
			return m.damage == nil && m.Window != l.Width
		})
		slices.SortStableFunc(of, func(a, b *Manifest) int { return cmp.Compare(a.From, b.From) })
		all = append(all, slices.CompactFunc(of, func(a, b *Manifest) bool { return a.From == b.From }))
	}
	return all
}

// Alone returns the levels that may show series which the needed samples do not show, by time. Of a day's levels it
// prefers the coarsest one.
func Alone(needed, summed []*Manifest) (alone []*Manifest) {
	have, coarser := Finished{Needed: needed}, map[int64]*Manifest{}
	for _, level := range slices.Backward(Spares(summed, nil, nil)) {
		for _, m := range level {
			samples, expired := have.Expired(Span{m.From, m.To}, nil)
			covers := func(o *Manifest) bool { return o != nil && o.Covers(m, nil) && !m.Exceeds(o, nil) }
			if expired && !covers(samples) && !covers(coarser[m.From]) {
				alone, coarser[m.From] = append(alone, m), m
			}
		}
	}
	slices.SortStableFunc(alone, byBegin)
	return alone
}

// Expired tells whether samples of a time have expired of series that match, or were never there. It returns the
// manifest that says so, if there is one.
func (f *Finished) Expired(of Span, matchers []*labels.Matcher) (*Manifest, bool) {
	all := around(f.Needed, of.From, of.To)
	for _, m := range all {
		if len(m.missing(matchers)) > 0 {
			return m, true
		}
	}
	return nil, len(all) == 0
}

// Finish returns it, with HA twins merged by these labels. summed are the manifests of levels.
func Finish(all, needed, summed []*Manifest, replicaLabels []string) Finished {
	f := Finished{Samples: Complete(all, needed, replicaLabels), Needed: needed}
	for _, l := range levels.All {
		var of []*Manifest
		for _, m := range summed {
			if m.Window == l.Width {
				of = append(of, m)
			}
		}
		f.Levels = append(f.Levels, Complete(of, needed, replicaLabels))
	}
	return f
}
