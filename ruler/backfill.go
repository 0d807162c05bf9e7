package ruler

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// backfill computes recording rules over the past and writes their results to the bucket, one day at a time.
//
// Once a day has left the ingesters, a backfill rewrites it as one block with the new series in place of the old ones.
// That block has all sources of the day and one more, so it supersedes the day's blocks and their aggregates in the one
// step of uploading its manifest. Until then, old values cannot be removed, so it only adds a block with the steps at
// which a rule has no results.
type backfill struct {
	*Ruler
	tenant  string
	groups  []*rules.Group // Without alerts.
	force   bool           // Replace days that are up to date.
	lenient bool           // See rules.Replay.
}

// DayResult reports the backfill of one day.
type DayResult struct {
	Day     time.Time `json:"day"`
	Outcome Outcome   `json:"outcome"`
	Reason  string    `json:"reason,omitempty"`
	Samples int64     `json:"samples"`
}

// Outcome says what a backfill did to a day.
type Outcome string

// Outcomes.
const (
	Replaced  Outcome = "replaced"  // The rules' series were computed again.
	Filled    Outcome = "filled"    // Results were added where there were none.
	Unchanged Outcome = "unchanged" // There was nothing to do.
	Skipped   Outcome = "skipped"   // The day cannot be computed.
)

func (b *backfill) rules() (all []*rules.Rule) {
	for _, g := range b.groups {
		all = append(all, g.Rules...)
	}
	return all
}

// checkOwnership returns an error if the backfill would remove series that one of the tenant's other rules records.
func (b *backfill) checkOwnership() error {
	running, _ := b.Ruler.groups(b.tenant)
	for _, g := range running {
		if slices.ContainsFunc(b.groups, func(o *rules.Group) bool { return o.Name == g.Name }) {
			continue // The backfill has another version of this group.
		}
		for _, other := range g.Rules {
			same := func(r *rules.Rule) bool {
				return r.Name == other.Name && r.Output.String() == other.Output.String() && r.Expr.String() == other.Expr.String()
			}
			overlaps := func(r *rules.Rule) bool { return other.Output != nil && r.Output.Overlaps(other.Output) }
			if all := b.rules(); slices.ContainsFunc(all, overlaps) && !slices.ContainsFunc(all, same) {
				return series.Errorf(series.Invalid, "the backfill would replace %s, which group %q of %s also records; "+
					"backfill both groups together, or give their rules distinct labels", other.Output, g.Name, g.File)
			}
		}
	}
	return nil
}

// day backfills a whole day, up to the newest step that live evaluation has reached.
func (b *backfill) day(ctx context.Context, day block.TimeRange) (DayResult, error) {
	if b.settled(ctx, b.tenant, day) {
		return b.replace(ctx, day)
	}
	for _, g := range b.groups {
		day.To = min(day.To, b.opts.Now().Add(-g.Offset).UnixMilli())
	}
	res, err := b.fill(ctx, day)
	res.Reason = cmp.Or(res.Reason, "existing results are kept while ingesters hold samples of this day")
	return res, err
}

// settled reports whether all of a day's samples are in the bucket only, and the ruler will write no more of them.
func (r *Ruler) settled(ctx context.Context, tenant string, day block.TimeRange) bool {
	return r.opts.Now().Add(-r.cfg.CatchUpWindow).UnixMilli() >= day.To && r.opts.CheckIngesters(ctx, tenant, day.To) == nil
}

// fill adds results at the steps of tr at which their rule has none. tr must lie within one day.
func (b *backfill) fill(ctx context.Context, tr block.TimeRange) (res DayResult, err error) {
	res = DayResult{Day: time.UnixMilli(b.cfg.BlockRanges.Day(tr.From).From).UTC(), Outcome: Skipped}
	release, err := b.acquire(ctx)
	if err != nil {
		return res, err
	}
	defer release()
	if res.Reason, err = b.checkRetention(ctx, tr); err != nil || res.Reason != "" {
		return res, err
	}
	covered := map[*rules.Rule]map[int64]bool{}
	for _, g := range b.groups {
		for _, r := range g.Rules {
			if covered[r], err = b.coverage(ctx, r, rules.StepsIn(tr.From, tr.To-1, g.Interval)); err != nil {
				return res, err
			}
		}
	}
	// The model must not report GPUs as missing where their samples may still be on the way.
	head, err := b.compute(ctx, tr, 0, func(r *rules.Rule, m promql.Matrix) promql.Matrix {
		return rules.Filter(m, func(t int64) bool { return !covered[r][t] })
	})
	if err != nil {
		return res, err
	}
	defer head.close()
	if res.Outcome, res.Samples = Unchanged, head.samples; head.samples == 0 {
		return res, nil
	}
	in := build.Input{TSDBBlocks: []tsdb.BlockReader{head}, KeepReplicaLabels: b.opts.ReplicaLabels(b.tenant)}
	in.Sources = []ulid.ULID{b.sourceID(b.kind(false), nil)}
	span := b.cfg.BlockRanges.Base(head.MinTime())
	if head.MaxTime() >= span.To {
		span = b.cfg.BlockRanges.Day(tr.From)
	}
	in.From, in.To, res.Outcome = span.From, span.To, Filled
	return res, b.publish(ctx, head.dir, in, nil)
}

// coverage returns the steps whose preceding interval holds a result of the rule.
func (b *backfill) coverage(ctx context.Context, r *rules.Rule, steps rules.Steps) (map[int64]bool, error) {
	selector, covered := r.Output, map[int64]bool{}
	if r.Custom != nil {
		selector = r.Custom.Heartbeat
	}
	if steps.Len() == 0 {
		return covered, nil
	}
	interval := model.Duration(time.Duration(steps.Interval) * time.Millisecond)
	expr := fmt.Sprintf("count(count_over_time(%s[%s]))", selector, interval)
	m, err := b.query(ctx, rules.Query{Expr: expr, Steps: steps, Internal: true})
	for _, s := range m {
		for _, p := range s.Floats {
			covered[p.T] = true
		}
	}
	return covered, err
}

// errDayChanged means that a day got new blocks while it was being computed.
var errDayChanged = series.Errorf(series.Unavailable, "the day's blocks changed during the backfill; try again")

// replace rewrites a settled day with new results.
func (b *backfill) replace(ctx context.Context, day block.TimeRange) (res DayResult, err error) {
	res = DayResult{Day: time.UnixMilli(day.From).UTC(), Outcome: Skipped}
	release, err := b.acquire(ctx)
	if err != nil {
		return res, err
	}
	defer release()
	old, err := b.listDay(ctx, day)
	if err != nil {
		return res, err
	}
	id := b.sourceID(b.kind(true), old.inputs)
	if !b.force && slices.Equal(old.newestBackfill.Entropy(), id.Entropy()) {
		res.Outcome, res.Reason = Unchanged, "already computed with these rules and samples"
		return res, nil
	}
	if res.Reason, err = b.checkRetention(ctx, day); err != nil || res.Reason != "" {
		return res, err
	}
	if res.Reason = old.obstacle(); res.Reason != "" {
		return res, nil
	}
	produced := map[*rules.Rule]bool{}
	head, err := b.compute(ctx, day, math.MaxInt64, func(r *rules.Rule, m promql.Matrix) promql.Matrix {
		produced[r] = produced[r] || countValues(m) > 0
		return m
	})
	if err != nil {
		return res, err
	}
	defer head.close()
	mask := &block.Tombstone{ID: id, From: day.From, To: day.To, State: block.TombstoneCommitted}
	for _, r := range b.rules() {
		if mask.Series = append(mask.Series, block.Selector(r.Output)); r.Reads(r) && !produced[r] {
			res.Reason = fmt.Sprintf("rule %s only reads the series that it would replace", r.Name)
			return res, nil
		}
	}
	blocks := block.AttachTombstones(old.live, append(old.committed(), mask))
	masks := func(m *block.Manifest) bool { return slices.Contains(m.MaskingTombstones(nil), mask) }
	if res.Samples = head.samples; head.samples == 0 && !slices.ContainsFunc(blocks, masks) {
		res.Outcome, res.Reason = Unchanged, "the rules have no results"
		return res, nil
	}
	res.Outcome = Replaced
	return res, b.publish(ctx, head.dir, b.rewriteInput(day, head, blocks, id), func() error {
		current, err := b.listDay(ctx, day)
		if err == nil && (!slices.Equal(current.sources, old.sources) || len(current.committed()) != len(old.committed())) {
			return errDayChanged // The compactor could merge the old series back in.
		}
		return err
	})
}

// rewriteInput describes a block that merges the results with a day's blocks, as the compactor would.
func (b *backfill) rewriteInput(day block.TimeRange, head *results, blocks []*block.Manifest, id ulid.ULID) build.Input {
	in := build.Input{
		From: day.From, To: day.To, TSDBBlocks: []tsdb.BlockReader{head}, Sources: []ulid.ULID{id},
		KeepReplicaLabels: b.opts.ReplicaLabels(b.tenant), Now: b.opts.Now().UnixMilli(),
	}
	for _, m := range blocks {
		in.Blocks = append(in.Blocks, build.Block{Manifest: m, Reader: b.opts.Blocks.Reader(), Tenant: b.tenant})
		if in.Sources = append(in.Sources, m.Sources...); len(m.ReplicaLabels) > 0 {
			in.ReplicaLabels, in.KeepReplicaLabels = b.opts.ReplicaLabels(b.tenant), nil
		}
	}
	return in
}

func (b *backfill) acquire(ctx context.Context) (release func(), err error) {
	slot := b.replays.Request(fair.Reader(ctx))
	if err = slot.Wait(ctx); err == nil {
		err = b.building.Acquire(ctx, 1)
	}
	if err != nil {
		slot.Release()
		return nil, err
	}
	return func() { b.building.Release(1); slot.Release() }, nil
}

// checkRetention returns the reason why retention rules out computing a range, or "".
func (b *backfill) checkRetention(ctx context.Context, tr block.TimeRange) (reason string, err error) {
	if err := b.opts.Blocks.Sync(ctx, b.tenant); err != nil { // Queries must see all that the rewrite will.
		return "", err
	}
	_, visible, err := b.opts.Blocks.Stored(ctx, b.tenant)
	var raw, downsampled bool
	for _, m := range visible {
		if !m.TimeRange().Overlaps(tr) {
			continue
		}
		if raw, downsampled = raw || m.Resolution == 0, downsampled || m.Resolution != 0; m.Resolution != 0 {
			continue
		}
		for _, r := range b.rules() {
			for _, selector := range append(slices.Clip(r.Inputs), r.Output) {
				for _, s := range selector.ByMetric() {
					if len(m.Missing(s)) > 0 {
						return fmt.Sprintf("raw samples of %s have expired", s), err
					}
				}
			}
		}
	}
	if downsampled && !raw {
		reason = "the raw samples have expired"
	}
	return reason, err
}

// results is a temporary TSDB head.
type results struct {
	*tsdb.Head
	dir     string
	samples int64 // Without staleness markers.
}

func (h *results) close() { _, _ = h.Close(), os.RemoveAll(h.dir) }

// compute evaluates the rules over tr. filter may drop some results.
func (b *backfill) compute(
	ctx context.Context, tr block.TimeRange, linger time.Duration, filter func(*rules.Rule, promql.Matrix) promql.Matrix,
) (_ *results, err error) {
	h, opts := &results{}, tsdb.DefaultHeadOptions()
	if err := errors.Join(os.RemoveAll(b.cfg.Dir), os.MkdirAll(b.cfg.Dir, 0o777)); err != nil {
		return nil, err
	}
	h.dir, opts.ChunkDirRoot, opts.ChunkRange = b.cfg.Dir, b.cfg.Dir, 1<<40 // Any order among series is then allowed.
	opts.IsolationDisabled, opts.SamplesPerChunk, opts.StripeSize = true, 720, 256
	if h.Head, err = tsdb.NewHead(nil, nil, nil, nil, opts, nil); err != nil {
		return nil, err
	}
	if err = h.Init(math.MinInt64); err == nil {
		_, err = rules.Replay{
			Groups: b.groups, From: tr.From, To: tr.To - 1, Query: b.query, Linger: linger, Lenient: b.lenient,
			Filter: filter, Append: h.append,
		}.Run(ctx)
	}
	if err != nil {
		h.close()
		return nil, err
	}
	return h, nil
}

func (h *results) append(ctx context.Context, m promql.Matrix) error {
	h.samples += countValues(m)
	for _, s := range m {
		app, ref := h.Appender(ctx), storage.SeriesRef(0)
		var err error
		for floats, histograms := s.Floats, s.Histograms; err == nil && len(floats)+len(histograms) > 0; {
			if len(histograms) == 0 || len(floats) > 0 && floats[0].T < histograms[0].T {
				ref, err = app.Append(ref, s.Metric, floats[0].T, floats[0].F)
				floats = floats[1:]
			} else {
				ref, err = app.AppendHistogram(ref, s.Metric, histograms[0].T, nil, histograms[0].H)
				histograms = histograms[1:]
			}
		}
		if err = errors.Join(err, app.Commit()); err != nil {
			return fmt.Errorf("buffer %s: %w", s.Metric, err)
		}
	}
	return nil
}

func countValues(m promql.Matrix) (n int64) {
	for _, s := range m {
		n += int64(len(s.Histograms))
		for _, p := range s.Floats {
			if !value.IsStaleNaN(p.F) {
				n++
			}
		}
	}
	return n
}

// minFreeDisk is left free so that a backfill does not make an ingester on the same disk reject writes.
const minFreeDisk = 512 << 20

// publish writes and uploads a block. check, if set, is called just before the block becomes visible.
func (b *backfill) publish(ctx context.Context, dir string, in build.Input, check func() error) error {
	need := int64(minFreeDisk)
	for _, m := range in.Blocks {
		need += m.Bytes()
	}
	if free, err := disk.Free(dir); err == nil && free < need {
		return series.Errorf(series.Unavailable, "insufficient disk space in %s: %d bytes free, need %d", dir, free, need)
	}
	m, err := build.Write(ctx, build.Output{Dir: dir}, in)
	if err != nil {
		return fmt.Errorf("write block: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, catalog.MaxUploadDuration)
	defer cancel()
	for _, file := range m.Files() {
		if err := catalog.UploadFile(ctx, b.opts.Bucket, b.tenant, dir, file); err != nil {
			return err
		}
	}
	if check != nil {
		err = check()
	}
	if err == nil {
		err = catalog.Publish(ctx, b.opts.Bucket, b.tenant, m)
	}
	if err == nil {
		err = b.opts.Blocks.Sync(ctx, b.tenant) // The next day's rules read this one's results.
	}
	return err
}

// The ID of the source that a backfill adds to a day records what it has computed, so no other state is needed to
// resume. After its time, it has three bytes for its kind, four for the day's other sources and three for the rules.
const (
	kindRulesReplace = "RuR"
	kindRulesFill    = "RuF"
	kindModelReplace = "GpR"
	kindModelFill    = "GpF"
)

func (b *backfill) kind(replace bool) string {
	switch model := slices.ContainsFunc(b.groups, isModel); {
	case model && replace:
		return kindModelReplace
	case model:
		return kindModelFill
	case replace:
		return kindRulesReplace
	}
	return kindRulesFill
}

func kindOf(id ulid.ULID) string { return string(id[6:9]) }

func isBackfill(id ulid.ULID) bool {
	return slices.Contains([]string{kindRulesReplace, kindRulesFill, kindModelReplace, kindModelFill}, kindOf(id))
}

func hashSources(sources []ulid.ULID) [4]byte {
	sum := sha256.Sum256(fmt.Append(nil, sources))
	return [4]byte(sum[:4])
}

func (b *backfill) sourceID(kind string, inputs []ulid.ULID) (id ulid.ULID) {
	definitions := sha256.New()
	for _, g := range b.groups {
		fmt.Fprint(definitions, g.Fingerprint())
	}
	if inputs == nil { // Two fills must never have the same ID, or one would supersede the other.
		inputs = []ulid.ULID{ulid.Make()}
	}
	hash := hashSources(inputs)
	_ = id.SetTime(uint64(b.opts.Now().UnixMilli()))
	copy(id[6:], slices.Concat([]byte(kind), hash[:], definitions.Sum(nil)))
	return id
}

// storedDay describes the raw blocks of a day.
type storedDay struct {
	live       []*block.Manifest
	tombstones []*block.Tombstone // The active ones that overlap the day.
	// sources are sorted. inputs leaves out those that backfills and deletions have added, and is not nil.
	sources, inputs []ulid.ULID
	newestBackfill  ulid.ULID
}

// listDay reads the current state of a day from the bucket.
func (b *backfill) listDay(ctx context.Context, day block.TimeRange) (storedDay, error) {
	known, _, _ := b.opts.Blocks.Stored(ctx, b.tenant) // It only saves downloads.
	raw, err := catalog.List(ctx, b.opts.Bucket, b.tenant, known)
	if err != nil && (series.KindOf(err) != series.Corrupt || errors.Is(err, block.ErrUnsupportedVersion)) {
		return storedDay{}, err
	}
	tombstones, err := catalog.ListAllTombstones(ctx, b.opts.Bucket, b.tenant)
	return newStoredDay(day, catalog.Live(raw), tombstones), err
}

func newStoredDay(day block.TimeRange, live []*block.Manifest, tombstones []*block.Tombstone) storedDay {
	d := storedDay{live: block.Overlapping(live, day.From, day.To), inputs: []ulid.ULID{}}
	for _, m := range d.live {
		d.sources = append(d.sources, m.Sources...)
	}
	slices.SortFunc(d.sources, ulid.ULID.Compare)
	d.sources = slices.Compact(d.sources)
	for _, id := range d.sources {
		if isBackfill(id) {
			d.newestBackfill = id
		} else if !slices.ContainsFunc(tombstones, func(t *block.Tombstone) bool { return t.ID == id }) {
			d.inputs = append(d.inputs, id)
		}
	}
	for _, t := range tombstones {
		if t.State.Active() && t.TimeRange().Overlaps(day) {
			d.tombstones = append(d.tombstones, t)
		}
	}
	return d
}

// committed returns the tombstones that a rewrite may apply.
func (d storedDay) committed() []*block.Tombstone {
	pending := func(t *block.Tombstone) bool { return t.State != block.TombstoneCommitted }
	return slices.DeleteFunc(slices.Clone(d.tombstones), pending)
}

// obstacle returns the reason why the day cannot be rewritten now, or "".
func (d storedDay) obstacle() string {
	for _, m := range d.live {
		switch {
		case m.Err() != nil:
			return "a block of this day is corrupt"
		case len(d.live) > 1 && (len(m.ReplicaLabels) > 0 || !m.FullyRetained()):
			return "the day is waiting for the compactor" // Such merges need more than this day's raw blocks.
		}
	}
	for _, t := range d.tombstones {
		// Results computed without the deleted samples would be wrong if the deletion were canceled.
		if t.State == block.TombstonePending && slices.ContainsFunc(d.live, t.Masks) {
			return "a deletion that covers this day can still be canceled"
		}
	}
	return ""
}
