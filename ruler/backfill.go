package ruler

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// backfill computes recording rules over the past, whether on request or after late samples. It publishes the results
// as a block with a block.Replacement, which hides the old ones wherever they are.
type backfill struct {
	*Ruler
	tenant string
	groups []*rules.Group // Without alerts.

	allowRemoval bool // Skip checkRemoval.
	// automatic is set if nobody has asked for the backfill. If a rule fails, or if others may write its series too, it
	// then only adds to them. shared says that others do; see also findShared.
	automatic, shared bool
}

// DayResult reports the backfill of one day, or of a part of it.
type DayResult struct {
	Day     time.Time `json:"day"`
	Outcome Outcome   `json:"outcome"`
	Reason  string    `json:"reason,omitempty"`
	Samples int64     `json:"samples"`

	diverged bool // See block.Replacement.
}

// Outcome says what a backfill did to a day.
type Outcome string

// Outcomes.
const (
	Replaced  Outcome = "replaced"  // The rules' series were computed again.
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
	for _, g := range b.groups {
		day.To = min(day.To, b.opts.Now().Add(-g.Offset).UnixMilli())
	}
	return b.replace(ctx, day)
}

// errChanged means that deletions, retention or other results changed while a range was being computed.
var errChanged = series.Errorf(series.Unavailable, "the data changed during the backfill; try again")

// replace computes the steps in tr, which must lie within one day.
func (b *backfill) replace(ctx context.Context, tr block.TimeRange) (res DayResult, err error) {
	res = DayResult{Day: time.UnixMilli(b.cfg.BlockRanges.Day(tr.From).From).UTC(), Outcome: Unchanged}
	if tr.From >= tr.To {
		return res, nil
	}
	gate := b.backfills
	if slices.ContainsFunc(b.groups, isModel) {
		gate = b.modelBackfills
	}
	slot := gate.Request(fair.Reader(ctx))
	defer slot.Release()
	if err := slot.Wait(ctx); err != nil {
		return res, err
	}
	for range 3 {
		if err = b.try(ctx, tr, &res); !errors.Is(err, errChanged) {
			break
		}
	}
	return res, err
}

func (b *backfill) try(ctx context.Context, tr block.TimeRange, res *DayResult) error {
	res.Outcome = Skipped
	masks, reason, err := b.inspect(ctx, tr)
	if res.Reason = reason; err != nil || reason != "" {
		return err
	}
	made, err := b.compute(ctx, tr)
	if err != nil {
		return err
	}
	defer made.close()
	removes, reason, err := b.checkRemoval(ctx, tr, made)
	if res.Reason = reason; err != nil || reason != "" {
		return err
	}
	if !removes && made.samples == 0 {
		res.Outcome, res.Reason = Unchanged, "the rules have no results"
		return nil
	}
	replacement, err := b.newReplacement(ctx, tr, made)
	if err != nil {
		return err
	}
	res.Outcome, res.Samples = Replaced, made.samples
	res.diverged = replacement.Diverged
	return b.publish(ctx, made, replacement, masks)
}

// reasonDeletion rules out a range for now. Results that lack the deleted samples would be wrong after a cancellation.
const reasonDeletion = "a deletion of the rules' inputs or results can still be canceled"

// inspect lists the tenant's blocks again. It returns the IDs of the tombstones and replacements that would mask the
// results, and the reason why tr cannot be computed, if there is one.
func (b *backfill) inspect(ctx context.Context, tr block.TimeRange) (masks []ulid.ULID, reason string, err error) {
	if err := b.opts.Blocks.Sync(ctx, b.tenant); err != nil {
		return nil, "", err
	}
	stored, visible, err := b.opts.Blocks.Stored(ctx, b.tenant)
	if err != nil {
		return nil, "", err
	}
	reason = b.checkRetention(visible, tr)
	tombstones := b.opts.Blocks.Tombstones(b.tenant, tr.From, tr.To-1)
	for _, r := range block.Replacements(stored...) {
		tombstones = append(tombstones, r.Tombstone())
	}
	for _, t := range tombstones {
		selects := func(s rules.Selector) bool {
			return slices.ContainsFunc(t.Series, func(o block.Selector) bool { return s.Overlaps(rules.Selector(o)) })
		}
		for _, r := range b.rules() {
			switch {
			case !t.TimeRange().Overlaps(tr):
			case t.State == block.TombstonePending && (selects(r.Output) || slices.ContainsFunc(r.Inputs, selects)):
				reason = cmp.Or(reason, reasonDeletion)
			case selects(r.Output):
				masks = append(masks, t.ID)
			}
		}
	}
	slices.SortFunc(masks, ulid.ULID.Compare)
	return slices.Compact(masks), reason, nil
}

// checkRetention returns the reason why retention rules out computing a range, or "". visible are the tenant's raw and
// downsampled blocks as queries see them.
func (b *backfill) checkRetention(visible []*block.Manifest, tr block.TimeRange) (reason string) {
	var raw, downsampled bool
	for _, m := range visible {
		within := m.TimeRange().Overlaps(tr)
		raw, downsampled = raw || within && m.Resolution == 0, downsampled || within && m.Resolution != 0
		if m.Resolution != 0 || m.FullyRetained() || m.From >= tr.To {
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

// results holds the output of a backfill in a temporary TSDB head, which keeps its full chunks on disk.
type results struct {
	*tsdb.Head
	dir     string
	samples int64 // Without staleness markers.
	errors  map[*rules.Rule]error

	// These describe the results of the tenant's own groups: the label names by metric, and the hashes of the series in
	// the range and at the step before it.
	labelNames     map[string]map[string]bool
	series, before map[uint64]bool
	// These describe the results of a custom rule; see rules.Custom.
	custom   *rules.Custom
	observed int    // The number of steps.
	lastStep int64  // In Unix milliseconds.
	state    uint64 // At lastStep; see hashState.
}

func (h *results) close() { _, _ = h.Close(), os.RemoveAll(h.dir) }

// computeTimeout limits how long a tenant's own rules keep the other backfills waiting, for one day of results.
const computeTimeout = time.Hour

// compute evaluates the rules over tr.
func (b *backfill) compute(ctx context.Context, tr block.TimeRange) (_ *results, err error) {
	h := &results{
		errors: map[*rules.Rule]error{}, labelNames: map[string]map[string]bool{},
		series: map[uint64]bool{}, before: map[uint64]bool{},
	}
	if i := slices.IndexFunc(b.groups, isModel); i >= 0 {
		h.custom, h.lastStep = b.groups[i].Custom(), rules.StepsIn(tr.From, tr.To-1, b.groups[i].Interval).End
	} else {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, computeTimeout,
			invalid("computing one day takes longer than %s", computeTimeout))
		defer cancel()
	}
	h.dir = filepath.Join(b.cfg.Dir, b.newID().String())
	if h.Head, err = build.NewHead(h.dir); err != nil {
		return nil, errors.Join(err, os.RemoveAll(h.dir))
	}
	replay := rules.Replay{
		Groups: b.groups, From: tr.From, To: tr.To - 1, Query: b.queryBehindModel, Append: h.append,
		MaxBytes: b.maxResultBytes(), Before: h.addBefore,
	}
	if b.automatic {
		replay.OnError = func(r *rules.Rule, err error) { h.errors[r] = err }
	}
	if _, err = replay.Run(ctx); err == nil && h.custom != nil {
		err = h.errors[b.groups[0].Rules[0]] // An automatic backfill has one group.
	}
	if err != nil {
		h.close()
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	return h, nil
}

// queryBehindModel makes an automatic backfill wait for the current step of the tenant's GPU model. On a busy machine,
// it would otherwise delay alerts, and the steps that are missed would have to be computed again in turn.
func (b *backfill) queryBehindModel(ctx context.Context, q rules.Query) (promql.Matrix, error) {
	b.mu.Lock()
	live := b.runners[modelID(b.tenant)]
	b.mu.Unlock()
	for b.automatic && live != nil && live.evaluating.Load() {
		if !sleep(ctx, 50*time.Millisecond) {
			return nil, ctx.Err()
		}
	}
	return b.query(ctx, q)
}

func (h *results) addBefore(m promql.Matrix) {
	for i := 0; i < len(m) && h.custom == nil; i++ {
		h.before[m[i].Metric.Hash()] = true
	}
}

// describe notes a series of the results.
func (h *results) describe(s promql.Series) {
	n := countValues(s)
	h.samples += int64(n)
	switch name := s.Metric.Get(model.MetricNameLabel); {
	case n == 0:
	case !gpu.Reserved(name):
		if h.series[s.Metric.Hash()] = true; h.labelNames[name] == nil {
			h.labelNames[name] = map[string]bool{}
		}
		s.Metric.Range(func(l labels.Label) { h.labelNames[name][l.Name] = true })
	case h.custom.Observed.Matches(s.Metric):
		h.observed += n
	}
}

// hashState combines the labels of the series that match and have a value at a step, in any order.
func hashState(m promql.Matrix, selector rules.Selector, step int64) (sum uint64) {
	for _, s := range m {
		if n := len(s.Floats) - 1; n >= 0 && s.Floats[n].T == step && !value.IsStaleNaN(s.Floats[n].F) &&
			selector.Matches(s.Metric) {
			sum += s.Metric.Hash()
		}
	}
	return sum
}

func (h *results) append(ctx context.Context, m promql.Matrix) error {
	if h.custom != nil {
		h.state += hashState(m, h.custom.State, h.lastStep)
	}
	for _, s := range m {
		h.describe(s)
	}
	return build.Append(ctx, h.Head, m)
}

func countValues(s promql.Series) int {
	n := len(s.Histograms)
	for _, p := range s.Floats {
		if !value.IsStaleNaN(p.F) {
			n++
		}
	}
	return n
}

// stored returns the last sample in tr of each series of a selector.
func (b *backfill) stored(ctx context.Context, selector rules.Selector, tr block.TimeRange) (promql.Matrix, error) {
	expr := fmt.Sprintf("last_over_time(%s[%dms])", selector, tr.To-tr.From)
	return b.query(ctx, rules.Query{Expr: expr, Steps: rules.At(tr.To - 1), Internal: true})
}

// countSteps returns the number of steps in tr whose preceding interval holds a sample of the selector.
func (b *backfill) countSteps(ctx context.Context, s rules.Selector, steps rules.Steps) (int, error) {
	if steps.Len() == 0 {
		return 0, nil
	}
	expr := fmt.Sprintf("count(count_over_time(%s[%dms]))", s, steps.Interval)
	m, err := b.query(ctx, rules.Query{Expr: expr, Steps: steps, Internal: true})
	return m.TotalSamples(), err
}

// maxLoss is how much of the time in which GPUs reported a new version of the model may lack. Late staleness markers
// take away a little. More means that the inputs are gone.
const maxLoss = 45 * time.Minute

// checkRemoval returns the reason why replacing the stored series may destroy what cannot be computed again, or "".
// Storage does not record who wrote a series, nor whether the inputs of a result were imported with it or still exist.
// removes is set if a rule without results has stored ones.
func (b *backfill) checkRemoval(
	ctx context.Context, tr block.TimeRange, made *results,
) (removes bool, reason string, err error) {
	const advice = "; use --allow-removal to replace them anyway"
	for _, g := range b.groups {
		steps := rules.StepsIn(tr.From, tr.To-1, g.Interval)
		for _, r := range g.Rules {
			stored, lost := 0, false
			switch {
			case r.Custom != nil:
				stored, err = b.countSteps(ctx, r.Custom.Observed, steps)
				lost = time.Duration(stored-made.observed)*g.Interval > maxLoss
				if err == nil && made.samples == 0 {
					stored, err = b.countSteps(ctx, r.Custom.Heartbeat, steps)
				}
			case made.labelNames[r.Name] == nil && !isModel(g): // Some rules of the model have results only during a fault.
				stored, err = b.countSteps(ctx, r.Output, steps)
				lost = stored > 0 && !b.automatic
			}
			if removes = removes || stored > 0; err != nil || lost && !b.allowRemoval {
				return removes, fmt.Sprintf("rule %s has no results where it has stored series%s", r.Name, advice), err
			}
			// By convention, only recording rules use names with colons.
			if b.allowRemoval || b.automatic || strings.Contains(r.Name, ":") && !r.Reads(r) {
				continue
			}
			scraped := append(slices.Clip(r.Output), labels.MustNewMatcher(labels.MatchNotEqual, model.InstanceLabel, ""))
			m, err := b.stored(ctx, scraped, tr)
			if err != nil {
				return removes, "", err
			}
			for _, s := range m {
				if r.Reads(r) || !made.series[s.Metric.Hash()] {
					return removes, fmt.Sprintf("series such as %s look scraped, not recorded%s", s.Metric, advice), nil
				}
			}
		}
	}
	return removes, "", nil
}

// findShared returns the reason to believe that others write series which a rule would replace, or nil. Before the
// range, the stored results are up to date, so the rule must be able to compute them all. Within it, other writers
// give themselves away by their timestamps or their external labels.
func (b *backfill) findShared(ctx context.Context, r *rules.Rule, tr block.TimeRange, made *results) (reason, _ error) {
	switch {
	case made.custom != nil: // Its names are reserved.
		return nil, nil
	case b.shared:
		return errors.New("a client writes one of the group's metrics"), nil
	}
	own := b.groups[0]
	rival := func(o *rules.Rule) bool { return o.Output.Overlaps(r.Output) && o.Text() != r.Text() }
	for id, g := range b.recordingGroups(b.tenant) {
		if id != groupID(b.tenant, own.File, own.Name) && slices.ContainsFunc(g.Rules, rival) {
			return fmt.Errorf("group %q of %s also records %s", g.Name, g.File, r.Output), nil
		}
	}
	steps := rules.StepsIn(tr.From, tr.To+own.Interval.Milliseconds()-1, own.Interval)
	between := fmt.Sprintf("count(count_over_time(%s[%dms] offset 1ms))", r.Output, steps.Interval-1)
	if m, err := b.query(ctx, rules.Query{Expr: between, Steps: steps, Internal: true}); err != nil || len(m) > 0 {
		return fmt.Errorf("%s has samples between the rule's steps", r.Output), err
	}
	step := rules.StepsIn(0, tr.From-1, own.Interval).End
	before, err := b.query(ctx, rules.Query{Expr: r.Output.String(), Steps: rules.At(step), Internal: true})
	for _, s := range before {
		if !made.before[s.Metric.Hash()] {
			reason = fmt.Errorf("the rule has not recorded %s", s.Metric)
		}
	}
	names := made.labelNames[r.Name]
	if err != nil || reason != nil || names == nil {
		return reason, err
	}
	within, err := b.stored(ctx, r.Output, tr)
	for _, s := range within {
		s.Metric.Range(func(l labels.Label) {
			if !names[l.Name] {
				reason = fmt.Errorf("the rule does not record the label %s of %s", l.Name, s.Metric)
			}
		})
	}
	return reason, err
}

// newReplacement says which stored series the results replace, and compares their state at the last step.
func (b *backfill) newReplacement(ctx context.Context, tr block.TimeRange, made *results) (*block.Replacement, error) {
	replacement := &block.Replacement{ID: b.newID(), From: tr.From, To: tr.To}
	for _, r := range b.rules() {
		reason, err := made.errors[r], error(nil)
		if reason == nil && b.automatic {
			reason, err = b.findShared(ctx, r, tr, made)
		}
		switch {
		case err != nil:
			return nil, err
		case reason != nil:
			b.fail(ctx, "recompute", "keeping the old results of a rule", reason, "tenant", b.tenant, "rule", r.Name)
		default:
			replacement.Series = append(replacement.Series, block.Selector(r.Output))
		}
	}
	if made.custom == nil || made.lastStep < tr.From {
		return replacement, nil
	}
	for _, t := range b.opts.Blocks.Tombstones(b.tenant, tr.To-1, tr.To-1) { // A retry would compare with its own results.
		if t.Replacement != nil && t.Replacement.Diverged && t.To == tr.To {
			replacement.Diverged = true
			return replacement, nil
		}
	}
	state, err := b.stored(ctx, made.custom.State, block.TimeRange{From: made.lastStep, To: made.lastStep + 1})
	if err != nil || hashState(state, nil, made.lastStep) == made.state {
		return replacement, err
	}
	reach := block.TimeRange{From: made.lastStep, To: made.lastStep + b.cfg.GPU.Expiry.Milliseconds()}
	later, err := b.stored(ctx, made.custom.Heartbeat, reach)
	replacement.Diverged = len(later) > 0
	return replacement, err
}

func (b *backfill) newID() ulid.ULID {
	return ulid.MustNew(ulid.Timestamp(b.opts.Now()), ulid.DefaultEntropy())
}

// minFreeDisk is left free so that a backfill does not make an ingester on the same disk reject writes.
const minFreeDisk = 512 << 20

// publish writes and uploads the block of the results, which the given masks spare.
func (b *backfill) publish(ctx context.Context, made *results, r *block.Replacement, masks []ulid.ULID) error {
	if free, err := disk.Free(made.dir); err == nil && free < minFreeDisk {
		return series.Errorf(series.Unavailable, "insufficient disk space in %s: %d bytes free", made.dir, free)
	}
	span := b.cfg.BlockRanges.Base(r.From)
	if r.To > span.To {
		span = b.cfg.BlockRanges.Day(r.From)
	}
	// The results have a source of their own, so that the next block with all these masks does not supersede them.
	m, err := build.Write(ctx, build.Output{Dir: made.dir}, build.Input{
		From: span.From, To: span.To, TSDBBlocks: []tsdb.BlockReader{made}, Replacement: r,
		Sources: append([]ulid.ULID{b.newID(), r.ID}, masks...), KeepReplicaLabels: b.opts.ReplicaLabels(b.tenant),
	})
	if err != nil {
		return fmt.Errorf("write block: %w", err)
	}
	// Two writers that miss each other mask each other's results. At least one of them notices after publishing.
	check := func(published bool) error {
		current, reason, err := b.inspect(ctx, r.Tombstone().TimeRange())
		masked := slices.ContainsFunc(current, func(id ulid.ULID) bool { return !m.HasSource(id) })
		if masked || reason != "" && !published {
			return errChanged
		}
		return err
	}
	if err := check(false); err != nil {
		return err
	}
	uploadCtx, cancel := context.WithTimeout(ctx, catalog.MaxUploadDuration)
	defer cancel()
	if err := catalog.Upload(uploadCtx, b.opts.Bucket, b.tenant, made.dir, m); err != nil {
		return err
	}
	if err := check(true); err != nil {
		return err
	}
	reloadCtx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()
	_ = b.opts.Reload(reloadCtx, b.tenant) // Those that miss it list the blocks within a minute.
	return nil
}
