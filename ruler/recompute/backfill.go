package ruler

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// backfill computes recording rules over the past, and publishes the results as a block. Its block.Replacement hides
// the old results, if there are any to replace, wherever they are.
//
// It works on one part of a day at a time:
//
//  1. inspect looks for reasons not to compute the part, and collects its masks: the existing tombstones and
//     replacements that select the results. The new block lists them among its sources, which exempts it from them.
//  2. The subject plans and computes the results.
//  3. publish uploads the block. If it replaces series that clients can write too, it then commits a fence: a
//     tombstone that makes distributors reject the samples that the replacement would hide.
//  4. commit inspects again. If a new mask or reason has appeared, the part starts over.
type backfill struct {
	env    backfillEnv
	tenant string
	mode   mode
	// operation is the ID under which all that a request has replaced can be undone, or 0 before its first commit.
	// It names a catalog.Operation. In the mode correcting, there is no request, and the pointer is nil.
	operation *int64

	subject  subject
	groups   []*rules.Group // Without alerts.
	flows    []flow
	partGate *fair.Gate // Limits the parts that all backfills of this kind of subject compute at once.
}

// backfillEnv is what a backfill needs of its ruler. [Config] and [Options] describe the fields.
type backfillEnv struct {
	aliases     *alias.Table
	blockRanges block.Ranges
	dir         string
	minFreeDisk int64

	bucket        objstore.Bucket
	catalog       *catalog.Catalog
	blocks        *store.Store
	query         rules.QueryFunc
	reload        func(ctx context.Context, tenant string) error
	replicaLabels func(tenant string) []string
	now           func() time.Time
}

func (r *Ruler) backfillEnv() backfillEnv {
	return backfillEnv{
		aliases:       r.cfg.Aliases,
		blockRanges:   r.cfg.BlockRanges,
		dir:           r.cfg.Dir,
		minFreeDisk:   r.cfg.MinFreeDisk,
		bucket:        r.opts.Bucket,
		catalog:       r.opts.Catalog,
		blocks:        r.opts.Blocks,
		query:         r.query,
		reload:        r.opts.Reload,
		replicaLabels: r.opts.ReplicaLabels,
		now:           r.opts.Now,
	}
}

// subject is what a backfill computes: a tenant's rules, or its GPU model. The backfill sees to deletions, retention
// and the commit.
type subject interface {
	fmt.Stringer
	// reasonToSkip returns the reason why the stored blocks rule out a range, or "".
	reasonToSkip(stored []*block.Manifest, _ block.TimeRange) string
	// plan may shorten p, and reports whether there is anything to compute in it.
	plan(_ context.Context, p *part) (bool, error)
	// compute adds the results for p to made, and returns the stored series that they replace. It may skip p instead.
	compute(_ context.Context, p *part, made *results) ([]block.Selector, error)
	// afterPublish is called once the results of p are in place.
	afterPublish(_ context.Context, p *part) error
}

// flow says which stored series a result is computed from.
type flow struct {
	inputs []rules.Selector // Under any of their names.
	output rules.Selector   // It starts with the matcher for the metric name.
	rule   *rules.Rule      // It is nil for the GPU model.

	context []rules.Selector // See gpu.Spec.Context.
}

// isChangedBy reports whether a deletion may have removed some of the flow's results, or what they were computed from.
func (f flow) isChangedBy(t *block.Tombstone) bool {
	removed := func(s rules.Selector) bool { return t.MayHaveRemoved(s) }
	if removed(f.output) || slices.ContainsFunc(f.inputs, removed) {
		return true
	}
	// A target's context, such as up, matters only if the target has inputs. A deletion that does not go by metric
	// names, such as {job="web"}, would have removed those too.
	isSpared := func(s rules.Selector) bool { return len(t.SelectorsFor(s[:1])) == 0 }
	removedContext := slices.ContainsFunc(f.context, removed)
	sparedInputs := slices.ContainsFunc(f.inputs, isSpared)
	return removedContext && sparedInputs
}

// mode says what a backfill does to steps that have results.
type mode int

const (
	adding     mode = iota // It leaves them alone.
	replacing              // It replaces them, at the request of someone who may delete series.
	correcting             // It replaces those of the GPU model that modelSubject.plan allows.
)

// part is a range within one day that a backfill computes and publishes at once, and its outcome.
type part struct {
	block.TimeRange
	scope rules.Selector // Limits the series, unless it is nil.
	model *gpu.Spec      // The GPU model with the interval of this part, once modelSubject.plan has chosen that.

	skipped   string // The reason, if the range cannot be computed.
	published bool
	// staleUntil, unless 0, is the step (Unix ms) up to which later results are outdated: they were computed from
	// another state than the one with which this part ends.
	staleUntil int64
	samples    int64
	failures   failures
	empty      []string // The rules that replace nothing, because they have no results.
}

// DayResult reports the backfill of one day.
type DayResult struct {
	Day     time.Time `json:"day"`
	Outcome Outcome   `json:"outcome"`
	Reasons []string  `json:"reasons,omitempty"`
	Samples int64     `json:"samples"`
	// Failed counts the evaluations of a rule at a step that have failed.
	Failed int `json:"failed,omitempty"`
	// Operation is the ID for "varve bucket undo", once series have been replaced.
	Operation int64 `json:"operation,omitempty"`
}

// Outcome says what a backfill did to a day.
type Outcome string

// Outcomes.
const (
	Added     Outcome = "added"     // Steps that had no results have got some.
	Replaced  Outcome = "replaced"  // The rules' series were computed again.
	Unchanged Outcome = "unchanged" // There was nothing to do.
	Skipped   Outcome = "skipped"   // The day cannot be computed.
)

func (d *DayResult) add(p part, m mode) {
	switch {
	case p.published && m == replacing:
		d.Outcome = Replaced
	case p.published:
		d.Outcome = Added
	case p.skipped != "" && d.Outcome == Unchanged:
		d.Outcome = Skipped
	}
	d.Samples += p.samples
	d.Failed += p.failures.count
	if p.skipped != "" {
		d.Reasons = append(d.Reasons, p.skipped)
	}
	if f := p.failures; f.count > 0 {
		d.Reasons = append(d.Reasons, fmt.Sprintf("from %s to %s, %s", cliutil.Time(f.mint), cliutil.Time(f.maxt), f.first))
	}
	for _, name := range p.empty {
		d.Reasons = append(d.Reasons, fmt.Sprintf("rule %s has no results, so it replaces nothing", name))
	}
}

func (b *backfill) addGroup(g *rules.Group) {
	b.groups = append(b.groups, g)
	for _, r := range g.Rules {
		b.addFlow(flow{inputs: r.Inputs, output: r.Output, rule: r})
	}
}

// addFlow adds f with the aliases of its inputs.
func (b *backfill) addFlow(f flow) {
	f.inputs = slices.Clip(f.inputs)
	for _, s := range f.inputs {
		for _, m := range s {
			if m.Name != model.MetricNameLabel {
				continue
			}
			if names := alias.Names(b.env.aliases.Aliases(m.Value)); len(names) > 0 {
				f.inputs = append(f.inputs, rules.Named(names...))
			}
		}
	}
	b.flows = append(b.flows, f)
}

// isExclusive reports whether no client can write the series of the results.
// The first group stands for all: a backfill has either the GPU model's group, or only the tenant's own.
func (b *backfill) isExclusive() bool { return b.groups[0].Exclusive }

// day backfills a whole day, up to the newest step that live evaluation has reached, and adds the outcome to res.
func (b *backfill) day(ctx context.Context, day block.TimeRange, res *DayResult) error {
	for _, g := range b.groups {
		day.To = min(day.To, b.env.now().Add(-g.Offset).UnixMilli())
	}
	for day.From < day.To {
		p, err := b.run(ctx, day)
		if err != nil {
			return err
		}
		if p.published {
			if err := b.subject.afterPublish(ctx, &p); err != nil {
				return err
			}
		}
		res.add(p, b.mode)
		day.From = p.To
	}
	return nil
}

// errChanged means that deletions, retention or other results changed while a range was being computed.
var errChanged = series.Errorf(series.Unavailable, "the data changed during the backfill; try again")

// run computes the first part of tr, which must lie within one day.
func (b *backfill) run(ctx context.Context, tr block.TimeRange) (p part, err error) {
	hasSteps := func(g *rules.Group) bool { return rules.StepsIn(tr.From, tr.MaxTime(), g.Interval).Len() > 0 }
	if !slices.ContainsFunc(b.groups, hasSteps) {
		return part{TimeRange: tr}, nil
	}
	slot := b.partGate.Request(fair.Reader(ctx))
	defer slot.Release()
	if err := slot.Wait(ctx); err != nil {
		return p, err
	}
	if err := os.MkdirAll(b.env.dir, 0o777); err != nil {
		return p, err
	}

	const maxAttempts = 3
	for range maxAttempts {
		p = part{TimeRange: tr}
		err = disk.Guard(ctx, b.env.dir, b.env.minFreeDisk, func(ctx context.Context) error { return b.try(ctx, &p) })
		if !errors.Is(err, errChanged) {
			break
		}
	}
	return p, err
}

// prepare inspects and plans p, which may shorten or skip it. It changes nothing in the bucket.
func (b *backfill) prepare(ctx context.Context, p *part) (masks []ulid.ULID, hasWork bool, err error) {
	masks, p.skipped, err = b.inspect(ctx, p.TimeRange)
	if err != nil || p.skipped != "" {
		return nil, false, err
	}
	hasWork, err = b.subject.plan(ctx, p)
	return masks, hasWork, err
}

// try makes one attempt at computing and publishing p, and records the outcome in p.
func (b *backfill) try(ctx context.Context, p *part) error {
	masks, hasWork, err := b.prepare(ctx, p)
	if err != nil || !hasWork {
		return err
	}

	made, err := newResults(filepath.Join(b.env.dir, b.newID().String()))
	if err != nil {
		return err
	}
	defer made.close()
	replaced, err := b.subject.compute(ctx, p, made)
	if err != nil {
		return err
	}
	if p.skipped != "" || made.samples == 0 {
		return nil
	}

	p.published = true
	p.samples = made.samples
	return b.publish(ctx, made, &block.Replacement{ID: b.newID(), From: p.From, To: p.To, Series: replaced}, masks)
}

// reasonDeletion rules out a range for now. Results that lack the deleted samples would be wrong after a cancellation.
const reasonDeletion = "a deletion of the rules' inputs or results can still be canceled"

// inspect lists the tenant's blocks again. It returns the IDs of the tombstones and replacements that would mask the
// results, and the reason why tr cannot be computed, if there is one.
func (b *backfill) inspect(ctx context.Context, tr block.TimeRange) (masks []ulid.ULID, reason string, err error) {
	if err := b.env.blocks.Sync(ctx, b.tenant); err != nil {
		return nil, "", err
	}
	reaches := make([]time.Duration, len(b.flows)) // How far before tr each flow reads.
	var longest time.Duration
	for i, f := range b.flows {
		if f.rule != nil {
			reaches[i] = f.rule.Reach(tr.From)
			longest = max(longest, reaches[i])
		}
	}
	view, err := b.env.blocks.View(ctx, b.tenant, tr.From-longest.Milliseconds(), tr.MaxTime())
	if err != nil {
		return nil, "", err
	}
	stored, visible := view.Stored()
	reason = cmp.Or(b.checkRetention(visible, tr, reaches), b.subject.reasonToSkip(stored, tr))

	for _, t := range view.Tombstones(tr.From, tr.MaxTime()) {
		for _, f := range b.flows {
			switch {
			case t.State == block.TombstonePending && f.isChangedBy(t):
				reason = cmp.Or(reason, reasonDeletion)
			case len(t.SelectorsFor(f.output)) > 0:
				masks = append(masks, t.ID)
			}
		}
	}
	slices.SortFunc(masks, ulid.ULID.Compare)
	return slices.Compact(masks), reason, nil
}

// Why a day lacks the raw samples for a backfill.
const (
	reasonExpired   = "the raw samples have expired"
	reasonEstimated = "some series of those days were imported without raw samples"
)

// checkRetention returns the reason why retention rules out computing a range, or "". visible are the tenant's raw and
// downsampled blocks as queries see them. For reaches, see neededFrom.
func (b *backfill) checkRetention(visible []*block.Manifest, tr block.TimeRange, reaches []time.Duration) string {
	var raw, downsampled bool
	for _, m := range visible {
		within := m.TimeRange().Overlaps(tr)
		if !m.IsRaw() {
			downsampled = downsampled || within
			continue
		}
		raw = raw || within
		if m.FullyRetained() || m.From >= tr.To {
			continue
		}
		for _, selector := range b.neededFrom(m, tr, reaches) {
			for _, s := range selector.ByMetric() {
				hasEstimates := func(o *block.Manifest) bool { return o.TimeRange() == m.TimeRange() && o.HasEstimates(s) }
				switch {
				case len(m.Missing(s)) == 0:
				case slices.ContainsFunc(visible, hasEstimates):
					return reasonEstimated
				default:
					return fmt.Sprintf("%s for %s", reasonExpired, s)
				}
			}
		}
	}
	if downsampled && !raw {
		return reasonExpired
	}
	return ""
}

// neededFrom returns the series that a raw block, within tr or before it, must still have for tr to be computed.
// reaches says how far before tr each flow reads.
func (b *backfill) neededFrom(m *block.Manifest, tr block.TimeRange, reaches []time.Duration) []rules.Selector {
	var needed []rules.Selector
	within := m.TimeRange().Overlaps(tr)
	for i, f := range b.flows {
		// A reach of up to an hour is ignored, or even rate(x[5m]) would rule out the oldest day that has raw samples.
		// The first steps of that day then lack the raw samples from before midnight.
		reachesBlock := reaches[i] > time.Hour && m.To > tr.From-reaches[i].Milliseconds()
		if within || reachesBlock {
			needed = append(append(needed, f.inputs...), f.context...)
		}
		// No series of the result's metric may have expired, whatever its labels: the compactor then keeps the old
		// aggregates of the whole metric.
		if within {
			name := f.output[:1]
			needed = append(needed, name)
		}
	}
	return needed
}

// results holds the output of a backfill in a temporary TSDB head, which keeps its full chunks on disk.
type results struct {
	*tsdb.Head
	dir     string
	samples int64 // Without stale markers.
}

func newResults(dir string) (*results, error) {
	head, err := build.NewHead(dir)
	if err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	return &results{Head: head, dir: dir}, nil
}

func (h *results) close() {
	_ = h.Close()
	_ = os.RemoveAll(h.dir)
}

func (h *results) append(ctx context.Context, m promql.Matrix) error {
	for _, s := range m {
		h.samples += int64(countValues(s))
	}
	return build.Append(ctx, h.Head, m)
}

// countValues returns the number of samples that are not stale markers.
func countValues(s promql.Series) int {
	n := len(s.Histograms)
	for _, p := range s.Floats {
		if !value.IsStaleNaN(p.F) {
			n++
		}
	}
	return n
}

// lastSamples returns the last sample in tr of each stored series of a selector.
func lastSamples(
	ctx context.Context, query rules.QueryFunc, selector rules.Selector, tr block.TimeRange,
) (promql.Matrix, error) {
	expr := fmt.Sprintf("last_over_time(%s[%dms])", selector, tr.To-tr.From)
	return query(ctx, rules.Query{Expr: expr, Steps: rules.At(tr.MaxTime()), Internal: true})
}

// describe returns the reason for the commits of a range.
func (b *backfill) describe(tr block.TimeRange) string {
	return fmt.Sprintf("%s from %s", b.subject, cliutil.Time(tr.From))
}

// extend returns the commit that applies change to the request's operation, and restarts its undo window. It begins
// an operation if there is none yet, or if its window has ended.
func (b *backfill) extend(
	v *catalog.Version, tr block.TimeRange, change func(*catalog.Operation),
) (*catalog.Commit, error) {
	op, _ := v.Find(strconv.FormatInt(*b.operation, 10))
	switch op.State {
	case block.TombstoneCanceled:
		return nil, invalid("%s has been undone", op)
	case block.TombstonePending:
		op.Since = 0 // The catalog sets it to the number of this commit, which starts the window.
		op.Tombstones = slices.Clone(op.Tombstones)
		op.Targets = slices.Clone(op.Targets)
	default:
		op = catalog.Operation{Kind: catalog.KindRuleBackfill, Reason: b.describe(tr)}
	}
	change(&op)
	commit := catalog.Begin(op)
	commit.Reason = b.describe(tr)
	return commit, nil
}

// noteOperation remembers the operation that the last commit of v has extended, if any.
// A correction starts no undo window, so its own commit leaves the nil b.operation alone.
func (b *backfill) noteOperation(v *catalog.Version) {
	for _, op := range v.Active(catalog.KindRuleBackfill) {
		windowJustStarted := op.Since == v.Number // See extend.
		if windowJustStarted {
			*b.operation = op.ID
		}
	}
}

// fence makes all distributors reject the samples that a replacement will mask.
func (b *backfill) fence(ctx context.Context, r *block.Replacement) error {
	fence := r.Tombstone().Stored()
	v, err := b.env.catalog.Update(ctx, b.tenant, func(v *catalog.Version) (*catalog.Commit, error) {
		if err := b.admitFence(ctx, v, fence); err != nil {
			return nil, err
		}
		return b.extend(v, fence.TimeRange(), func(op *catalog.Operation) { op.Tombstones = append(op.Tombstones, fence) })
	})
	if err != nil && series.KindOf(err) == series.Invalid {
		return err
	}
	unavailable := func(err error) error {
		return series.Errorf(series.Unavailable, "stop writes to the series that are to be replaced: %w", err)
	}
	if err != nil {
		return unavailable(err)
	}
	b.noteOperation(v)
	if err := b.reload(ctx); err != nil {
		return unavailable(err)
	}
	return nil
}

// maxFenceBytes limits the fences of one request, as JSON. Each of its commits repeats them, and a process that starts
// reads up to 50 commits at once.
const maxFenceBytes = 512 << 10

// admitFence returns a series.Invalid error if the request must not add another fence to v.
func (b *backfill) admitFence(ctx context.Context, v *catalog.Version, fence block.StoredTombstone) error {
	if err := v.CheckOpen(b.tenant); err != nil {
		return err
	}
	op, _ := v.Find(strconv.FormatInt(*b.operation, 10)) // There is none before the first part.
	encoded, err := json.Marshal(append(slices.Clip(op.Tombstones), fence))
	if err != nil {
		return err
	}
	if len(encoded) > maxFenceBytes {
		return invalid("the names and labels of the replaced series exceed the limit of %s for one request; "+
			"continue from %s with fewer rules", cliutil.Bytes(maxFenceBytes), cliutil.Time(fence.From))
	}
	if auth.FromContext(ctx).IsServerAdmin() {
		return nil
	}
	return v.CheckRoomInHistory()
}

// joinFence lets the fence before the one with the given ID cover both, if they adjoin and have the same selectors. A
// year's backfill thus stores its selectors once instead of 365 times. The ID stays, because it names the replacement.
func joinFence(fences []block.StoredTombstone, id ulid.ULID) {
	i := slices.IndexFunc(fences, func(t block.StoredTombstone) bool { return t.ID == id })
	if i < 0 {
		return
	}
	for j, earlier := range fences[:i] {
		if earlier.To == fences[i].From && slices.Equal(earlier.Series, fences[i].Series) {
			fences[j].To = fences[i].To
			fences[i].Series = nil
			return
		}
	}
}

// unfence removes the fence of r after a failure, unless its block m has been committed after all.
func (b *backfill) unfence(ctx context.Context, r *block.Replacement, m *block.Manifest) error {
	_, err := b.env.catalog.Update(ctx, b.tenant, func(v *catalog.Version) (*catalog.Commit, error) {
		// Find also accepts the ID of one of an operation's tombstones.
		op, _ := v.Find(r.ID.String())
		if op.State != block.TombstonePending || slices.Contains(v.Blocks, catalog.RefOf(m)) {
			return nil, nil
		}
		isFence := func(t block.StoredTombstone) bool { return t.ID == r.ID }
		op.Tombstones = slices.DeleteFunc(slices.Clone(op.Tombstones), isFence)
		return &catalog.Commit{Kind: op.Kind, Reason: "a part has failed", Operations: []catalog.Operation{op}}, nil
	})
	return err
}

func (b *backfill) reload(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()
	return b.env.reload(ctx, b.tenant)
}

func (b *backfill) newID() ulid.ULID {
	return ulid.MustNew(ulid.Timestamp(b.env.now()), ulid.DefaultEntropy())
}

// publish writes and uploads the block of the results, which the given masks spare.
func (b *backfill) publish(ctx context.Context, made *results, r *block.Replacement, masks []ulid.ULID) error {
	// The time ranges of blocks must nest, so the block spans either a two-hour range or the whole day.
	span := b.env.blockRanges.Base(r.From)
	if r.To > span.To {
		span = b.env.blockRanges.Day(r.From)
	}
	// A block supersedes those whose sources it contains. A later backfill may list r.ID and all these masks as its own
	// masks, but never the extra ID, so it cannot supersede results that it does not replace.
	m, err := build.Write(ctx, build.Output{Dir: made.dir}, build.Input{
		From: span.From, To: span.To, TSDBBlocks: []tsdb.BlockReader{made}, Replacement: r,
		Sources: append([]ulid.ULID{b.newID(), r.ID}, masks...), KeepReplicaLabels: b.env.replicaLabels(b.tenant),
	})
	if err != nil {
		return fmt.Errorf("write block: %w", err)
	}
	for _, file := range m.Files() {
		if err := catalog.UploadFile(ctx, b.env.bucket, b.tenant, made.dir, file); err != nil {
			return err
		}
	}

	if !b.isExclusive() && b.mode == replacing {
		ctx = context.WithoutCancel(ctx) // A client that disconnects must not leave the fence without its results.
		err = b.commitFenced(ctx, m, r)
	} else {
		err = b.commit(ctx, m, r)
	}
	_ = b.reload(ctx) // Processes that miss the reload read the catalog within a minute.
	return err
}

// commitFenced commits the fence and then the block. In the other order, a sample could be acknowledged although the
// block already masks it. If either commit fails, the fence is removed.
func (b *backfill) commitFenced(ctx context.Context, m *block.Manifest, r *block.Replacement) error {
	if err := b.fence(ctx, r); err != nil {
		return errors.Join(err, b.unfence(ctx, r, m))
	}
	if err := b.commit(ctx, m, r); err != nil {
		return errors.Join(err, b.unfence(ctx, r, m))
	}
	return nil
}

// commit adds the block of the results to the catalog, unless a mask has appeared that does not spare them.
func (b *backfill) commit(ctx context.Context, m *block.Manifest, r *block.Replacement) error {
	tr := r.Tombstone().TimeRange()
	v, err := b.env.catalog.Publish(ctx, b.tenant, m, func(v *catalog.Version) (*catalog.Commit, error) {
		// inspect sees v or a later version. In the second case, this commit conflicts anyway.
		masks, reason, err := b.inspect(ctx, tr)
		if err != nil {
			return nil, err
		}
		hidesResults := func(mask ulid.ULID) bool { return !m.IsExemptFrom(mask) }
		if reason != "" || slices.ContainsFunc(masks, hidesResults) {
			return nil, errChanged
		}

		target := catalog.Target{Ref: catalog.RefOf(m)}
		if b.mode != replacing {
			ops := joinBackfills(v, masks, target)
			return &catalog.Commit{Kind: catalog.KindRules, Reason: b.describe(tr), Operations: ops}, nil
		}
		return b.extend(v, tr, func(op *catalog.Operation) {
			op.Targets = append(op.Targets, target)
			if b.isExclusive() { // It needs no fence, but a restore recognizes operations by the IDs of their tombstones.
				op.Tombstones = append(op.Tombstones, block.StoredTombstone{ID: r.ID, From: r.From, To: r.To})
			} else {
				joinFence(op.Tombstones, r.ID)
			}
		})
	})
	if err != nil {
		return err
	}
	b.noteOperation(v)
	return nil
}

// joinBackfills adds target to the backfills that can be undone and that have one of the masks. The target's results
// build on those backfills, so an undo must withdraw the target too. It would otherwise go on hiding, or compete with,
// the results that the undo restores.
func joinBackfills(v *catalog.Version, masks []ulid.ULID, target catalog.Target) (ops []catalog.Operation) {
	isMask := func(t block.StoredTombstone) bool { return slices.Contains(masks, t.ID) }
	for _, op := range v.Select(catalog.KindRuleBackfill, block.TombstonePending) {
		if slices.ContainsFunc(op.Tombstones, isMask) {
			op.Targets = append(slices.Clip(op.Targets), target)
			ops = append(ops, op)
		}
	}
	return ops
}
