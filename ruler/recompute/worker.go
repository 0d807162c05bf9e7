package recompute

import (
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
)

// worker processes the queue of one tenant: the objects in the bucket that report late samples and evaluation gaps
// (see package late and schedule.go). It evaluates no alerts, so episodes that have ended page no one, and live
// evaluation does not wait for it.
//
// The kind of a [late.Gap] says whether it belongs to the tenant's own rules or to the GPU model, and one job of each
// kind runs at a time. A note tells the tenant about skipped steps.
type worker struct {
	*Recomputer
	source   Source
	tenant   string
	schedule schedule
	jobs     [numGapKinds]*job

	// A claim is taken in only after claimWait, because its distributor normally replaces it with a report before.
	claimWait time.Duration
	claims    map[string]time.Time // When each of the waiting ones was first seen.

	objects []string // The objects of the queue whose entries are in the schedule.
	changed bool     // The schedule has changed since it was last saved.
	notes   []Note   // Notes that have yet to be saved.
	gauge   int      // This worker's part of the metric of gaps.
}

// job computes the start of some gaps of one group.
type job struct {
	block.TimeRange
	gaps    []*gap
	group   rules.Group // With only the rules to compute.
	version string      // The fingerprint of the whole group.
	rules   Rules
	horizon int64 // The time (Unix ms) that live evaluation has certainly reached.
	cancel  context.CancelFunc

	// The outcome.
	next       int64           // The steps before it are done.
	staleUntil int64           // Unless 0, the job has made the later results up to this step outdated; see Part.
	interval   time.Duration   // That of the steps of the GPU model that the job has replaced.
	written    block.TimeRange // The steps that have new results.
	notes      []Note
	err        error
}

func (w *worker) run(ctx context.Context, owns func() bool) {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer w.setGauge(0)
	finished := make(chan gapKind, numGapKinds)
	poll := time.After(0)
	for ctx.Err() == nil && owns() {
		select {
		case <-ctx.Done():
		case kind := <-finished:
			w.finish(ctx, kind)
		case <-poll:
			err := errors.Join(w.read(ctx), w.save(ctx))
			w.host.Fail(ctx, "recompute", "failed to update the queue of late samples", err, "tenant", w.tenant)
			// Any remaining gap is in one of w.objects. Senders are tracked only in memory, so the worker must outlast them.
			idle := len(w.objects) == 0 && len(w.claims) == 0 && len(w.notes) == 0 && len(w.schedule.senders) == 0
			if err == nil && idle {
				return
			}
			poll = time.After(w.host.PollInterval)
		}
		for kind := range numGapKinds {
			if work := w.nextJob(ctx, kind); work != nil {
				wg.Go(func() {
					work()
					finished <- kind
				})
			}
		}
		w.setGauge(len(w.schedule.all()))
	}
}

func (w *worker) setGauge(n int) {
	w.gapCount.Add(float64(n - w.gauge))
	w.gauge = n
}

// read updates the schedule with the tenant's groups, and with the new objects of its queue.
func (w *worker) read(ctx context.Context) error {
	w.schedule.expireSenders(w.host.Now())
	queues, err := late.List(ctx, w.host.Bucket, w.tenant)
	if err != nil {
		return err
	}
	maps.DeleteFunc(w.claims, func(name string, _ time.Time) bool { return !slices.Contains(queues[w.tenant], name) })
	if len(queues) == 0 {
		return nil
	}
	current, err := w.source(ctx, w.tenant)
	if err != nil {
		return err
	}
	w.schedule.Rules = current

	for _, name := range queues[w.tenant] {
		if slices.Contains(w.objects, name) {
			continue
		}
		entries, err := late.Read(ctx, w.host.Bucket, name)
		// Another worker's save has moved the object's gaps to a newer one, so list again. Mark the object as read
		// first: a cached listing may keep showing it, and the recursion must end.
		if bucket.IsDeletedSinceListing(ctx, w.host.Bucket, name, err) {
			w.objects = append(w.objects, name)
			w.changed = true
			return w.read(ctx)
		}
		if errors.Is(err, late.ErrCorrupt) {
			w.host.Fail(ctx, "recompute", "object of the queue is corrupt, so all past steps will be computed", err)
			entries = late.Unknown(w.host.Now())
		} else if err != nil {
			return err
		}
		if entries.Claim && !w.hasOutwaited(name) {
			continue
		}
		if slices.ContainsFunc(entries.Samples, late.Samples.IsUnknown) {
			v, err := w.host.Catalog.Read(ctx, w.tenant)
			if err != nil {
				return err
			}
			w.schedule.addUnknown(v.Blocks, w.host.Now())
			entries.Samples = slices.DeleteFunc(entries.Samples, late.Samples.IsUnknown)
		}
		w.schedule.add(entries, w.host.Now())
		w.objects = append(w.objects, name)
		w.changed = true
	}
	return nil
}

// hasOutwaited reports whether a claim has been in the queue for claimWait.
func (w *worker) hasOutwaited(name string) bool {
	now := w.host.Now()
	if _, seen := w.claims[name]; !seen {
		w.claims[name] = now
	}
	return now.Sub(w.claims[name]).Abs() >= w.claimWait
}

// save replaces the objects that have been read with one that holds the remaining gaps.
func (w *worker) save(ctx context.Context) error {
	if !w.changed && len(w.notes) == 0 {
		return nil
	}
	err := w.Notes.add(ctx, w.tenant, w.schedule.Rules, append(w.schedule.laggingSenders(), w.notes...))
	w.host.Fail(ctx, "recompute", "failed to save notes", err, "tenant", w.tenant)
	if err != nil && len(w.notes) > 0 { // Until its note is stored, a skipped gap must survive a crash in the queue.
		return nil
	}
	w.notes = nil

	// Write before deleting: a crash in between duplicates gaps, which addGap merges, but loses none.
	var remaining late.Entries
	for _, g := range w.schedule.all() {
		remaining.Gaps = append(remaining.Gaps, g.Gap)
	}
	old := w.objects
	name, err := late.Add(ctx, w.host.Bucket, w.tenant, remaining)
	if err != nil {
		return err
	}
	if name != "" { // Without gaps, Add writes no object.
		w.objects = append(w.objects, name)
	}
	if err := bucket.Delete(ctx, w.host.Bucket, old...); err != nil {
		return err
	}
	w.objects = w.objects[len(old):]
	w.changed = false
	return nil
}

// nextJob returns the work of a kind to start, or nil. It cancels a job that is obsolete or in the way.
func (w *worker) nextJob(ctx context.Context, kind gapKind) (work func()) {
	s := &w.schedule
	now := w.host.Now()
	// A correction for a lagging sender gives way to an urgent one, because Recomputer.modelParts admits only one.
	yields := kind == laggingGap && w.jobs[modelGap] != nil && slices.ContainsFunc(s.all(), (*gap).isUrgent)
	if j := w.jobs[kind]; j != nil && (yields || s.rulesOf(j.gaps[0]) == nil) {
		j.cancel()
	}
	if w.jobs[kind] != nil || yields {
		return nil
	}

	gaps, last := s.take(kind, now)
	if len(gaps) == 0 {
		return nil
	}
	first := gaps[0]
	j := &job{gaps: gaps, rules: s.Rules, horizon: s.horizon(first, now)}
	if group := s.Groups[first.Group]; group != nil {
		j.group = *group
		j.version = group.Fingerprint()
	}
	j.group.Rules = s.rulesOf(first)
	j.From = first.MinTime
	for _, g := range gaps {
		due := block.Inclusive(g.MinTime, min(g.MaxTime, last, j.horizon))
		j.From = min(j.From, due.From)
		j.To = max(j.To, due.To)
	}

	ctx, j.cancel = context.WithCancel(ctx)
	w.jobs[kind] = j
	return func() {
		defer j.cancel()
		w.jobCount.Inc()
		defer w.jobCount.Dec()
		err := w.compute(ctx, j)
		if ctx.Err() == nil { // A canceled job does not count as a failure.
			j.err = err
		}
	}
}

func (w *worker) compute(ctx context.Context, j *job) error {
	g := j.gaps[0]
	groupExists := j.group.Name != ""
	switch {
	case !groupExists && j.rules.LoadErr != nil: // The group may only have failed to load, so its gap must stay.
		return j.rules.LoadErr
	case len(j.group.Rules) == 0:
		// The group was changed or deleted. A version that is merely new to this ruler is assumed to have arrived
		// during the minimum wait of schedule.isDue.
		// The steps up to g.Missed have no results at all, so leave a note about them.
		if groupExists && g.MinTime <= g.Missed {
			j.skip(g.Missed+1, Reason{Detail: "the group has changed since; see varve rules backfill"})
		}
		j.next = math.MaxInt64 // This drops the whole gap.
		return nil
	case g.kind() == ruleGap:
		return w.fill(ctx, j)
	case g.kind() == checkGap:
		return w.check(ctx, j)
	case g.kind() == modelGap:
		return w.correct(ctx, j)
	}
	return w.correctThrottled(ctx, j)
}

func (w *worker) finish(ctx context.Context, kind gapKind) {
	j := w.jobs[kind]
	w.host.Fail(ctx, "recompute", "failed to compute past steps, will retry", j.err,
		"tenant", w.tenant, "group", j.group.Name, "from", cliutil.Time(j.From))
	for _, n := range j.notes {
		if n.Rule != "" {
			n.Reason.Detail = n.Rule + " ran ahead of its inputs; see varve rules"
		}
		w.host.Logger.Warn("leaving past steps as they are", "tenant", w.tenant, "group", j.group.Name,
			"from", cliutil.Time(n.MinTime), "to", cliutil.Time(n.MaxTime), "reason", n.Reason.String())
	}
	w.schedule.finish(j, w.host.Now())
	w.notes = append(w.notes, j.notes...)
	w.jobs[kind] = nil
	w.changed = true
}
