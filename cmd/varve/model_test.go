package main

import (
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
)

// storeModel is what a store should contain. It knows nothing of blocks or compaction.
type storeModel struct {
	now     time.Time
	rules   []modelRule
	samples map[sampleID]*sampleState
	// applied lists the rules under which the store was allowed to destroy data, and when.
	applied []storeModel
	// hiding lists the rules and times of the compactor's last whole pass and of the interrupted ones since. What had
	// expired under them may stay hidden until the next whole pass.
	hiding []storeModel
}

// sampleID identifies a sample as one HA replica sent it.
type sampleID struct {
	name, team, replica string
	t                   int64 // Unix ms
}

// value is the same for all HA replicas, and increases so that deduplication has no reason to drop a sample.
func (id sampleID) value() float64 { return float64((id.t - earliest.UnixMilli()) / 60_000) }

func (id sampleID) labels() labels.Labels {
	return labels.FromStrings("__name__", id.name, "team", id.team, "prometheus_replica", id.replica,
		"node", "n"+id.team).WithoutEmpty() // The node spreads the teams over shards.
}

func (id sampleID) matches(selector block.Selector) bool {
	for _, m := range selector {
		value := id.name
		switch m.Name {
		case "team":
			value = id.team
		case "prometheus_replica":
			value = id.replica
		}
		if !m.Matches(value) {
			return false
		}
	}
	return true
}

type sampleState struct {
	deletedBy []string // IDs of the deletions that have not been canceled.
	// rawLost and lost are set once retention was allowed to destroy the raw sample, and its aggregates too.
	rawLost, lost bool
}

// modelRule keeps raw samples for raw, and aggregates for downsampled.
type modelRule struct {
	selector         block.Selector
	raw, downsampled time.Duration
}

const day = 24 * time.Hour

// expired reports whether a raw sample and its aggregates are past their retention periods at the given time.
func (m *storeModel) expired(id sampleID, at time.Time) (raw, aggregates bool) {
	// Retention applies to whole UTC days, so the age counts from the end of the sample's day.
	age := at.Sub(time.UnixMilli(id.t).Truncate(day).Add(day))
	for _, r := range m.rules {
		if id.matches(r.selector) {
			return age >= r.raw, age >= r.downsampled
		}
	}
	return false, false
}

func (m *storeModel) add(id sampleID) { m.samples[id] = &sampleState{} }

// delete deletes the matching samples in [from, to).
func (m *storeModel) delete(deletion string, selector block.Selector, from, to int64) {
	for id, s := range m.samples {
		if id.t >= from && id.t < to && id.matches(selector) {
			s.deletedBy = append(s.deletedBy, deletion)
		}
	}
}

func (m *storeModel) cancel(deletion string) {
	for _, s := range m.samples {
		s.deletedBy = slices.DeleteFunc(s.deletedBy, func(id string) bool { return id == deletion })
	}
}

// compact allows the store to hide what has expired, and to destroy what did so more than a week ago.
// The week is the default --undo.window. The entries of hiding and applied use only now and rules.
func (m *storeModel) compact() {
	m.hiding = append(m.hiding, storeModel{now: m.now, rules: slices.Clone(m.rules)})
	m.applied = append(m.applied, storeModel{now: m.now.Add(-7 * day), rules: slices.Clone(m.rules)})
	for id, s := range m.samples {
		raw, aggregates := m.expired(id, m.now.Add(-7*day))
		s.rawLost = s.rawLost || raw
		s.lost = s.lost || aggregates
	}
}

// visible returns the deduplicated samples of a metric that a query may return, mapped to whether it must. A query for
// raw samples may lack more than one that can use aggregates.
func (m *storeModel) visible(name string, raw bool) map[sampleID]bool {
	required := map[sampleID]bool{}
	for id, s := range m.samples {
		if id.name != name || len(s.deletedBy) > 0 {
			continue
		}
		hides := func(by storeModel) bool {
			rawExpired, expired := by.expired(id, by.now)
			return expired || (raw && rawExpired)
		}
		optional := s.lost || (raw && s.rawLost) || hides(*m) || slices.ContainsFunc(m.hiding, hides)
		// A deduplicated sample is required if that of any HA replica is.
		id.replica = ""
		required[id] = required[id] || !optional
	}
	return required
}

// mayLackRaw reports whether the raw samples of a series may be hidden or destroyed on the day of id, if it has any.
func (m *storeModel) mayLackRaw(id sampleID) bool {
	return slices.ContainsFunc(append(slices.Concat(m.applied, m.hiding), *m), func(past storeModel) bool {
		raw, _ := past.expired(id, past.now)
		return raw
	})
}
