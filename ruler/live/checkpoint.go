package live

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/alertmanager"
	"github.com/varvedb/varve/ruler/host"
)

// Checkpoint is what the next owner of a group needs in order to continue. It is written whenever an alert changes its
// state, so unlike the series ALERTS_FOR_STATE, it is complete at once and covers keep_firing_for.
type Checkpoint struct {
	// Evaluated is the last complete step, in Unix milliseconds.
	Evaluated int64 `json:"evaluated"`
	// Since holds the first step of the current rules for each recorded metric, by rules.Group.MetricVersions. Earlier
	// releases have not stored it.
	Since map[string]int64 `json:"since,omitempty"`
	// Recorded holds the last step that each rule has recorded while the group has had the fingerprint Version. The GPU
	// model has neither.
	Version  string  `json:"version,omitempty"`
	Recorded []int64 `json:"recorded,omitempty"`
	// SavedAt is when the checkpoint was written, and so about when its alerts were last sent.
	SavedAt int64                     `json:"saved_at"`
	Alerts  map[string][]*rules.Alert `json:"alerts,omitempty"` // By rules.State.Key.
}

const (
	checkpointPrefix   = "__varve__/ruler/"
	maxCheckpointBytes = 1 << 30
	// A group with alerts is saved regularly, so that the next owner can tell whether they have expired.
	alertCheckpointInterval = alertmanager.ResendInterval * 3 / 4
	// A ruler whose evaluations fail saves less often. If another ruler evaluates the same group successfully, the
	// failing one could otherwise overwrite each of the other's checkpoints before reading it.
	failingCheckpointInterval = alertmanager.ResendInterval * 5 / 2
)

// Progress tracks a group's evaluations and its checkpoint.
type Progress struct {
	Evaluated int64 // The last complete step, or 0.
	TakenOver bool  // That step was evaluated by another runner.
	Failing   bool  // The last step was not complete.
	Advanced  bool  // A step has been recorded since the last checkpoint, which makes the next one due.

	since    map[string]int64 // See Checkpoint.
	version  string           // See Checkpoint.
	recorded []int64          // See Checkpoint.
	first    int64            // The first step of that version on this runner.

	restored bool   // The checkpoint has been read, so it may be overwritten.
	saved    uint64 // The Checkpoint.hash of what was last read or written.
	savedAt  time.Time
}

// restore reads the group's checkpoint and merges it into the state. After that has succeeded once, it does so only if
// another ruler has got further, as when this one was frozen or cut off from the cluster. While the bucket is
// unavailable, the group is evaluated without its checkpoint, because a late alert is better than none.
func (r *Runner) restore(ctx context.Context) {
	data, err := host.ReadObject(ctx, r.host.Bucket, checkpointPrefix+r.id, maxCheckpointBytes)
	missing := err != nil && r.host.Bucket.IsObjNotFoundErr(err)
	if err != nil && !missing {
		r.host.Fail(ctx, "checkpoint", "failed to read rule group checkpoint", err, "group", r.id)
		return
	}
	p := &r.progress
	if err := format.Check(data); err != nil {
		p.restored = false // Do not overwrite a format that this binary cannot read.
		r.host.Fail(ctx, "checkpoint", "failed to read rule group checkpoint", err, "group", r.id)
		return
	}
	if missing {
		p.restored = true
		return
	}
	var c Checkpoint
	if err := json.Unmarshal(data, &c); err != nil {
		r.host.Fail(ctx, "checkpoint", "replacing corrupt rule group checkpoint", err, "group", r.id)
		if p.restored {
			return
		}
		if c, err = r.estimateCheckpoint(ctx); err != nil {
			r.host.Fail(ctx, "checkpoint", "failed to read rule group checkpoint", err, "group", r.id)
			return
		}
	}
	now := r.host.Now()
	first := !p.restored
	p.restored = true
	c.capTimes(now.UnixMilli())

	// Even a checkpoint that is behind matters: if this runner had to start without it, the steps in between are a gap.
	r.gaps = append(r.gaps, r.driver.Resume(c, first, r.evaluator.Group, p)...)
	isAhead := c.Evaluated > p.Evaluated
	if !isAhead && !first {
		return
	}
	if isAhead {
		p.Evaluated = c.Evaluated
		p.TakenOver = true
	}

	// The time since the checkpoint is an outage only if the alerts have expired in Alertmanager.
	// They may have been resent after SavedAt, since save runs only after an evaluation; the margin allows for that.
	// After an outage, Restore makes firing alerts pending again.
	outage := now.Sub(time.UnixMilli(c.SavedAt))
	if outage <= alertmanager.AlertValidity+max(r.evaluator.Group.Interval, alertmanager.ResendInterval) {
		outage = 0
	}
	p.saved = c.hash()
	p.savedAt = time.Now()
	r.evaluator.Restore(c.Alerts, c.Evaluated, outage)
	if !first {
		// Count the merged alerts as saved, so that the merge alone does not overwrite the other ruler's checkpoint.
		p.saved = r.currentCheckpoint().hash()
	}
	r.outbox.Restore(r.evaluator.States)
}

// estimateCheckpoint stands in for a corrupt checkpoint. The time of its object tells how far the group had got, so
// that it still computes the steps that it has missed since. An early estimate only repeats some steps. The rules count
// as unchanged for a week before, or late samples for that time would cause no check.
func (r *Runner) estimateCheckpoint(ctx context.Context) (Checkpoint, error) {
	ctx, cancel := host.WithBucketTimeout(ctx)
	defer cancel()
	attributes, err := r.host.Bucket.Attributes(ctx, checkpointPrefix+r.id)
	if err != nil {
		return Checkpoint{}, err
	}
	g := r.evaluator.Group
	evaluated := attributes.LastModified.Add(-g.Offset - 2*g.Interval).UnixMilli()
	evaluated -= evaluated % g.Interval.Milliseconds()
	c := Checkpoint{
		Evaluated: evaluated, Since: map[string]int64{},
		Version: g.Fingerprint(), Recorded: slices.Repeat([]int64{evaluated}, len(g.Rules)),
	}
	const week = 7 * 24 * time.Hour // How far back ingesters accept samples by default.
	for _, version := range g.MetricVersions() {
		c.Since[version] = evaluated - week.Milliseconds()
	}
	return c, nil
}

// EvaluatedRanges returns the range from the first to the last step for each of a group's rules.Group.MetricVersions,
// as of its checkpoint.
func EvaluatedRanges(ctx context.Context, bkt objstore.Bucket, id string) (map[string]block.TimeRange, error) {
	data, err := host.ReadObject(ctx, bkt, checkpointPrefix+id, maxCheckpointBytes)
	if err != nil && bkt.IsObjNotFoundErr(err) {
		return nil, nil
	}
	var c Checkpoint
	if err == nil {
		err = format.Unmarshal(data, &c)
	}
	ranges := map[string]block.TimeRange{}
	for version, since := range c.Since {
		ranges[version] = block.Inclusive(since, c.Evaluated)
	}
	return ranges, err
}

// capTimes moves the times after now (Unix ms) to it, because the writer's clock may have been wrong.
func (c *Checkpoint) capTimes(now int64) {
	c.Evaluated = min(c.Evaluated, now)
	for _, alerts := range c.Alerts {
		for _, a := range alerts {
			if a != nil {
				a.ActiveAt = min(a.ActiveAt, now)
				a.FiredAt = min(a.FiredAt, now)
				a.ResolvedAt = min(a.ResolvedAt, now)
				a.KeepFiringSince = min(a.KeepFiringSince, now)
			}
		}
	}
}

// HandOver makes the next ruler that evaluates the group with the given ID continue with the alerts of e.
// fleetgen calls it after computing history. The checkpoint names no evaluated step, so it passes on only alerts.
func HandOver(ctx context.Context, bkt objstore.Bucket, id string, e *rules.Evaluator, now time.Time) error {
	return host.ReplaceObject(ctx, bkt, checkpointPrefix+id, newCheckpoint(e, 0, now))
}

func (r *Runner) currentCheckpoint() Checkpoint {
	c := newCheckpoint(r.evaluator, r.progress.Evaluated, r.host.Now())
	c.Since = r.progress.since
	c.Version = r.progress.version
	c.Recorded = r.progress.recorded
	return c
}

func newCheckpoint(e *rules.Evaluator, evaluated int64, now time.Time) Checkpoint {
	c := Checkpoint{Evaluated: evaluated, SavedAt: now.UnixMilli(), Alerts: map[string][]*rules.Alert{}}
	for _, s := range e.States {
		for _, a := range s.Alerts {
			c.Alerts[s.Key] = append(c.Alerts[s.Key], a)
		}
	}
	return c
}

// hash covers the states of the alerts, in any order. It is 0 if there are none.
func (c Checkpoint) hash() (sum uint64) {
	for key, alerts := range c.Alerts {
		for _, a := range alerts {
			if a != nil {
				sum += xxhash.Sum64(fmt.Append(nil, key, a.Labels.Hash(), a.ActiveAt, a.FiredAt, a.ResolvedAt, a.KeepFiringSince))
			}
		}
	}
	return sum
}

// save queues the gaps, and then writes the checkpoint if its alerts have changed or a step has been recorded. The
// next owner thus knows which steps were missed. Unchanged alerts are saved less often, unless forced.
// In the other order, a crash would leave a checkpoint beyond steps that no gap covers, and nobody would compute them.
func (r *Runner) save(ctx context.Context, force bool) {
	writeCtx, cancel := host.WithBucketTimeout(ctx)
	defer cancel()
	p := &r.progress
	if _, err := late.Add(writeCtx, r.host.Bucket, r.tenant, late.Entries{Gaps: r.gaps}); err != nil {
		r.host.Fail(ctx, "checkpoint", "failed to queue missed steps", err, "group", r.id)
		return
	}
	r.gaps = nil

	c := r.currentCheckpoint()
	var due bool
	age := time.Since(p.savedAt)
	switch {
	case p.Advanced:
		due = true
	case len(c.Alerts) > 0 && p.Failing:
		due = age >= failingCheckpointInterval
	case len(c.Alerts) > 0:
		due = force || age >= alertCheckpointInterval
	}
	hash := c.hash()
	unchanged := hash == p.saved
	if !p.restored || (unchanged && !due) {
		return
	}

	if err := format.WriteObject(writeCtx, r.host.Bucket, checkpointPrefix+r.id, c); err != nil {
		r.host.Fail(ctx, "checkpoint", "failed to write rule group checkpoint", err, "group", r.id)
		return
	}
	p.saved = hash
	p.savedAt = time.Now()
	p.Advanced = false
}
