package ruler

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/varvedb/varve/pkg/rules"
)

// checkpoint is what the next owner of a group needs in order to continue. It is written whenever an alert changes its
// state, so unlike the series ALERTS_FOR_STATE, it is complete at once and covers keep_firing_for.
type checkpoint struct {
	// Evaluated is the last complete step, in Unix milliseconds. It may be checkpointInterval out of date.
	Evaluated int64                     `json:"evaluated"`
	Gaps      []gap                     `json:"gaps,omitempty"`
	Alerts    map[string][]*rules.Alert `json:"alerts,omitempty"` // By rules.State.Key.
}

const (
	checkpointPrefix   = "__varve__/ruler/"
	checkpointInterval = 5 * time.Minute
	maxCheckpointBytes = 1 << 30
	// outageTolerance is the longest pause across which a pending alert keeps its start. It matches Prometheus.
	outageTolerance = time.Hour
)

// progress tracks a group's evaluations and its checkpoint.
type progress struct {
	evaluated int64 // The last complete step, or 0.
	takenOver bool  // That step was evaluated by another runner.

	restored bool // The checkpoint has been read, so it may be overwritten.
	saved    uint64
	savedAt  time.Time
}

// restore merges the group's checkpoint into its state, unless it has done so. While the bucket is unavailable, the
// group is evaluated without it, because a late alert is better than none.
func (r *runner) restore(ctx context.Context) {
	p := &r.progress
	if p.restored {
		return
	}
	data, err := readObject(ctx, r.opts.Bucket, checkpointPrefix+r.id, maxCheckpointBytes)
	if p.restored = err == nil || r.opts.Bucket.IsObjNotFoundErr(err); err != nil {
		if !p.restored {
			r.fail(ctx, "checkpoint", "failed to read checkpoint", err, "group", r.id)
		}
		return
	}
	var c checkpoint
	if err := json.Unmarshal(data, &c); err != nil {
		r.fail(ctx, "checkpoint", "ignoring corrupt checkpoint", err, "group", r.id)
		return
	}
	if p.evaluated > c.Evaluated { // The catch-up also repeats the steps that this runner has evaluated.
		c.Gaps = append(c.Gaps, gap{c.Evaluated + 1, p.evaluated})
	} else {
		p.evaluated, p.takenOver = c.Evaluated, true
	}
	for _, g := range c.Gaps {
		r.gaps.add(g)
	}
	g := r.evaluator.Group
	outage := r.opts.Now().Sub(time.UnixMilli(c.Evaluated)) - g.Offset - g.Interval
	r.evaluator.Restore(c.Alerts, outage <= outageTolerance)
	p.savedAt = time.Now()
	r.sendMu.Lock()
	defer r.sendMu.Unlock()
	// They are renewed only if the first evaluation takes long, because they may have resolved in the meantime.
	r.outgoing, r.sentAt = r.notifications(), time.Now().Add(-resendInterval/2)
}

// save writes the checkpoint if its alerts or gaps have changed. Mere progress is saved less often, unless force is set.
func (r *runner) save(ctx context.Context, force bool) {
	p := &r.progress
	c := checkpoint{Evaluated: p.evaluated, Gaps: r.gaps.list(), Alerts: map[string][]*rules.Alert{}}
	var state uint64 // Independent of the order of alerts.
	for _, g := range c.Gaps {
		state += xxhash.Sum64(fmt.Append(nil, g))
	}
	for _, s := range r.evaluator.States {
		for hash, a := range s.Alerts {
			c.Alerts[s.Key] = append(c.Alerts[s.Key], a)
			state += xxhash.Sum64(fmt.Append(nil, s.Key, hash, a.ActiveAt, a.FiredAt, a.ResolvedAt, a.KeepFiringSince))
		}
	}
	needsProgress := len(c.Alerts) > 0 || r.records() && r.evaluator.Idle == nil && p.evaluated > 0
	due := needsProgress && (force || time.Since(p.savedAt) >= checkpointInterval)
	if !p.restored || state == p.saved && !due {
		return
	}
	data, err := json.Marshal(c)
	if err == nil {
		ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
		defer cancel()
		err = r.opts.Bucket.Upload(ctx, checkpointPrefix+r.id, bytes.NewReader(data))
	}
	if r.fail(ctx, "checkpoint", "failed to write checkpoint", err, "group", r.id); err == nil {
		p.saved, p.savedAt = state, time.Now()
	}
}
