package exporter

import (
	"cmp"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

const dayMillis = int64(24 * time.Hour / time.Millisecond)

// splitDays returns the UTC days that the blocks overlap, clipped to [from, to) in Unix milliseconds.
func splitDays(blocks []*block.Manifest, from, to int64) (days []block.TimeRange) {
	for _, m := range blocks {
		for _, day := range block.UTCDays.Days(block.TimeRange{From: max(m.From, from), To: min(m.To, to)}) {
			days = append(days, block.TimeRange{From: max(day.From, from), To: min(day.To, to)})
		}
	}
	slices.SortFunc(days, func(a, b block.TimeRange) int { return cmp.Compare(a.From, b.From) })
	return slices.Compact(days)
}

// dayPlan describes how to read at most one day.
type dayPlan struct {
	// The range is clipped to the blocks that exist. If an exported block extended further, a Prometheus that loads it
	// would reject new samples until the end of that block.
	block.TimeRange
	// direct is a block that can be exported as is. If it is nil, inputs must be merged first.
	direct *block.Manifest
	inputs []*block.Manifest
}

// planDay selects the blocks for tr, which must lie within one day, deduplicating by replicaLabels if any are given.
// now is in Unix milliseconds.
func planDay(periods *catalog.Periods, tr block.TimeRange, replicaLabels []string, now int64) dayPlan {
	// These are the raw blocks that still have their HA replicas, if any are kept. They are sorted by start time.
	received := periods.Received()
	live := block.Overlapping(received, tr.From, tr.To)
	if len(live) == 0 {
		return dayPlan{TimeRange: tr}
	}
	p := dayPlan{TimeRange: block.TimeRange{From: max(tr.From, live[0].From)}}
	for _, m := range live {
		p.To = max(p.To, min(tr.To, m.To))
	}

	// A single block that covers the range, and is deduplicated if that is wanted, needs no merge.
	candidates := live
	if len(replicaLabels) > 0 {
		candidates = nil
		for _, period := range periods.Overlapping(tr) {
			if m := period.Deduplicated.Block; m != nil && !m.Disposable {
				candidates = append(candidates, m)
			}
		}
	}
	if len(candidates) == 1 && candidates[0].From <= p.From && candidates[0].To >= p.To {
		p.direct = candidates[0]
		return p
	}

	needed := p.TimeRange
	if len(replicaLabels) > 0 {
		// The choice of an HA replica depends on nearby samples, so the inputs can extend beyond p.
		needed = block.Inclusive(dedup.ReadRange(p.From, p.MaxTime(), now))
	}
	p.inputs = block.Overlapping(received, needed.From, needed.To)
	return p
}

// sources lists the blocks that can supply one day at a given resolution.
type sources struct {
	dayPlan
	live []*block.Manifest // The raw blocks that are not superseded.
	// The next two lists have at most one block for the resolution and for each finer one, coarsest first.
	downsampled []*block.Manifest // The blocks that can replace raw samples.
	current     []*block.Manifest // The blocks that are up to date, and deduplicated as requested.
	err         error             // Non-nil if a block that the day needs is unusable.
}

// planSources selects the blocks for tr at a resolution of width milliseconds, or 0 for raw samples. See planDay for
// the other arguments.
func planSources(periods *catalog.Periods, tr block.TimeRange, width int64, replicaLabels []string, now int64) sources {
	day := periods.At(block.UTCDays.Day(tr.From))
	s := sources{dayPlan: planDay(periods, tr, replicaLabels, now), live: block.Overlapping(day.Received, tr.From, tr.To)}
	var corrupt []*block.Manifest
	for _, a := range slices.Backward(day.Aggregates) {
		if a.Width > width {
			continue
		}
		switch a.State {
		case catalog.Current:
			s.current = append(s.current, a.Block)
		case catalog.Corrupt:
			corrupt = append(corrupt, a.Block)
		}
		// Only complete blocks outlive raw samples.
		if slices.Contains(a.Complete(), a.Block) {
			s.downsampled = append(s.downsampled, a.Block)
		}
	}

	// Unusable aggregates are an error only if raw samples have expired. Otherwise, the rows come from those.
	needed := block.Overlapping(day.Unreadable, tr.From, tr.To)
	if s.expired(nil) {
		needed = slices.Concat(needed, corrupt, s.downsampled)
	}
	for _, m := range needed {
		if err := m.Err(); err != nil {
			s.err = err
			break
		}
		// Only the aggregates get this far. Deduplication chooses among samples, so it cannot be applied to them.
		if m.HasHAReplicas(replicaLabels) {
			s.err = series.Errorf(series.Invalid, "the raw samples of %s expired before its HA replicas were "+
				"deduplicated; use --no-dedup", cliutil.Day(tr.From))
			break
		}
	}
	return s
}

// expired reports whether raw samples of matching series may have expired. Nil matchers select all series.
func (s *sources) expired(matchers []*labels.Matcher) bool {
	hasExpired := func(m *block.Manifest) bool { return len(m.Missing(matchers)) > 0 }
	return len(s.live) == 0 || slices.ContainsFunc(s.live, hasExpired)
}

// incomplete reports whether matching series may have expired from all sources.
func (s *sources) incomplete(matchers []*labels.Matcher) bool {
	complete := func(m *block.Manifest) bool { return len(m.Missing(matchers)) == 0 }
	return s.err == nil && s.expired(matchers) && !slices.ContainsFunc(s.downsampled, complete)
}

// hidden reports whether retention has removed the series from a raw block.
func (s *sources) hidden(ls labels.Labels) bool {
	hides := func(f block.Filter) bool { return f.Hides(ls) }
	return slices.ContainsFunc(s.live, func(m *block.Manifest) bool { return slices.ContainsFunc(m.Expired, hides) })
}

// deduplicated reports whether HA deduplication has removed labels from the data that would be read.
func (s *sources) deduplicated() bool {
	blocks := s.live
	if s.expired(nil) {
		blocks = slices.Concat(blocks, s.downsampled)
	}
	return slices.ContainsFunc(blocks, (*block.Manifest).HasRemovedReplicas)
}

// precomputed returns a downsampled block that has all of a metric's data, or nil if there is none. A block with
// tombstones does not qualify, because it can only drop whole intervals.
func (s *sources) precomputed(metric string) *block.Manifest {
	selector := block.MetricSelector(metric)
	for _, m := range s.current {
		if m.HasMetric(metric) && len(m.Missing(selector)) == 0 && len(m.MaskingTombstones(selector)) == 0 {
			return m
		}
	}
	return nil
}
