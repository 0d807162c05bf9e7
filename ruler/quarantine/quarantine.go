package ruler

import (
	"context"
	"path"
	"regexp"
	"runtime/debug"
	"runtime/pprof"
	"time"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/series"
)

// A group is quarantined only on evidence that names it: a panic, the trace of a fatal error, or memory that ran out
// during two of its evaluations. The mere death of a ruler is no evidence.

// crashRecord holds the evidence against a group. It is stored in the bucket, so that it follows the group.
type crashRecord struct {
	// Version is the definition.version that the record applies to.
	Version string `json:"version"`
	// Reason is set if the group is quarantined. Otherwise it is only suspected; see watchMemory.
	Reason string `json:"reason,omitempty"`
}

const (
	quarantinePrefix = "__varve__/quarantine/"
	maxRecordBytes   = 4 << 10
	// crashLabel is the goroutine label that holds a group's ID and version.
	crashLabel = "rule_group"

	memoryCheckInterval = 50 * time.Millisecond
	// maxTrialWait bounds how long a suspected group waits for the trials of others.
	maxTrialWait = time.Minute
)

// noVersion is the definition.version of work that cannot be quarantined. No crashRecord applies to it.
const noVersion = ""

// crashState is a runner's copy of its crashRecord.
type crashState struct {
	record  crashRecord
	read    bool // The bucket has been read once.
	unsaved bool // The bucket has yet to be updated to record.
}

// against returns the record if it applies to the given version.
func (c *crashState) against(version string) (_ crashRecord, found bool) {
	if version == noVersion || c.record.Version != version {
		return crashRecord{}, false
	}
	return c.record, true
}

// quarantine returns an error that explains why a definition is quarantined, or nil.
func (r *runner) quarantine(d *definition) error {
	record, _ := r.crashes.against(d.version)
	switch {
	case record.Reason == "":
		return nil
	case d.exemptRules != nil:
		return series.Errorf(series.Unavailable, "the tenant's alerts in the GPU model are quarantined, and the built-in "+
			"ones run in their place, because %s; change them to run them again", record.Reason)
	}
	return series.Errorf(series.Unavailable, "group is quarantined, because %s; change it to run it again", record.Reason)
}

// setRecord replaces the group's record. The zero value deletes it.
func (r *runner) setRecord(ctx context.Context, record crashRecord) {
	r.crashes.record = record
	r.crashes.unsaved = true
	r.syncRecord(context.WithoutCancel(ctx), noVersion)
}

// syncRecord writes the record if it is unsaved. Otherwise it reads the record on the first call, and on every call
// while the record applies to version, because an operator may delete it. A failed read does not stop the group.
func (r *runner) syncRecord(ctx context.Context, version string) {
	var err error
	record := r.crashes.record
	_, applies := r.crashes.against(version)
	switch {
	case r.crashes.unsaved:
		err = r.ruler.writeRecord(ctx, r.id, record)
	case !r.crashes.read || applies:
		record, err = r.ruler.readRecord(ctx, r.id)
	}
	if err != nil {
		r.ruler.fail(ctx, "quarantine", "failed to synchronize rule group quarantine", err, "group", r.id)
		return
	}
	r.crashes = crashState{record: record, read: true}
}

// readRecord returns the zero record if the group has none.
func (r *Ruler) readRecord(ctx context.Context, id string) (record crashRecord, _ error) {
	data, err := readObject(ctx, r.opts.Bucket, quarantinePrefix+id, maxRecordBytes)
	if err != nil {
		if r.opts.Bucket.IsObjNotFoundErr(err) {
			return crashRecord{}, nil
		}
		return crashRecord{}, err
	}
	err = format.Unmarshal(data, &record)
	return record, err
}

// writeRecord stores a group's record. The zero record deletes the object.
func (r *Ruler) writeRecord(ctx context.Context, id string, record crashRecord) error {
	ctx, cancel := withBucketTimeout(ctx)
	defer cancel()
	// Do not replace or delete an object that has a newer format than this build can read.
	if err := format.CheckObjects(ctx, r.opts.Bucket, quarantinePrefix+id); err != nil {
		return err
	}
	if record == (crashRecord{}) {
		return bucket.Delete(ctx, r.opts.Bucket, quarantinePrefix+id)
	}
	data, err := format.Marshal(record)
	if err != nil {
		return err
	}
	return bucket.WriteObject(ctx, r.opts.Bucket, quarantinePrefix+id, data)
}

func (r *Ruler) timestamp() string { return r.opts.Now().UTC().Format(time.RFC3339) }

// guard calls work for a group, and returns an error if that panics. Unless version is noVersion, a crash of the
// process quarantines that version.
func (r *Ruler) guard(ctx context.Context, id, version string, work func(context.Context)) (err error) {
	defer func() {
		if p := recover(); p != nil {
			r.opts.Logger.Error("rule group panicked", "group", id, "panic", p, "stack", string(debug.Stack()))
			err = series.Errorf(series.Unavailable, "evaluation panicked; see the ruler's log")
		}
	}()
	pprof.Do(ctx, pprof.Labels(crashLabel, id+" "+version), work) // See ReportCrash.
	return nil
}

var (
	// firstGoroutine matches a crash report up to the end of the stack of the goroutine that crashed.
	// Its submatch is the rest of that goroutine's header line, which has the pprof labels that guard has set.
	firstGoroutine = regexp.MustCompile(`(?ms)\A.*?^goroutine \d+ [^\n]*\[running([^\n]*)\n.*?(?:\n\n|\z)`)
	groupLabel     = regexp.MustCompile(`"` + crashLabel + `": "([^" ]+) ([0-9a-f]+)"`)
	// bystander matches the crashes that hit whichever goroutine is running: a signal from outside, or a lack of memory.
	bystander = regexp.MustCompile(`(?m)^SIG(QUIT|ABRT|TRAP)|^runtime\.\(\*mheap\)\.`)
)

// blame returns the group that a Go crash report names as its cause.
func blame(report []byte) (id, version string, found bool) {
	crashed := firstGoroutine.FindSubmatch(report)
	if crashed == nil || bystander.Match(crashed[0]) {
		return "", "", false
	}
	label := groupLabel.FindSubmatch(crashed[1])
	if label == nil {
		return "", "", false
	}
	return string(label[1]), string(label[2]), true
}

// ReportCrash quarantines the group, if any, that caused the previous process to crash. report is what that process
// wrote to debug.SetCrashOutput with GODEBUG=tracebacklabels=1. It must be called before Run, and as early as possible,
// so that other rulers find the record when they take over.
func (r *Ruler) ReportCrash(ctx context.Context, report []byte) {
	id, version, found := blame(report)
	if !found {
		return
	}
	r.opts.Logger.Error("quarantining the rule group that crashed the previous process", "object", quarantinePrefix+id)
	record := crashRecord{Version: version, Reason: "it crashed a ruler that restarted at " + r.timestamp()}
	if err := r.writeRecord(ctx, id, record); err != nil {
		r.fail(ctx, "quarantine", "failed to synchronize rule group quarantine", err, "group", id)
		// The group's runner takes the record from here when it starts. Run has not begun, so no lock is needed.
		r.unsavedCrashes = map[string]crashRecord{id: record}
	}
}

// watchMemory leaves evidence in case an evaluation ends in an OOM kill, which has no crash report. If half of the free
// memory disappears before stop is called, it writes a record in advance. Other evaluations are running too, so a first
// record only makes the group a suspect. A second record quarantines it, so suspects are evaluated one at a time, in
// trials. They wait for at most maxTrialWait, and the GPU model does not wait at all.
//
// stop reports whether there is a record, be it new or a suspect's. The caller must then withdraw it, because the
// process has survived the evaluation.
func (r *Ruler) watchMemory(ctx context.Context, id, version string, suspect bool) (stop func() bool) {
	if r.opts.Memory == nil || version == noVersion {
		return func() bool { return false }
	}
	next := crashRecord{Version: version}
	endTrial := func() {}
	if suspect {
		next.Reason = "memory ran out during two of its evaluations, the second after " + r.timestamp()
		isModel := id == modelID(path.Dir(id))
		if !isModel { // The built-in alerts must not wait.
			endTrial = r.startTrial(ctx)
		}
	}

	// With 4 of 10 GB in use, the threshold is 7 GB. Near the limit, it still takes a growth of 5% of the limit.
	initial, limit := r.opts.Memory()
	threshold := initial + max((limit-initial)/2, limit/20)
	watchCtx, cancel := context.WithCancel(ctx)
	wrote := make(chan bool, 1)
	go func() {
		for sleep(watchCtx, memoryCheckInterval) {
			if used, _ := r.opts.Memory(); used > threshold {
				err := r.writeRecord(context.WithoutCancel(ctx), id, next)
				r.fail(ctx, "quarantine", "failed to synchronize rule group quarantine", err, "group", id)
				// r.fail ignores a nil error. Even a failed write may have reached the bucket.
				wrote <- true
				return
			}
		}
		wrote <- false
	}()
	return func() bool {
		cancel()
		endTrial()
		return <-wrote || suspect
	}
}

// startTrial waits until no other suspected group is being evaluated, but for at most maxTrialWait.
func (r *Ruler) startTrial(ctx context.Context) (end func()) {
	ctx, cancel := context.WithTimeout(ctx, maxTrialWait)
	defer cancel()
	if r.trials.Acquire(ctx, 1) != nil {
		return func() {}
	}
	return func() { r.trials.Release(1) }
}

// reportQuarantine logs and counts a change of whether the group is quarantined. err is the result of quarantine.
func (r *runner) reportQuarantine(err error) {
	gauge := r.ruler.metrics.quarantined
	switch {
	case err != nil && !r.quarantined:
		r.log.Error("rule group is quarantined", "object", quarantinePrefix+r.id, "err", err)
		gauge.WithLabelValues(r.tenant).Inc()
	case err == nil && r.quarantined:
		gauge.WithLabelValues(r.tenant).Dec()
	}
	r.quarantined = err != nil
}
