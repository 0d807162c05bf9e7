package recompute

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler/host"
)

// Backfill computes recording rules over the past, and publishes the results as a block. Its block.Replacement hides
// the old results, if there are any to replace, wherever they are.
//
// It works on one part of a day at a time:
//
//  1. inspect looks for reasons not to compute the part, and collects its masks: the existing tombstones and
//     replacements that select the results. The new block lists them among its sources, which exempts it from them.
//  2. computeRules computes the results, or for the GPU model, its Subject plans and computes them.
//  3. publish uploads the block. If it replaces series that clients can write too, it then commits a fence: a
//     tombstone that makes distributors reject the samples that the replacement would hide.
//  4. commit inspects again. If a new mask or reason has appeared, the part starts over.
type Backfill struct {
	cfg   Config
	opts  Options
	host  *host.Host
	notes Notes

	tenant string
	mode   Mode
	// operation is the ID under which all that a request has replaced can be undone, or 0 before its first commit.
	// It names a catalog.Operation. In the mode Correcting, there is no request, and the pointer is nil.
	operation *int64

	model    Subject        // Nil if the backfill computes a tenant's own rules; see computeRules.
	groups   []*rules.Group // Without alerts.
	isLoaded bool           // The groups are the ones that run, and not those of a request's file.
	flows    []flow
	partGate *fair.Gate // Limits the parts that all backfills of this kind compute at once.
}

// Subject computes a tenant's GPU model for a backfill, one part at a time. The backfill sees to deletions, retention
// and the commit.
type Subject interface {
	// Plan may shorten p, and reports whether there is anything to compute in it.
	Plan(_ context.Context, p *Part) (bool, error)
	// Compute adds the results for p to made, and returns the stored series that they replace. It may skip p instead.
	Compute(_ context.Context, p *Part, made *Results) ([]block.Selector, error)
}

// Mode says what a backfill does to steps that have results.
type Mode int

// Modes.
const (
	Adding     Mode = iota // It leaves them alone.
	Replacing              // It replaces them, at the request of someone who may delete series.
	Correcting             // It replaces those of the GPU model that its Subject allows.
)

// Part is a range within one day that a backfill computes and publishes at once, and its outcome.
type Part struct {
	block.TimeRange

	// The Subject sets these.
	Scope    rules.Selector // Limits the series, unless it is nil.
	Interval time.Duration  // That of the GPU model in this part.
	Skipped  Reason         // Set if the range cannot be computed.
	// StaleUntil, unless 0, is the step (Unix ms) up to which later results are outdated: they were computed from
	// another state than the one with which this part ends.
	StaleUntil int64

	published bool
	samples   int64
	failures  failures
	empty     []string // The rules that replace nothing, because they have no results.
}

// Tolerate is a rules.Replay.OnError that reports a failure with the outcome, and goes on.
func (p *Part) Tolerate(r *rules.Rule, steps rules.Steps, err error) error {
	return p.failures.add(r, steps, err)
}

// ofRules returns a backfill of the recording rules of some groups.
func (r *Recomputer) ofRules(tenant string, mode Mode, groups []*rules.Group) *Backfill {
	b := &Backfill{
		cfg: r.cfg, opts: r.opts, host: r.host, notes: r.Notes, tenant: tenant, mode: mode, partGate: r.ruleParts,
	}
	for _, g := range groups {
		if recording := g.Recording(); len(recording.Rules) > 0 {
			b.addGroup(recording)
		}
	}
	return b
}

// ofModel returns a backfill of the GPU model and the recording rules of its group. For gaps, see Model.Subject.
func (r *Recomputer) ofModel(tenant string, mode Mode, m *Model, gaps []late.Gap) *Backfill {
	b := r.ofRules(tenant, mode, nil)
	b.model = m.Subject(mode, gaps)
	b.partGate = r.modelParts
	b.addFlow(flow{inputs: m.Inputs, context: m.Context, output: m.Output})
	b.addGroup(m.Group)
	return b
}

func (b *Backfill) addGroup(g *rules.Group) {
	b.groups = append(b.groups, g)
	for _, r := range g.Rules {
		b.addFlow(flow{inputs: r.Inputs, output: r.Output, rule: r})
	}
}

// addFlow adds f with the aliases of its inputs.
func (b *Backfill) addFlow(f flow) {
	f.inputs = slices.Clip(f.inputs)
	for _, s := range f.inputs {
		for _, m := range s {
			if m.Name != model.MetricNameLabel {
				continue
			}
			if names := alias.Names(b.host.Aliases.Aliases(m.Value)); len(names) > 0 {
				f.inputs = append(f.inputs, rules.Named(names...))
			}
		}
	}
	b.flows = append(b.flows, f)
}

// isExclusive reports whether no client can write the series of the results.
func (b *Backfill) isExclusive() bool { return b.model != nil }

// errChanged means that deletions, retention or other results changed while a range was being computed.
var errChanged = series.Errorf(series.Unavailable, "the data changed during the backfill; try again")

// run computes the first part of tr.
func (b *Backfill) run(ctx context.Context, tr block.TimeRange) (p Part, err error) {
	tr = b.firstDayOf(tr)
	hasSteps := func(g *rules.Group) bool { return rules.StepsIn(tr.From, tr.MaxTime(), g.Interval).Len() > 0 }
	if !slices.ContainsFunc(b.groups, hasSteps) {
		return Part{TimeRange: tr}, nil
	}
	release, err := b.partGate.Acquire(ctx)
	if err != nil {
		return p, err
	}
	defer release()
	if err := os.MkdirAll(b.cfg.Dir, 0o777); err != nil {
		return p, err
	}

	const maxAttempts = 3
	for range maxAttempts {
		p = Part{TimeRange: tr}
		err = disk.Guard(ctx, b.cfg.Dir, b.cfg.MinFreeDisk, func(ctx context.Context) error { return b.try(ctx, &p) })
		if !errors.Is(err, errChanged) {
			break
		}
	}
	return p, err
}

func (b *Backfill) firstDayOf(tr block.TimeRange) block.TimeRange {
	return tr.Intersect(b.cfg.BlockRanges.Day(tr.From))
}

// Preview returns the first part of tr as a correction would plan it now. It changes nothing in the bucket.
func (r *Recomputer) Preview(ctx context.Context, tenant string, m *Model, tr block.TimeRange) (Part, error) {
	b := r.ofModel(tenant, Correcting, m, nil)
	p := Part{TimeRange: b.firstDayOf(tr)}
	_, _, err := b.prepare(ctx, &p)
	return p, err
}

// prepare inspects and plans p, which may shorten or skip it.
func (b *Backfill) prepare(ctx context.Context, p *Part) (masks []ulid.ULID, hasWork bool, err error) {
	masks, p.Skipped, err = b.inspect(ctx, p.TimeRange)
	if err != nil || !p.Skipped.IsZero() {
		return nil, false, err
	}
	if b.model == nil {
		return masks, true, nil
	}
	hasWork, err = b.model.Plan(ctx, p)
	return masks, hasWork, err
}

// try makes one attempt at computing and publishing p, and records the outcome in p.
func (b *Backfill) try(ctx context.Context, p *Part) error {
	masks, hasWork, err := b.prepare(ctx, p)
	if err != nil || !hasWork {
		return err
	}

	made, err := newResults(filepath.Join(b.cfg.Dir, b.newID().String()))
	if err != nil {
		return err
	}
	defer made.close()
	compute := b.computeRules
	if b.model != nil {
		compute = b.model.Compute
	}
	replaced, err := compute(ctx, p, made)
	if err != nil {
		return err
	}
	hidesOldResults := b.model == nil && len(replaced) > 0
	if !p.Skipped.IsZero() || made.Samples == 0 && !hidesOldResults {
		return nil
	}

	p.published = true
	p.samples = made.Samples
	return b.publish(ctx, made, &block.Replacement{ID: b.newID(), From: p.From, To: p.To, Series: replaced}, masks)
}

// computeTimeout limits how long a tenant's own rules keep the other backfills waiting, for one day of results.
const computeTimeout = time.Hour

// computeRules is Subject.Compute for a tenant's own rules. In the mode Adding, existing results stay, so it replaces
// no series.
func (b *Backfill) computeRules(ctx context.Context, p *Part, made *Results) (replaced []block.Selector, _ error) {
	ctx, cancel := context.WithTimeoutCause(ctx, computeTimeout,
		host.Invalid("computing one day takes longer than %s", computeTimeout))
	defer cancel()
	hasResults := map[*rules.Rule]bool{} // Not by name, because another rule may record the same one.
	replay := rules.Replay{
		Groups: b.groups, MinTime: p.From, MaxTime: p.MaxTime(),
		Query: b.host.QueryInTurn, Append: made.Append, MaxBytes: b.host.MaxResultBytes(),
		OnResult: func(r *rules.Rule, m promql.Matrix) {
			if slices.ContainsFunc(m, func(s promql.Series) bool { return CountValues(s) > 0 }) {
				hasResults[r] = true
			}
		},
		// When replacing, a failure ends the replay, because nothing would take the place of the old results.
		OnError: func(r *rules.Rule, steps rules.Steps, err error) error {
			if !b.isLoaded {
				return err
			}
			// A loaded rule may have failed in the same way live, which must not keep its other steps from being mended.
			old, readErr := LastSamples(ctx, b.host.QueryInTurn, r.Output, block.Inclusive(steps.Start, steps.End))
			if len(old) > 0 {
				return err
			}
			return readErr
		},
	}
	if b.mode == Adding {
		replay.Preserve = true
		replay.OnError = p.Tolerate
		replay.ReplicaLabels = b.host.ReplicaLabels(b.tenant)
	}
	if _, err := replay.Run(ctx); err != nil {
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	if b.mode == Adding {
		return nil, context.Cause(ctx)
	}

	notes, err := b.notes.Read(ctx, b.tenant)
	if err != nil {
		return nil, err
	}
	for _, f := range b.flows {
		// A typo in an expression must erase nothing. But if the rule that runs has been found to be outdated here, no
		// result is the right result, as for "absent(x)" once x has arrived.
		isDisproved := b.isLoaded && slices.ContainsFunc(notes, func(n Note) bool {
			return n.Rule == f.rule.Name && block.Inclusive(n.MinTime, n.MaxTime).Overlaps(p.TimeRange)
		})
		if hasResults[f.rule] || isDisproved {
			replaced = append(replaced, block.Selector(f.output))
		} else {
			p.empty = append(p.empty, f.rule.Name)
		}
	}
	return replaced, nil
}

// Results holds the output of a backfill in a temporary TSDB head, which keeps its full chunks on disk.
type Results struct {
	*tsdb.Head
	dir     string
	Samples int64 // Without stale markers.
}

func newResults(dir string) (*Results, error) {
	head, err := build.NewHead(dir)
	if err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	return &Results{Head: head, dir: dir}, nil
}

func (h *Results) close() {
	_ = h.Close()
	_ = os.RemoveAll(h.dir)
}

// Append adds results.
func (h *Results) Append(ctx context.Context, m promql.Matrix) error {
	for _, s := range m {
		h.Samples += int64(CountValues(s))
	}
	return build.Append(ctx, h.Head, m)
}

// CountValues returns the number of samples that are not stale markers.
func CountValues(s promql.Series) int {
	n := len(s.Histograms)
	for _, p := range s.Floats {
		if !value.IsStaleNaN(p.F) {
			n++
		}
	}
	return n
}

// LastSamples returns the last sample in tr of each stored series of a selector.
func LastSamples(
	ctx context.Context, query rules.QueryFunc, selector rules.Selector, tr block.TimeRange,
) (promql.Matrix, error) {
	expr := fmt.Sprintf("last_over_time(%s[%dms])", selector, tr.To-tr.From)
	return query(ctx, rules.Query{Expr: expr, Steps: rules.At(tr.MaxTime()), Internal: true})
}
