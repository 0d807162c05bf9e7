package ruler

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"math"
	"os"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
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
	lenient bool           // See rules.Replay.

	force        bool // Replace days that are up to date.
	allowRemoval bool // Skip checkRemoval.
}

// DayResult reports the backfill of one day.
type DayResult struct {
	Day     time.Time `json:"day"`
	Outcome Outcome   `json:"outcome"`
	Reason  string    `json:"reason,omitempty"`
	Samples int64     `json:"samples"`

	refused bool // The day was skipped because of checkRemoval, so waiting will not help.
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

// reach returns how far the rules read before a step, apart from the lookback delta, in milliseconds.
func (b *backfill) reach() (ms int64) {
	for _, r := range b.rules() {
		ms = max(ms, r.Reach().Milliseconds())
	}
	return ms
}

func (b *backfill) hasModel() bool { return slices.ContainsFunc(b.groups, isModel) }

// checkOwnership returns an error if the backfill would remove series that one of the tenant's other rules records.
func (b *backfill) checkOwnership() error {
	running, _ := b.Ruler.groups(b.tenant)
	all := b.rules()
	for _, g := range running {
		// The backfill may have another version of this group. The file's name counts only if the group's is ambiguous.
		ambiguous := slices.ContainsFunc(running, func(o *rules.Group) bool { return o != g && o.Name == g.Name })
		if slices.ContainsFunc(b.groups, func(o *rules.Group) bool {
			return o.Name == g.Name && isModel(o) == isModel(g) && (!ambiguous || path.Base(o.File) == g.File)
		}) {
			continue
		}
		for _, other := range g.Recording().Rules {
			same := func(r *rules.Rule) bool {
				return r.Output.String() == other.Output.String() && r.Text() == other.Text()
			}
			overlaps := func(r *rules.Rule) bool { return r.Output.Overlaps(other.Output) }
			if slices.ContainsFunc(all, overlaps) && !slices.ContainsFunc(all, same) {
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
	res.Reason = cmp.Or(res.Reason, "existing results are kept while ingesters may hold samples of this day")
	return res, err
}

// settled reports whether all of a day's samples are in the bucket only, and the ruler will write no more of them.
func (r *Ruler) settled(ctx context.Context, tenant string, day block.TimeRange) bool {
	ended := r.opts.Now().Add(-r.cfg.CatchUpWindow).UnixMilli() >= day.To
	return ended && r.opts.CheckIngesters(ctx, tenant, day.To) == nil
}

// fill adds results at the steps of tr at which their rule has none. tr must lie within one day.
func (b *backfill) fill(ctx context.Context, tr block.TimeRange) (res DayResult, err error) {
	res = DayResult{Day: time.UnixMilli(b.cfg.BlockRanges.Day(tr.From).From).UTC(), Outcome: Skipped}
	release, err := b.acquire(ctx)
	if err != nil {
		return res, err
	}
	defer release()
	if res.Reason, err = b.syncAndCheckRetention(ctx, tr); err != nil || res.Reason != "" {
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
	// The model does not linger, because it must not report GPUs as missing whose samples may still be on the way. It
	// starts early to see their last samples. Otherwise each fill would take them for present a while longer.
	computed := tr
	if b.hasModel() {
		computed.From -= (20 * time.Minute).Milliseconds()
	}
	head, err := b.compute(ctx, computed, 0, func(r *rules.Rule, m promql.Matrix) promql.Matrix {
		return rules.Filter(m, func(p promql.FPoint) bool { return p.T >= tr.From && !covered[r][p.T] })
	})
	if err != nil {
		return res, err
	}
	defer head.close()
	if res.Outcome, res.Samples = Unchanged, head.samples; head.samples == 0 {
		return res, nil
	}
	in := build.Input{TSDBBlocks: []tsdb.BlockReader{head}, KeepReplicaLabels: b.opts.ReplicaLabels(b.tenant)}
	record := b.newRecord("")
	in.Sources = []ulid.ULID{record.Source}
	in.Backfills = []block.Backfill{record}
	span := b.cfg.BlockRanges.Base(head.MinTime())
	if head.MaxTime() >= span.To {
		span = b.cfg.BlockRanges.Day(tr.From)
	}
	in.From, in.To = span.From, span.To
	res.Outcome = Filled
	_, err = b.publish(ctx, head.dir, in, func() error {
		if reason, err := b.syncAndCheckRetention(ctx, tr); reason == "" {
			return err
		}
		return errDayChanged
	})
	return res, err
}

// maxStepLength is the longest earlier interval that coverage allows for.
const maxStepLength = time.Hour

// coverage returns the steps for which a rule has a result. A result of the model covers the whole interval with which
// it was recorded, so that shortening the interval does not book the past a second time.
func (b *backfill) coverage(ctx context.Context, r *rules.Rule, steps rules.Steps) (map[int64]bool, error) {
	if r.Custom == nil || steps.Len() == 0 {
		return b.stepsWith(ctx, r.Output, steps)
	}
	covered, err := b.stepsWith(ctx, r.Custom.Heartbeat, steps)
	if err != nil || len(covered) == steps.Len() {
		return covered, err
	}
	ahead := steps
	ahead.End += maxStepLength.Milliseconds() / steps.Interval * steps.Interval
	expr := fmt.Sprintf("max(max_over_time(%s[%dms])) * 1000", r.Custom.StepLength, steps.Interval)
	m, err := b.query(ctx, rules.Query{Expr: expr, Steps: ahead, Internal: true})
	for _, s := range m {
		for _, p := range s.Floats {
			for t := p.T - steps.Interval; t >= max(steps.Start, p.T-int64(p.F)+steps.Interval); t -= steps.Interval {
				covered[t] = true
			}
		}
	}
	return covered, err
}

// stepsWith returns the steps whose preceding interval holds a sample of the selector.
func (b *backfill) stepsWith(ctx context.Context, selector rules.Selector, steps rules.Steps) (map[int64]bool, error) {
	found := map[int64]bool{}
	if steps.Len() == 0 {
		return found, nil
	}
	expr := fmt.Sprintf("count(count_over_time(%s[%dms]))", selector, steps.Interval)
	m, err := b.query(ctx, rules.Query{Expr: expr, Steps: steps, Internal: true})
	for _, s := range m {
		for _, p := range s.Floats {
			found[p.T] = true
		}
	}
	return found, err
}

// errDayChanged means that a day's blocks, deletions or retention changed while it was being computed.
var errDayChanged = series.Errorf(series.Unavailable, "the day's data changed during the backfill; try again")

// replace rewrites a settled day with new results.
func (b *backfill) replace(ctx context.Context, day block.TimeRange) (res DayResult, err error) {
	w := &rewrite{backfill: b, day: day, stale: b.force}
	for range 3 {
		if res, err = w.try(ctx); !errors.Is(err, errDayChanged) {
			break
		}
	}
	return res, err
}

// rewrite holds the state of replace between attempts.
type rewrite struct {
	*backfill
	day   block.TimeRange
	stale bool // The day must be rewritten, whatever its sources say.
	// outrun names the block of an earlier attempt if another rewrite of the same blocks was published beside it. That
	// block holds the series that the other one has replaced, so it is superseded without being read.
	outrun string
}

func (w *rewrite) try(ctx context.Context) (res DayResult, err error) {
	res = DayResult{Day: time.UnixMilli(w.day.From).UTC(), Outcome: Skipped}
	release, err := w.acquire(ctx)
	if err != nil {
		return res, err
	}
	defer release()
	old, err := w.listDay(ctx, w.day)
	if err != nil {
		return res, err
	}
	record := w.newRecord(hashSources(old.inputs))
	latest := old.latestChange()
	if !w.stale && latest.Rules == record.Rules && latest.Inputs == record.Inputs {
		res.Outcome, res.Reason = Unchanged, "already computed with these rules and samples"
		return res, nil
	}
	// Keep the order of changes if clocks disagree.
	_ = record.Source.SetTime(max(record.Source.Time(), latest.Source.Time()+1))
	if res.Reason, err = w.syncAndCheckRetention(ctx, w.day); err != nil || res.Reason != "" {
		return res, err
	}
	if res.Reason = old.obstacle(); res.Reason != "" {
		return res, nil
	}
	made := map[*rules.Rule]*output{}
	for _, r := range w.rules() {
		made[r] = &output{series: map[uint64]bool{}, observed: map[int64]bool{}}
	}
	// No backlog can arrive for a settled day, so the model accounts for silent GPUs until they leave the inventory.
	head, err := w.compute(ctx, w.day, math.MaxInt64, func(r *rules.Rule, m promql.Matrix) promql.Matrix {
		made[r].add(r, m)
		return m
	})
	if err != nil {
		return res, err
	}
	defer head.close()
	mask := &block.Tombstone{ID: record.Source, From: w.day.From, To: w.day.To, State: block.TombstoneCommitted}
	for _, r := range w.rules() {
		mask.Series = append(mask.Series, block.Selector(r.Output))
	}
	blocks := slices.DeleteFunc(slices.Clone(old.live), func(m *block.Manifest) bool { return m.Name() == w.outrun })
	blocks = block.AttachTombstones(blocks, append(old.committed(), mask))
	masks := func(m *block.Manifest) bool { return slices.Contains(m.MaskingTombstones(nil), mask) }
	if removes := slices.ContainsFunc(blocks, masks); !removes && head.samples == 0 {
		res.Outcome, res.Reason = Unchanged, "the rules have no results"
		return res, nil
	} else if removes && !w.allowRemoval {
		if res.Reason, err = w.checkRemoval(ctx, made); err != nil || res.Reason != "" {
			res.refused = true
			return res, err
		}
	}
	res.Outcome, res.Samples = Replaced, head.samples
	sources := append(slices.Clip(old.sources), record.Source)
	for _, t := range old.committed() { // They must not mask the results, even if they mask no block.
		sources = append(sources, t.ID)
	}
	in := w.input(head, blocks, sources)
	in.Backfills = append(slices.Clip(old.backfills), record)
	return res, w.commit(ctx, head.dir, old, in)
}

// commit publishes the day's new block. A block that appears beside it may hold the old series, and the compactor would
// merge them back in. Of two writers that list the day after publishing, at least one sees the other.
func (w *rewrite) commit(ctx context.Context, dir string, old storedDay, in build.Input) error {
	m, err := w.publish(ctx, dir, in, func() error {
		reason, err := w.syncAndCheckRetention(ctx, w.day)
		current, listErr := w.listDay(ctx, w.day)
		if err = errors.Join(err, listErr); err == nil && (reason != "" || !current.equal(old)) {
			return errDayChanged
		}
		return err
	})
	if err != nil {
		return err
	}
	current, err := w.listDay(ctx, w.day)
	for _, o := range current.live {
		if m.Supersedes(o) || o.Supersedes(m) {
			continue
		}
		if w.stale, err = true, errDayChanged; o.TimeRange() == w.day && o.SupersedesAll(old.live) {
			w.outrun = m.Name()
		}
	}
	return err
}

// output summarizes the results of a rule for one day.
type output struct {
	series   map[uint64]bool // By the hash of their labels, without the name.
	observed map[int64]bool  // The steps that match rules.Custom.Observed.
}

func (o *output) add(r *rules.Rule, m promql.Matrix) {
	for i, s := range m {
		if countValues(m[i:i+1]) > 0 {
			hash, _ := s.Metric.HashWithoutLabels(nil)
			o.series[hash] = true
		}
		if r.Custom != nil && r.Custom.Observed.Matches(s.Metric) {
			for _, p := range s.Floats {
				if !value.IsStaleNaN(p.F) {
					o.observed[p.T] = true
				}
			}
		}
	}
}

// checkRemoval returns the reason why replacing the stored series may destroy what cannot be computed again, or "".
// Storage does not record who wrote a series, nor whether the inputs of a result were imported with it or still exist.
func (w *rewrite) checkRemoval(ctx context.Context, made map[*rules.Rule]*output) (reason string, err error) {
	const advice = "; use --allow-removal to replace them anyway"
	for _, g := range w.groups {
		for _, r := range g.Rules {
			// The model's tracker vouches for its other rules, some of which have results only during a fault.
			if r.Custom != nil || len(made[r].series) == 0 && !isModel(g) {
				selector := r.Output
				if r.Custom != nil {
					selector = r.Custom.Observed
				}
				stored, err := w.stepsWith(ctx, selector, rules.StepsIn(w.day.From, w.day.To-1, g.Interval))
				lost := time.Duration(len(stored)-len(made[r].observed)) * g.Interval
				if err != nil || lost > 0 && r.Custom == nil || lost > linger {
					return fmt.Sprintf("rule %s has no results where it has stored series%s", r.Name, advice), err
				}
			}
			if strings.Contains(r.Name, ":") && !r.Reads(r) {
				continue // By convention, only recording rules use such names.
			}
			scraped := append(slices.Clip(r.Output), labels.MustNewMatcher(labels.MatchNotEqual, model.InstanceLabel, ""))
			expr := fmt.Sprintf("count_over_time(%s[%dms])", scraped, w.day.To-w.day.From)
			stored, err := w.query(ctx, rules.Query{Expr: expr, Steps: rules.At(w.day.To - 1), Internal: true})
			if err != nil {
				return "", err
			}
			for _, s := range stored {
				hash, _ := s.Metric.HashWithoutLabels(nil)
				computes := func(o *rules.Rule) bool { return o.Name == r.Name && made[o].series[hash] }
				if r.Reads(r) || !slices.ContainsFunc(w.rules(), computes) {
					return fmt.Sprintf("series such as %s%s look scraped, not recorded%s", r.Name, s.Metric, advice), nil
				}
			}
		}
	}
	return "", nil
}

// input describes a block that merges the results with a day's blocks, as the compactor would.
func (w *rewrite) input(head *results, blocks []*block.Manifest, sources []ulid.ULID) build.Input {
	in := build.Input{
		From: w.day.From, To: w.day.To, TSDBBlocks: []tsdb.BlockReader{head}, Sources: sources,
		KeepReplicaLabels: w.opts.ReplicaLabels(w.tenant), Now: w.opts.Now().UnixMilli(),
	}
	for _, m := range blocks {
		in.Blocks = append(in.Blocks, build.Block{Manifest: m, Reader: w.opts.Blocks.Reader(), Tenant: w.tenant})
		if len(m.ReplicaLabels) > 0 {
			in.ReplicaLabels, in.KeepReplicaLabels = w.opts.ReplicaLabels(w.tenant), nil
		}
	}
	return in
}

func (b *backfill) acquire(ctx context.Context) (release func(), err error) {
	slot := b.backfills.Request(fair.Reader(ctx))
	if err = slot.Wait(ctx); err == nil {
		err = b.building.Acquire(ctx, 1)
	}
	if err != nil {
		slot.Release()
		return nil, err
	}
	return func() {
		b.building.Release(1)
		slot.Release()
	}, nil
}

// syncAndCheckRetention lets queries see all blocks that have been listed, and calls checkRetention.
func (b *backfill) syncAndCheckRetention(ctx context.Context, tr block.TimeRange) (reason string, err error) {
	if err := b.opts.Blocks.Sync(ctx, b.tenant); err != nil {
		return "", err
	}
	_, visible, err := b.opts.Blocks.Stored(ctx, b.tenant)
	return b.checkRetention(visible, tr), err
}

// checkRetention returns the reason why retention rules out computing a range, or "". visible are the tenant's raw and
// downsampled blocks as queries see them.
func (b *backfill) checkRetention(visible []*block.Manifest, tr block.TimeRange) (reason string) {
	var raw, downsampled bool
	earliest := tr.From - b.reach()
	for _, m := range visible {
		within := m.TimeRange().Overlaps(tr)
		raw, downsampled = raw || within && m.Resolution == 0, downsampled || within && m.Resolution != 0
		if m.Resolution != 0 || m.FullyRetained() || m.To <= earliest || m.From >= tr.To {
			continue
		}
		for _, r := range b.rules() {
			var needed []rules.Selector
			// Short ranges must not rule out the oldest day that has raw samples.
			if reach := r.Reach(); within || reach > time.Hour && m.To > tr.From-reach.Milliseconds() {
				needed = slices.Clip(r.Inputs)
			}
			// The compactor keeps the old aggregates of a whole metric if any of its series may have expired.
			if name := r.Output[:1]; within {
				needed = append(needed, name)
			}
			for _, selector := range needed {
				for _, s := range selector.ByMetric() {
					if len(m.Missing(s)) > 0 {
						return fmt.Sprintf("raw samples of %s have expired", s)
					}
				}
			}
		}
	}
	if downsampled && !raw {
		return "the raw samples have expired"
	}
	return ""
}

// results is a temporary TSDB head.
type results struct {
	*tsdb.Head
	dir     string
	samples int64 // Without staleness markers.
}

func (h *results) close() { _, _ = h.Close(), os.RemoveAll(h.dir) }

// computeTimeout limits how long a tenant's own rules keep the other backfills waiting, for one day of results.
const computeTimeout = time.Hour

// compute evaluates the rules over tr. filter may drop some results.
func (b *backfill) compute(
	ctx context.Context, tr block.TimeRange, linger time.Duration, filter func(*rules.Rule, promql.Matrix) promql.Matrix,
) (_ *results, err error) {
	if !b.hasModel() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, computeTimeout,
			invalid("computing one day takes longer than %s", computeTimeout))
		defer cancel()
	}
	h := &results{dir: b.cfg.Dir}
	opts := tsdb.DefaultHeadOptions()
	if err := errors.Join(os.RemoveAll(b.cfg.Dir), os.MkdirAll(b.cfg.Dir, 0o777)); err != nil {
		return nil, err
	}
	opts.ChunkDirRoot = h.dir
	opts.ChunkRange = 1 << 40 // Any order among series is then allowed.
	opts.IsolationDisabled = true
	opts.SamplesPerChunk = 720
	opts.StripeSize = 256
	if h.Head, err = tsdb.NewHead(nil, nil, nil, nil, opts, nil); err != nil {
		return nil, err
	}
	if err = h.Init(math.MinInt64); err == nil {
		_, err = rules.Replay{
			Groups: b.groups, From: tr.From, To: tr.To - 1, Query: b.query, Linger: linger, Lenient: b.lenient,
			Filter: filter, Append: h.append, MaxBytes: b.maxResultBytes(),
		}.Run(ctx)
	}
	if err != nil {
		h.close()
		return nil, cmp.Or(context.Cause(ctx), err)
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

// publish writes and uploads a block. It calls check just before the block becomes visible.
func (b *backfill) publish(
	ctx context.Context, dir string, in build.Input, check func() error,
) (*block.Manifest, error) {
	need := int64(minFreeDisk)
	for _, m := range in.Blocks {
		need += m.Bytes()
	}
	if free, err := disk.Free(dir); err == nil && free < need {
		return nil, series.Errorf(series.Unavailable,
			"insufficient disk space in %s: %d bytes free, need %d", dir, free, need)
	}
	m, err := build.Write(ctx, build.Output{Dir: dir}, in)
	if err != nil {
		return nil, fmt.Errorf("write block: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, catalog.MaxUploadDuration)
	defer cancel()
	for _, file := range m.Files() {
		if err := catalog.UploadFile(ctx, b.opts.Bucket, b.tenant, dir, file); err != nil {
			return nil, err
		}
	}
	if err := check(); err != nil {
		return nil, err
	}
	if err := catalog.Publish(ctx, b.opts.Bucket, b.tenant, m); err != nil {
		return nil, err
	}
	return m, b.opts.Blocks.Sync(ctx, b.tenant) // The next day's rules read this one's results.
}

// newRecord describes a backfill that happens now; see block.Backfill for inputs.
func (b *backfill) newRecord(inputs string) block.Backfill {
	definitions := sha256.New()
	for _, g := range b.groups {
		fmt.Fprint(definitions, g.Fingerprint())
	}
	return block.Backfill{
		Source: ulid.MustNew(ulid.Timestamp(b.opts.Now()), rand.Reader),
		Model:  b.hasModel(),
		Rules:  fmt.Sprintf("%.8x", definitions.Sum(nil)),
		Inputs: inputs,
	}
}

func hashSources(sources []ulid.ULID) string {
	h := sha256.New()
	for _, id := range sources {
		h.Write(id[:])
	}
	return fmt.Sprintf("%.8x", h.Sum(nil))
}

// storedDay describes the raw blocks of a day.
type storedDay struct {
	live       []*block.Manifest
	tombstones []*block.Tombstone // Those that overlap the day, in any state.
	sources    []ulid.ULID        // Sorted.
	backfills  []block.Backfill
	// inputs are the sorted sources of this day and of the earlier ones that its results depend on, without those that
	// backfills and deletions have added.
	inputs []ulid.ULID
}

// listDay reads the current state of a day from the bucket.
func (b *backfill) listDay(ctx context.Context, day block.TimeRange) (storedDay, error) {
	known, _, _ := b.opts.Blocks.Stored(ctx, b.tenant) // It only saves downloads.
	raw, err := catalog.List(ctx, b.opts.Bucket, b.tenant, known)
	if err != nil && (series.KindOf(err) != series.Corrupt || errors.Is(err, block.ErrUnsupportedVersion)) {
		return storedDay{}, err
	}
	tombstones, err := catalog.ListAllTombstones(ctx, b.opts.Bucket, b.tenant)
	return b.storedDay(day, catalog.Live(raw), tombstones), err
}

func (b *backfill) storedDay(day block.TimeRange, live []*block.Manifest, tombstones []*block.Tombstone) storedDay {
	reach := b.reach() + 1 // The lookback reaches into the previous day.
	if b.hasModel() {
		reach = max(reach, b.cfg.GPU.Expiry.Milliseconds()) // So does the inventory.
	}
	d := storedDay{live: block.Overlapping(live, day.From, day.To)}
	d.sources, d.backfills = sourcesOf(d.live)
	inputs, backfills := sourcesOf(block.Overlapping(live, day.From-reach, day.To))
	d.inputs = slices.DeleteFunc(inputs, func(id ulid.ULID) bool {
		return slices.ContainsFunc(backfills, func(r block.Backfill) bool { return r.Source == id }) ||
			slices.ContainsFunc(tombstones, func(t *block.Tombstone) bool { return t.ID == id })
	})
	for _, t := range tombstones {
		if t.TimeRange().Overlaps(day) {
			d.tombstones = append(d.tombstones, t)
		}
	}
	return d
}

// sourcesOf returns the sorted sources of the blocks, and the records of those that backfills have added.
func sourcesOf(blocks []*block.Manifest) (sources []ulid.ULID, backfills []block.Backfill) {
	for _, m := range blocks {
		sources = append(sources, m.Sources...)
		backfills = append(backfills, m.Backfills...)
	}
	slices.SortFunc(sources, ulid.ULID.Compare)
	return slices.Compact(sources), backfills
}

func (d storedDay) equal(o storedDay) bool {
	same := func(a, b *block.Tombstone) bool { return a.ID == b.ID && a.State == b.State }
	return slices.Equal(d.sources, o.sources) && slices.EqualFunc(d.tombstones, o.tombstones, same)
}

// latestChange returns the day's latest backfill or deletion, or zero. For a deletion, it sets only Source.
func (d storedDay) latestChange() block.Backfill {
	changes := append([]block.Backfill{{}}, d.backfills...)
	for _, t := range d.tombstones {
		if t.State != block.TombstoneCanceled {
			changes = append(changes, block.Backfill{Source: t.ID})
		}
	}
	return slices.MaxFunc(changes, func(a, b block.Backfill) int { return a.Source.Compare(b.Source) })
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
		if t.State == block.TombstonePending && (len(d.live) == 0 || slices.ContainsFunc(d.live, t.Masks)) {
			return "a deletion that covers this day can still be canceled"
		}
	}
	return ""
}
