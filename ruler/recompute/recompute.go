// Package recompute computes past steps of rules. It does so in three ways:
//
//   - A fill adds the steps that a tenant's own rules have missed, by the write path (fill.go).
//   - A correction replaces steps of the GPU model after late samples, missed steps, findings or verdicts (correct.go).
//   - A [Backfill] adds or replaces whole days on request, and publishes them as blocks. A correction uses one too.
//
// A distributor stores a late sample like any other, and reports it to the queue. If the GPU model reads its metric, a
// correction follows. What a tenant's own rules have recorded stays as it is: a check compares it with new results
// (check.go), and if they differ, a note names the backfill that mends it (outdated.go). No alert is evaluated again.
//
// Fills and corrections start from the tenant's queue in the bucket (package late). A worker reads it into a schedule,
// which decides what is due, and leaves a [Note] about the steps that it gives up on. This package knows the GPU model
// only as a [Model]: package gpumodel computes it.
package recompute

import (
	"cmp"
	"context"
	"os"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/quarantine"
)

// Config configures backfills and corrections.
type Config struct {
	// EnableAdminAPI allows backfills that replace series.
	EnableAdminAPI bool
	// Dir holds temporary files, which leave MinFreeDisk bytes free. BlockRanges are the time ranges of blocks.
	Dir         string
	MinFreeDisk int64
	BlockRanges block.Ranges
}

// Options holds the dependencies of backfills and corrections.
type Options struct {
	Blocks *store.Store
	// Reload makes all processes that query or write, including this one, list the tenant's blocks and fences again.
	// See [Backfill].
	Reload func(ctx context.Context, tenant string) error
}

// Source returns a tenant's current rules.
type Source func(ctx context.Context, tenant string) (Rules, error)

// Rules are what a tenant's gaps are computed with.
type Rules struct {
	Groups  map[string]*rules.Group // By ID, with that of Model.
	Model   *Model                  // Nil if it is disabled.
	LoadErr error                   // Why some groups may be missing.
	// Evaluated returns the ranges in which a group has been evaluated live, by rules.Group.MetricVersions.
	Evaluated func(_ context.Context, id string) (map[string]block.TimeRange, error)
}

// Model describes a tenant's GPU model: a recorder that carries state from step to step, and a group that reads it.
type Model struct {
	Group *rules.Group // Without alerts.
	// Inputs select the series that the recorder reads, and Output those that it writes. It also reads Context, which
	// describes targets, and means nothing without Inputs.
	Inputs, Context []rules.Selector
	Output          rules.Selector
	// Marker is the metric that marks a step as recorded.
	Marker string
	// FollowWindow is the age up to which live evaluation notices a corrected step, and continues from its state.
	FollowWindow time.Duration
	// Subject returns what computes the model in one backfill. The gaps say which clusters to compute, and why.
	Subject func(Mode, []late.Gap) Subject
}

// Outputs selects all series that the model records.
func (m *Model) Outputs() []rules.Selector {
	outputs := []rules.Selector{m.Output}
	for _, r := range m.Group.Rules {
		outputs = append(outputs, r.Output)
	}
	return outputs
}

// Reach returns how many milliseconds after its time a sample can affect the model, at the steps up to t.
func (m *Model) Reach(t int64) int64 { return reach(m.Group.Rules, t) }

// The causes of a correction that this package knows of, as bills name them.
const (
	causeLateSamples = "late samples"
	causeBackfill    = "a backfill"
	CauseFinding     = "a failure or hang that was found later"
)

// Recomputer works off the tenants' queues of gaps, reports what is in them, and makes the backfills of requests. It is
// safe for concurrent use.
type Recomputer struct {
	Notes Notes

	cfg     Config
	opts    Options
	host    *host.Host
	guard   *quarantine.Guard
	modelID func(tenant string) string
	fills   *fair.Gate
	lagging *fair.Gate // Paces the corrections for lagging senders; see correctThrottled.
	// Backfills take memory outside the budget of queries. The GPU models do not wait for those of the tenants' own rules.
	ruleParts, modelParts *fair.Gate

	gapCount, jobCount prometheus.Gauge
}

// New returns a Recomputer. modelID returns the ID of the group of a tenant's GPU model, even if that is disabled.
func New(h *host.Host, guard *quarantine.Guard, modelID func(string) string, cfg Config, opts Options) *Recomputer {
	_ = os.RemoveAll(cfg.Dir) // What a backfill has left in a crash only takes space.
	return &Recomputer{
		Notes: Notes{host: h, modelID: modelID}, cfg: cfg, opts: opts, host: h, guard: guard, modelID: modelID,
		fills: fair.NewGate(2, nil), lagging: fair.NewGate(1, nil),
		ruleParts: fair.NewGate(1, host.OnePerTenant), modelParts: fair.NewGate(1, host.OnePerTenant),
		gapCount: h.NewGauge("varve_ruler_gaps", "Time ranges whose recording rules have yet to be recomputed."),
		jobCount: h.NewGauge("varve_ruler_gap_jobs", "Fills and corrections that are in progress."),
	}
}

func (r *Recomputer) newWorker(tenant string, source Source) *worker {
	s := schedule{modelID: r.modelID(tenant), aliases: r.host.Aliases, unit: min(r.host.Interval, time.Minute)}
	return &worker{Recomputer: r, tenant: tenant, source: source, schedule: s, claims: map[string]time.Time{}}
}

// Work processes a tenant's queue. It returns once there is nothing left to do or to remember, or owns returns false.
func (r *Recomputer) Work(ctx context.Context, tenant string, source Source, owns func() bool) {
	w := r.newWorker(tenant, source)
	w.claimWait = late.ClaimLife + r.host.PollInterval // A distributor reports twice in that interval.
	w.run(ctx, owns)
}

// Gaps is like ReadGaps, but gives up after host.StatusTimeout.
func (r *Recomputer) Gaps(ctx context.Context, tenant string, source Source) ([]late.Gap, error) {
	ctx, cancel := context.WithTimeout(bucket.FailFast(ctx), host.StatusTimeout)
	defer cancel()
	return r.ReadGaps(ctx, tenant, source)
}

// ReadGaps returns the gaps of a tenant's groups, from the queue in the bucket. After an error, some may be missing.
func (r *Recomputer) ReadGaps(ctx context.Context, tenant string, source Source) (gaps []late.Gap, _ error) {
	w := r.newWorker(tenant, source)
	err := w.read(ctx)
	for _, g := range w.schedule.gaps {
		if g.kind() == checkGap { // Nothing will be recorded for it.
			continue
		}
		// A querier may lack the rulers' files and defaults, so it cannot tell that a gap is obsolete.
		if !r.host.Evaluates || w.schedule.rulesOf(g) != nil {
			gaps = append(gaps, g.Gap)
		}
	}
	slices.SortFunc(gaps, func(a, b late.Gap) int { return cmp.Compare(a.MinTime, b.MinTime) })
	return gaps, err
}

// WaitingForDeletions returns a note for each deletion that holds back a gap of the GPU model until it is final or
// undone. These notes are not stored, so they end with the wait.
func (r *Recomputer) WaitingForDeletions(ctx context.Context, tenant string, source Source) (notes []Note, _ error) {
	w := r.newWorker(tenant, source)
	if err := w.read(ctx); err != nil || w.schedule.Model == nil {
		return nil, err
	}
	for _, g := range w.schedule.gaps {
		if !g.kind().ofModel() {
			continue
		}
		tr := block.Inclusive(g.MinTime, g.MaxTime)
		damages, err := r.Damages(ctx, tenant, w.schedule.Model, tr)
		if err != nil {
			return nil, err
		}
		for _, d := range damages {
			if d.op.State == block.TombstonePending && d.op.Overlaps(tr) {
				reason := d.Reason(PendingDeletion)
				notes = append(notes, Note{Group: g.Group, MinTime: g.MinTime, MaxTime: g.MaxTime, Reason: reason})
			}
		}
	}
	return notes, nil
}
