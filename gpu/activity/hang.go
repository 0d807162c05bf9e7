package activity

import (
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/finding"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// taskKey identifies a task.
type taskKey struct {
	gpuID string
	job   allocation.Job
}

// hang is a task's pause that is a hang, or will count as one if the task's process ends in it.
type hang struct {
	since     int64
	isCertain bool
	isBlocked bool // A failure explains it.
}

// IsStalled reports whether a busy GPU hangs, as far as this step and later ones show.
func (t *Tracker) IsStalled(d *allocation.GPU, j allocation.Job) bool {
	_, isFound := t.findings.About(finding.OfTask(finding.Stalled, d, j))
	return isFound || t.hangs[taskKey{d.ID, j}].isCertain
}

// FindHangs follows the hangs after Run. Each that has become certain is a finding, unless a failure explains it.
func (t *Tracker) FindHangs(gpus []*allocation.GPU, isBlocked func(allocation.Job) bool, out *output.Writer) {
	previous := t.hangs
	t.hangs = map[taskKey]hang{}
	confirm := func(key taskKey, h hang) {
		s := finding.Subject{Kind: finding.Stalled, Cluster: key.job.Cluster, GPU: key.gpuID, Peers: key.job.PeerGroup}
		t.findings.Add(finding.Finding{Subject: s, From: h.since})
	}

	for _, d := range gpus {
		for _, k := range t.tasks[d] {
			if k.State == Idle {
				continue
			}
			key := taskKey{d.ID, k.Job}
			last, hadHang := previous[key]
			delete(previous, key)
			h, ok := last, hadHang
			if k.State != Unseen {
				h, ok = t.hangOf(d, k)
			}
			if !ok {
				continue
			}
			h.isBlocked = isBlocked(k.Job)
			if h.isCertain && !last.isCertain && !h.isBlocked {
				confirm(key, h)
			}
			t.hangs[key] = h
			h.save(out, d, k.Job)
		}
	}
	// The rest have gone idle or away, as at a timeout. A training checkpoint would have ended in work.
	for key, h := range previous {
		if h.isBlocked || isBlocked(key.job) {
			continue
		}
		if !h.isCertain {
			confirm(key, h)
		}
		if j := key.job; j.Name != "" {
			out.MaxTotal(metricHang, source.Seconds(t.step.Time), j.Labels("cluster", j.Cluster)...)
		}
	}
}

// hangOf returns the hang of a task that utilizes its GPU, if it has one. What the job reports about its own progress
// takes precedence. Otherwise, the task hangs if it spins while no other GPU of the job works.
func (t *Tracker) hangOf(d *allocation.GPU, k Task) (h hang, ok bool) {
	looksHung := k.LooksHung() && !t.working[k.Job]
	samples := t.suspects[d.ID]
	h.isCertain = t.progress.Hangs(k.Job, looksHung && k.State == Spinning)
	window := minTimeout
	if t.step.Since(k.Worked) > spinWindow { // It has never got to work, or not since its last restart.
		window = minRepeatedTimeout
	}
	mayTimeOut := looksHung && samples.isSteadyFor(window) && t.progress.Hangs(k.Job, true)
	if !h.isCertain && !mayTimeOut {
		return h, false
	}
	moved, due := t.progress.PauseOf(k.Job)
	h.since = due
	if looksHung {
		h.since = max(samples.since, k.Worked+1, t.jobWorked[k.Job]+1, moved+1)
	}
	// An earlier start would make no difference, and a restart could not tell it.
	h.since = max(h.since, t.step.Time-finding.Reach.Milliseconds())
	return h, true
}

func (h hang) save(out *output.Writer, d *allocation.GPU, j allocation.Job) {
	out.Begin(d.Location())
	pairs := j.Labels("certain", output.Flag(h.isCertain), "blocked", output.Flag(h.isBlocked))
	out.Save(recordHang, source.Seconds(h.since), pairs...)
}

func hangsIn(records []output.Record) map[taskKey]hang {
	hangs := map[taskKey]hang{}
	for _, r := range records {
		key := taskKey{r.Get("uuid"), allocation.JobIn(r)}
		hangs[key] = hang{since: r.Time(), isCertain: r.Has("certain"), isBlocked: r.Has("blocked")}
	}
	return hangs
}
