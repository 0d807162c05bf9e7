package querier

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
)

// Deletion is a delete request that has been validated against the stored data, but not yet published.
type Deletion struct {
	stores        *stores
	tenant        string
	tombstone     *block.Tombstone
	requested     []block.Selector // the tombstone's selectors before they were translated to stored labels
	replicaLabels []string
	view          *store.View // of the tombstone's time range
	raw           []*block.Manifest
	aggregated    []*block.Manifest // downsampled blocks with series whose raw samples have expired
}

// CheckDeletion returns a series.Invalid error if the tombstone could remove samples that it does not select, or keep
// some that it does. It translates the tombstone's selectors to stored labels, so that they select the same series as
// in a query, whichever name a renamed label has. ctx must carry the tenant.
func (q *Querier) CheckDeletion(ctx context.Context, tenant string, t *block.Tombstone) (*Deletion, error) {
	bucket := q.stores.bucket
	d := &Deletion{
		stores: q.stores, tenant: tenant, tombstone: t, requested: t.Series,
		replicaLabels: q.stores.tenantReplicaLabels(tenant),
	}
	t.Series = d.storedSelectors(t.Series...)

	if err := bucket.Sync(ctx, tenant); err != nil {
		return nil, series.Errorf(series.Unavailable, "delete series: list blocks: %w", err)
	}
	snap, err := bucket.Snapshot(ctx, tenant)
	if err != nil {
		return nil, series.Errorf(series.Unavailable, "delete series: list blocks: %w", err)
	}
	if err := d.load(ctx, snap, t.TimeRange()); err != nil {
		return nil, fmt.Errorf("delete series: %w", err)
	}

	periods := d.view.Periods(d.replicaLabels)
	if err := d.checkReplicaLabels(slices.Concat(periods.Intact(), periods.Corrupt())); err != nil {
		return nil, err
	}
	return d, d.checkWholeDays(ctx)
}

// load sets the blocks of d to those of tr.
func (d *Deletion) load(ctx context.Context, snap *store.Snapshot, tr block.TimeRange) (err error) {
	d.view, err = snap.View(ctx, tr.From, tr.MaxTime())
	if err != nil {
		return err
	}
	periods := d.view.Periods(d.replicaLabels)
	d.raw = periods.Raw()
	d.aggregated = nil
	for _, p := range periods.All() {
		d.aggregated = append(d.aggregated, p.DownsampledOnly()...)
	}
	return nil
}

// storedSelectors expands selectors so that they match a renamed label under either of its stored names.
func (d *Deletion) storedSelectors(selectors ...block.Selector) (stored []block.Selector) {
	if !d.stores.aliases.RenamesLabels() {
		return selectors
	}
	for _, sel := range selectors {
		for _, s := range alias.Selectors(sel) {
			stored = append(stored, s)
		}
	}
	return stored
}

// checkReplicaLabels rejects matchers on labels that deduplication removes or has removed.
func (d *Deletion) checkReplicaLabels(blocks []*block.Manifest) error {
	const why = "deduplicated series do not have it, so the selector would delete too much or too little"
	if i := slices.IndexFunc(d.replicaLabels, d.tombstone.UsesLabel); i >= 0 {
		return series.Errorf(series.Invalid, "delete series: cannot match on the HA replica label %s: %s",
			d.replicaLabels[i], why)
	}
	for _, m := range blocks {
		if !m.TimeRange().Overlaps(d.tombstone.TimeRange()) {
			continue
		}
		removed := slices.Concat(m.RemovedReplicaLabels, m.SingleReplicaLabels)
		if i := slices.IndexFunc(removed, d.tombstone.UsesLabel); i >= 0 {
			return series.Errorf(series.Invalid,
				"delete series: cannot match on %s, which was an HA replica label when %s was compacted: %s",
				removed[i], time.UnixMilli(m.From).UTC().Format(time.DateOnly), why)
		}
	}
	return nil
}

// checkWholeDays rejects a time range that starts or ends within a day of which a selected series has only aggregates.
// They include the day's value distribution, which cannot be split.
func (d *Deletion) checkWholeDays(ctx context.Context) error {
	t := d.tombstone
	// The error suggests two valid ranges. For Monday noon to Wednesday noon, outer grows to all three days, and inner
	// shrinks to Tuesday.
	outer := t.TimeRange()
	inner := t.TimeRange()
	for _, m := range block.Overlapping(d.aggregated, t.From, t.To) {
		cutsStart, cutsEnd := t.Splits(m.TimeRange())
		if !cutsStart && !cutsEnd {
			continue
		}
		found := false
		for _, s := range t.Series {
			// Include the series that other deletions mask, because those may be canceled.
			err := d.stores.eachExpired(ctx, d.tenant, d.raw, m.WithoutTombstones(), s, m.TimeRange(),
				func(labels.Labels, int64, int64) { found = true })
			if err != nil {
				return err
			}
		}
		if found && cutsStart {
			outer.From = m.From
			inner.From = m.To
		}
		if found && cutsEnd {
			outer.To = m.To
			inner.To = m.From
		}
	}
	if outer == t.TimeRange() {
		return nil
	}

	advice := "use " + rangeParams(outer) + " to delete those days entirely"
	if inner.From < inner.To {
		advice += ", or " + rangeParams(inner) + " to keep them"
	}
	return series.Errorf(series.Invalid, "delete series: the time range covers part of a UTC day whose raw samples "+
		"have expired, and the remaining aggregates cannot be split; %s", advice)
}

// rangeParams formats tr as parameters of the HTTP API.
func rangeParams(tr block.TimeRange) string {
	end := "end=" + time.UnixMilli(tr.MaxTime()).UTC().Format(time.RFC3339Nano)
	const aboutYearZero = -365 * 1970 * plan.DayMillis
	if tr.From < aboutYearZero { // The start is unbounded, which RFC 3339 cannot express.
		return end
	}
	return "start=" + time.UnixMilli(tr.From).UTC().Format(time.RFC3339Nano) + "&" + end
}

// maxDeletedMetrics bounds the names that one deletion adds to the catalog.
const maxDeletedMetrics = 5000

// Metrics returns the value for block.Tombstone.Metrics. It includes the series that retention or another deletion
// hides, because those can come back.
func (d *Deletion) Metrics(ctx context.Context) ([]string, error) {
	t := d.tombstone
	req := source.Request{Tenant: d.tenant, Start: t.From, End: t.MaxTime(), Limit: maxDeletedMetrics + 1}
	for _, sel := range t.Series {
		req.Selectors = append(req.Selectors, sel)
	}
	stored, _ := d.view.Stored()
	var unmasked []*block.Manifest
	for _, m := range block.Overlapping(stored, t.From, t.To) {
		if m.IsRaw() { // No result is computed from aggregates.
			unmasked = append(unmasked, m.WithoutTombstones())
		}
	}

	names := []string{}
	blocks := scan.Blocks{Reader: d.stores.bucket.Reader(), Ranges: scan.FullRanges(unmasked)}
	for _, from := range []source.Source{d.stores.ingesters, blocks} {
		found, warnings, err := from.Labels(ctx, req, model.MetricNameLabel)
		if err := errors.Join(append(warnings.AsErrors(), err)...); err != nil {
			return nil, err
		}
		names = append(names, found...)
	}
	slices.Sort(names)
	if names = slices.Compact(names); len(names) > maxDeletedMetrics {
		return nil, fmt.Errorf("it selects more than %d", maxDeletedMetrics)
	}
	return names, nil
}

// DeletionPreview describes the data that a deletion would remove.
type DeletionPreview struct {
	// SeriesCount counts the series that would lose samples. HA replicas count as one series.
	SeriesCount int             `json:"seriesCount"`
	Examples    []labels.Labels `json:"examples"`
	// MinTime and MaxTime are the timestamps of the first and the last sample. They are zero if there is none.
	MinTime time.Time `json:"minTime,omitzero"`
	MaxTime time.Time `json:"maxTime,omitzero"`
}

const maxPreviewExamples = 10

// Preview reads the samples that the deletion would remove, including expired ones that are still stored.
func (d *Deletion) Preview(ctx context.Context) (DeletionPreview, annotations.Annotations, error) {
	s := survey{Deletion: d}
	n, err := s.count(ctx, func() error {
		if err := s.run(ctx, d.tombstone.TimeRange(), d.tombstone.Series...); err != nil {
			return err
		}
		return s.addHidden(ctx)
	})
	if err != nil {
		return DeletionPreview{}, nil, err
	}
	p := DeletionPreview{SeriesCount: n, Examples: append([]labels.Labels{}, s.examples...)}
	if p.SeriesCount > 0 {
		p.MinTime = time.UnixMilli(s.first).UTC()
		p.MaxTime = time.UnixMilli(s.last).UTC()
	}
	return p, s.warnings, nil
}

// Remaining returns a warning for the data that the user may expect the deletion to remove, although it does not. maxt
// is the requested end in Unix milliseconds, which the tombstone truncates to its creation time.
func (d *Deletion) Remaining(ctx context.Context, maxt int64) (warnings annotations.Annotations) {
	// check warns if sel has samples in tr, apart from those of the series that skip accepts.
	check := func(tr block.TimeRange, sel block.Selector, skip func(labels.Labels) bool, reason string) {
		s := survey{Deletion: new(*d), skip: skip}
		err := s.load(ctx, d.view.Snapshot, tr) // It may lie outside the tombstone's range.
		n := 0
		if err == nil {
			n, err = s.count(ctx, func() error { return s.run(ctx, tr, d.storedSelectors(sel)...) })
		}
		if err != nil {
			warnings.Add(fmt.Errorf("failed to check whether series of %s remain: %w", sel, err))
		} else if n > 0 {
			warnings.Add(fmt.Errorf("%d series of %s %s", n, sel, reason))
		}
	}
	t := d.tombstone
	selected := func(ls labels.Labels) bool { return t.Matches(ls.Get) }
	for _, sel := range d.requested {
		for _, other := range d.relatedSelectors(sel) {
			check(t.TimeRange(), other, selected, fmt.Sprintf(
				"are not deleted, although they hold samples of %s under another name; delete them explicitly", sel))
		}
		if maxt >= t.To {
			check(block.Inclusive(t.To, min(maxt, scan.MaxTime-1)), sel, nil,
				"keep their samples that are dated after the time of this request")
		}
	}
	return warnings
}

// relatedSelectors returns selectors for the series that hold samples of sel under other metric names: its aliases, and
// its out-of-range readings.
func (d *Deletion) relatedSelectors(sel block.Selector) (related []block.Selector) {
	selectsName := func(name string) bool {
		for _, m := range sel {
			if isName(m) && !m.Matches(name) {
				return false
			}
		}
		return true
	}
	for _, name := range d.stores.aliases.Names() {
		if selectsName(name) {
			continue
		}
		aliases := alias.Names(d.stores.aliases.Aliases(name))
		if slices.ContainsFunc(aliases, selectsName) {
			otherMatchers := slices.DeleteFunc(slices.Clone(sel), isName)
			related = append(related, append(block.MetricSelector(name), otherMatchers...))
		}
	}

	// The out-of-range readings of all metrics share one metric name, and keep their own in a label.
	if selectsName(outofrange.MetricName) {
		return related
	}
	diverted := block.MetricSelector(outofrange.MetricName)
	for _, m := range sel {
		if isName(m) {
			m = labels.MustNewMatcher(m.Type, outofrange.SourceLabel, m.Value) // cannot fail: m has the same value
		}
		diverted = append(diverted, m)
	}
	return append(related, diverted)
}

// survey finds the series that have visible samples in a time range, at any resolution. Like a tombstone, it matches
// stored labels. It may meet any number of them, so it reads one block at a time, and keeps only hashes.
type survey struct {
	*Deletion
	skip func(labels.Labels) bool // may be nil

	addHash     func(uint64)    // takes the hashes of the series without their replica labels
	examples    []labels.Labels // sorted
	first, last int64           // Unix ms
	warnings    annotations.Annotations
}

// count returns the number of series that read adds. It may call read several times.
func (s *survey) count(ctx context.Context, read func() error) (int, error) {
	s.first = math.MaxInt64
	s.last = math.MinInt64
	return countDistinct(budget.FromContext(ctx), func(add func(uint64)) error {
		s.addHash = add
		return read()
	})
}

// run adds the series of the selectors that have visible samples in tr.
func (s *survey) run(ctx context.Context, tr block.TimeRange, selectors ...block.Selector) error {
	ctx = WithRequestOptions(ctx, RequestOptions{NoDedup: true, NoAliases: true})
	for _, sel := range selectors {
		if err := s.readVisible(ctx, tr, sel); err != nil {
			return asAPIError(ctx, err)
		}
		for _, m := range block.Overlapping(s.aggregated, tr.From, tr.To) {
			if err := s.stores.eachExpired(ctx, s.tenant, s.raw, m, sel, tr, s.add); err != nil {
				return err
			}
		}
	}
	return nil
}

// addHidden adds the tombstone's samples that retention hides but has not deleted yet, and warns if there are any.
func (s *survey) addHidden(ctx context.Context) error {
	stored, visible := s.view.Stored()
	isDownsampled := func(m *block.Manifest) bool { return !m.IsRaw() }
	raw := slices.DeleteFunc(slices.Clone(stored), isDownsampled)
	tr := s.tombstone.TimeRange()
	found := false
	for i, m := range stored {
		// visible[i] is m as queries see it. If it is the same manifest, retention hides nothing in the block.
		if m == visible[i] || !m.TimeRange().Overlaps(tr) {
			continue
		}
		for _, sel := range s.tombstone.Series {
			hidden := visible[i].Hidden(sel)
			if len(hidden) == 0 {
				continue
			}
			add := func(ls labels.Labels, first, last int64) {
				if slices.ContainsFunc(hidden, func(f block.Filter) bool { return f.Hides(ls) }) {
					found = true
					s.add(ls, first, last)
				}
			}
			var err error
			if isDownsampled(m) {
				err = s.stores.eachExpired(ctx, s.tenant, raw, m, sel, tr, add)
			} else {
				within := scan.Range{TimeRange: m.TimeRange().Intersect(tr), Manifest: m}
				err = s.stores.bucket.Reader().EachRaw(ctx, s.tenant, within, sel, add)
			}
			if err != nil {
				return err
			}
		}
	}
	if found {
		s.warnings.Add(errors.New("the deletion includes samples that have expired but are still stored; " +
			"reverting the retention rule will no longer restore them"))
	}
	return nil
}

// readVisible adds the series of sel that have raw samples in tr.
func (s *survey) readVisible(ctx context.Context, tr block.TimeRange, sel block.Selector) error {
	r := read{Scan: plan.Select(sel, plan.Usage{}, nil), tenant: s.tenant, mode: streamed, allReplicas: true}
	r.start, r.end = tr.From, tr.MaxTime()
	r.leavesBlocks = true
	visible, err := s.stores.open(ctx, r)
	if errors.Is(err, budget.ErrExceeded) { // So far, only the ingesters have been read, and they upload in time.
		return series.Errorf(series.Unavailable, "memory does not suffice to count the series of %s that are not "+
			"uploaded yet; retry later, or after POST /ingester/flush", sel)
	}
	if err != nil {
		return err
	}
	defer visible.Close()
	s.warnings.Merge(visible.annos)
	if err := s.readRecent(ctx, visible.Set); err != nil {
		return err
	}
	for _, sr := range visible.blocksToMerge(r.start, r.end) {
		if err := s.stores.bucket.Reader().EachRaw(ctx, s.tenant, sr, sel, s.add); err != nil {
			return err
		}
	}
	return nil
}

// textPerSymbolTable bounds the bytes of labels that a survey holds. A table keeps those of all series built with it.
const textPerSymbolTable = 4 << 20

// readRecent adds each series of set that has samples.
func (s *survey) readRecent(ctx context.Context, set *merge.Set) error {
	var it chunkenc.Iterator
	var builder source.LabelsBuilder
	all := set.Read(ctx, source.IDRange{})
	for text := 0; ; {
		if text > textPerSymbolTable {
			builder, text = source.LabelsBuilder{}, 0
		}
		next, err := all.Next()
		if err != nil {
			return err
		}
		if next == nil {
			_, err := set.Status()
			return err
		}

		merged, err := set.Samples(next.Copies)
		if err != nil {
			return err
		}
		it = merged.Iterator(it)
		if it.Next() != chunkenc.ValNone {
			first := it.AtT()
			last := first
			// Skip the samples that cannot extend the time range found so far. last is then too early for a series that
			// ends before s.last, which is harmless, because survey.add keeps only the maximum.
			for kind := it.Seek(max(first, s.last)); kind != chunkenc.ValNone; kind = it.Next() {
				last = it.AtT()
			}
			ls := builder.Build(next.Labels.List(nil))
			text += budget.LabelsSize(ls)
			s.add(ls, first, last)
		}
		if err := it.Err(); err != nil {
			return err
		}
		if err := ctx.Err(); err != nil {
			return err
		}
	}
}

// add records a series with samples at first and last (Unix ms). A series may be added several times.
func (s *survey) add(ls labels.Labels, first, last int64) {
	if s.skip != nil && s.skip(ls) {
		return
	}
	s.first = min(s.first, first)
	s.last = max(s.last, last)
	ls = labels.NewBuilder(ls).Del(s.replicaLabels...).Labels()
	s.addHash(ls.Hash())

	// The examples are the first series in label order, so a new one pushes the last out of a full list.
	i, found := slices.BinarySearchFunc(s.examples, ls, labels.Compare)
	if !found && i < maxPreviewExamples {
		kept := min(len(s.examples), maxPreviewExamples-1)
		own := cloneLabels(ls)
		s.examples = slices.Insert(s.examples[:kept], i, own)
	}
}

// cloneLabels returns a copy that, unlike that of Labels.Copy, keeps no strings of other series in memory.
func cloneLabels(ls labels.Labels) labels.Labels {
	builder := labels.NewScratchBuilder(ls.Len())
	ls.Range(func(l labels.Label) { builder.Add(strings.Clone(l.Name), strings.Clone(l.Value)) })
	return builder.Labels()
}
