package recompute

import (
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
//  2. The subject plans and computes the results.
//  3. publish uploads the block. If it replaces series that clients can write too, it then commits a fence: a
//     tombstone that makes distributors reject the samples that the replacement would hide.
//  4. commit inspects again. If a new mask or reason has appeared, the part starts over.
type Backfill struct {
	env    backfillEnv
	tenant string
	mode   Mode
	// operation is the ID under which all that a request has replaced can be undone, or 0 before its first commit.
	// It names a catalog.Operation. In the mode Correcting, there is no request, and the pointer is nil.
	operation *int64

	subject  Subject
	groups   []*rules.Group // Without alerts.
	flows    []flow
	partGate *fair.Gate // Limits the parts that all backfills of this kind of subject compute at once.
}

// backfillEnv is what all backfills have in common.
type backfillEnv struct {
	Config
	Options
	host *host.Host
}

// Subject is what a backfill computes: a tenant's rules, or its GPU model. The backfill sees to deletions, retention
// and the commit. It works on one part at a time.
type Subject interface {
	fmt.Stringer
	// ReasonToSkip returns the reason, if any, why the stored blocks rule out a range.
	ReasonToSkip(stored []*block.Manifest, _ block.TimeRange) Reason
	// Plan may shorten p, and reports whether there is anything to compute in it.
	Plan(_ context.Context, p *Part) (bool, error)
	// Compute adds the results for p to made, and returns the stored series that they replace. It may skip p instead.
	Compute(_ context.Context, p *Part, made *Results) ([]block.Selector, error)
	// AfterPublish is called once the results of p are in place.
	AfterPublish(_ context.Context, p *Part) error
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
			if names := alias.Names(b.env.host.Aliases.Aliases(m.Value)); len(names) > 0 {
				f.inputs = append(f.inputs, rules.Named(names...))
			}
		}
	}
	b.flows = append(b.flows, f)
}

// isExclusive reports whether no client can write the series of the results.
// The first group stands for all: a backfill has either the GPU model's group, or only the tenant's own.
func (b *Backfill) isExclusive() bool { return b.groups[0].Exclusive }

// errChanged means that deletions, retention or other results changed while a range was being computed.
var errChanged = series.Errorf(series.Unavailable, "the data changed during the backfill; try again")

// run computes the first part of tr.
func (b *Backfill) run(ctx context.Context, tr block.TimeRange) (p Part, err error) {
	tr = b.firstDayOf(tr)
	hasSteps := func(g *rules.Group) bool { return rules.StepsIn(tr.From, tr.MaxTime(), g.Interval).Len() > 0 }
	if !slices.ContainsFunc(b.groups, hasSteps) {
		return Part{TimeRange: tr}, nil
	}
	slot := b.partGate.Request(fair.Reader(ctx))
	defer slot.Release()
	if err := slot.Wait(ctx); err != nil {
		return p, err
	}
	if err := os.MkdirAll(b.env.Dir, 0o777); err != nil {
		return p, err
	}

	const maxAttempts = 3
	for range maxAttempts {
		p = Part{TimeRange: tr}
		err = disk.Guard(ctx, b.env.Dir, b.env.MinFreeDisk, func(ctx context.Context) error { return b.try(ctx, &p) })
		if !errors.Is(err, errChanged) {
			break
		}
	}
	return p, err
}

func (b *Backfill) firstDayOf(tr block.TimeRange) block.TimeRange {
	return tr.Intersect(b.env.BlockRanges.Day(tr.From))
}

// Preview returns the first part of tr as it would be planned now. It changes nothing in the bucket.
func (b *Backfill) Preview(ctx context.Context, tr block.TimeRange) (Part, error) {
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
	hasWork, err = b.subject.Plan(ctx, p)
	return masks, hasWork, err
}

// try makes one attempt at computing and publishing p, and records the outcome in p.
func (b *Backfill) try(ctx context.Context, p *Part) error {
	masks, hasWork, err := b.prepare(ctx, p)
	if err != nil || !hasWork {
		return err
	}

	made, err := newResults(filepath.Join(b.env.Dir, b.newID().String()))
	if err != nil {
		return err
	}
	defer made.close()
	replaced, err := b.subject.Compute(ctx, p, made)
	if err != nil {
		return err
	}
	if !p.Skipped.IsZero() || made.Samples == 0 {
		return nil
	}

	p.published = true
	p.samples = made.Samples
	return b.publish(ctx, made, &block.Replacement{ID: b.newID(), From: p.From, To: p.To, Series: replaced}, masks)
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
