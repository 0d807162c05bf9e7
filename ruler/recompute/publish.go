package recompute

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler/host"
)

// describe returns the reason for the commits of a range.
func (b *Backfill) describe(tr block.TimeRange) string {
	if b.model != nil {
		return "the GPU model from " + cliutil.Time(tr.From)
	}
	count := cliutil.Plural(len(b.flows), "rule")
	return fmt.Sprintf("%s, starting with %s, from %s", count, b.flows[0].rule.Name, cliutil.Time(tr.From))
}

// extend returns the commit that applies change to the request's operation, and restarts its undo window. It begins
// an operation if there is none yet, or if its window has ended.
func (b *Backfill) extend(
	v *catalog.Version, tr block.TimeRange, change func(*catalog.Operation),
) (*catalog.Commit, error) {
	op, _ := v.Find(strconv.FormatInt(*b.operation, 10))
	switch op.State {
	case block.TombstoneCanceled:
		return nil, host.Invalid("%s has been undone", op)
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
func (b *Backfill) noteOperation(v *catalog.Version) {
	for _, op := range v.Active(catalog.KindRuleBackfill) {
		windowJustStarted := op.Since == v.Number // See extend.
		if windowJustStarted {
			*b.operation = op.ID
		}
	}
}

// fence makes all distributors reject the samples that a replacement will mask.
func (b *Backfill) fence(ctx context.Context, r *block.Replacement) error {
	fence := r.Tombstone().Stored()
	v, err := b.host.Catalog.Update(ctx, b.tenant, func(v *catalog.Version) (*catalog.Commit, error) {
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
func (b *Backfill) admitFence(ctx context.Context, v *catalog.Version, fence block.StoredTombstone) error {
	if err := v.CheckOpen(b.tenant); err != nil {
		return err
	}
	op, _ := v.Find(strconv.FormatInt(*b.operation, 10)) // There is none before the first part.
	encoded, err := json.Marshal(append(slices.Clip(op.Tombstones), fence))
	if err != nil {
		return err
	}
	if len(encoded) > maxFenceBytes {
		return host.Invalid("the names and labels of the replaced series exceed the limit of %s for one request; "+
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
func (b *Backfill) unfence(ctx context.Context, r *block.Replacement, m *block.Manifest) error {
	_, err := b.host.Catalog.Update(ctx, b.tenant, func(v *catalog.Version) (*catalog.Commit, error) {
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

func (b *Backfill) reload(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, host.BucketTimeout)
	defer cancel()
	return b.opts.Reload(ctx, b.tenant)
}

func (b *Backfill) newID() ulid.ULID { return block.NewTombstoneID(b.host.Now()) }

// publish writes and uploads the block of the results, which the given masks spare.
func (b *Backfill) publish(ctx context.Context, made *Results, r *block.Replacement, masks []ulid.ULID) error {
	// The time ranges of blocks must nest, so the block spans either a two-hour range or the whole day.
	span := b.cfg.BlockRanges.Base(r.From)
	if r.To > span.To {
		span = b.cfg.BlockRanges.Day(r.From)
	}
	// A later backfill may be exempt from r and all these masks too. The token keeps it from superseding these results.
	token := block.NewToken(b.host.Now())
	m, err := build.Write(ctx, build.Output{Dir: made.dir}, build.Input{
		From: span.From, To: span.To, TSDBBlocks: []tsdb.BlockReader{made}, Replacement: r,
		Sources:           block.WithExemptions([]ulid.ULID{token, r.ID}, masks...),
		KeepReplicaLabels: b.host.ReplicaLabels(b.tenant),
	})
	if err != nil {
		return fmt.Errorf("write block: %w", err)
	}
	for _, file := range m.Files() {
		if err := catalog.UploadFile(ctx, b.host.Bucket, b.tenant, made.dir, file); err != nil {
			return err
		}
	}

	if !b.isExclusive() && b.mode == Replacing {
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
func (b *Backfill) commitFenced(ctx context.Context, m *block.Manifest, r *block.Replacement) error {
	if err := b.fence(ctx, r); err != nil {
		return errors.Join(err, b.unfence(ctx, r, m))
	}
	if err := b.commit(ctx, m, r); err != nil {
		return errors.Join(err, b.unfence(ctx, r, m))
	}
	return nil
}

// commit adds the block of the results to the catalog, unless a mask has appeared that does not spare them.
func (b *Backfill) commit(ctx context.Context, m *block.Manifest, r *block.Replacement) error {
	tr := r.Tombstone().TimeRange()
	v, err := b.host.Catalog.Publish(ctx, b.tenant, m, func(v *catalog.Version) (*catalog.Commit, error) {
		// inspect sees v or a later version. In the second case, this commit conflicts anyway.
		masks, reason, err := b.inspect(ctx, tr)
		if err != nil {
			return nil, err
		}
		hidesResults := func(mask ulid.ULID) bool { return !m.IsExemptFrom(mask) }
		if !reason.IsZero() || slices.ContainsFunc(masks, hidesResults) {
			return nil, errChanged
		}

		target := catalog.Target{Ref: catalog.RefOf(m)}
		if b.mode != Replacing {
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
