// Package quarantine stops the rule groups that crash rulers.
//
// A group is quarantined only on evidence that names it: a panic, the trace of a fatal error, or memory that ran out
// during two of its evaluations. The mere death of a ruler is no evidence.
package quarantine

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"regexp"
	"runtime/debug"
	"runtime/pprof"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/semaphore"

	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler/host"
)

// crashRecord holds the evidence against a group. It is stored in the bucket, so that it follows the group.
type crashRecord struct {
	// Version is the Work.Version that the record applies to.
	Version string `json:"version"`
	// Reason is set if the group is quarantined. Otherwise it is only suspected; see Guard.watch.
	Reason string `json:"reason,omitempty"`
}

func (r crashRecord) appliesTo(version string) bool {
	return version != NoVersion && r.Version == version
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

// Work identifies the rules that an evaluation runs.
type Work struct {
	// Version is the fingerprint of the rules that a crash would quarantine, or NoVersion.
	Version string
	// Urgent work does not wait for the trials of other suspects.
	Urgent bool
}

// NoVersion is the Work.Version of rules that cannot be quarantined. No record applies to it.
const NoVersion = ""

// Guard runs the evaluations of a process, and records the evidence if one crashes. It is safe for concurrent use.
type Guard struct {
	host        *host.Host
	trials      *semaphore.Weighted // Serializes the evaluations of groups that are suspected of a crash.
	quarantined *prometheus.GaugeVec
	unsaved     sync.Map // The crashRecord that ReportCrash has failed to store, by ID, until Open takes it.
}

// NewGuard returns a Guard.
func NewGuard(h *host.Host) *Guard {
	quarantined := h.NewGaugeVec("varve_ruler_quarantined_groups",
		"Rule groups that are not evaluated because they crashed a ruler.", "tenant")
	return &Guard{host: h, trials: semaphore.NewWeighted(1), quarantined: quarantined}
}

// Replay is a kind of evaluation of past steps, and the suffix of its crashRecord. Each has its own, because one that
// survives would withdraw a shared record, and one that crashes would stop the others.
type Replay string

// The kinds of Replay.
const (
	Fill  Replay = ".fill"
	Check Replay = ".check"
)

// ReplayObjects returns the names of the records of a group's replays, which must be deleted with the group.
func ReplayObjects(id string) []string {
	return []string{quarantinePrefix + id + string(Fill), quarantinePrefix + id + string(Check)}
}

// RunReplay calls replay, unless that kind is quarantined for this version of a group, in which case it returns why. A
// replay can wait, so unlike Case.Run, it fails if the bucket does, and a panic is only an error.
func (g *Guard) RunReplay(
	ctx context.Context, kind Replay, id, version string, replay func(context.Context) error,
) (string, error) {
	id += string(kind)
	record, err := g.readRecord(ctx, id, version)
	if err != nil {
		return "", err
	}
	suspect := record.appliesTo(version)
	if suspect && record.Reason != "" {
		return record.Reason, nil
	}
	hasRecord, err := g.watch(ctx, id, Work{Version: version}, suspect, replay)
	if hasRecord {
		// The process has survived, so the record is withdrawn even if the replay has failed.
		err = cmp.Or(err, g.writeRecord(context.WithoutCancel(ctx), id, crashRecord{}))
	}
	return "", err
}

// readRecord returns the zero record if the group has none. A corrupt record is no evidence, but makes the given
// version a suspect, whose next evaluation replaces it.
func (g *Guard) readRecord(ctx context.Context, id, version string) (record crashRecord, _ error) {
	data, err := host.ReadObject(ctx, g.host.Bucket, quarantinePrefix+id, maxRecordBytes)
	if err != nil {
		if g.host.Bucket.IsObjNotFoundErr(err) {
			return crashRecord{}, nil
		}
		return crashRecord{}, err
	}
	err = format.Unmarshal(data, &record)
	if err != nil && !errors.Is(err, format.ErrNewer) {
		g.host.Logger.Warn("record of a crash is corrupt, suspecting the group", "object", quarantinePrefix+id, "err", err)
		return crashRecord{Version: version}, nil
	}
	return record, err
}

// writeRecord stores a group's record. The zero record deletes the object.
func (g *Guard) writeRecord(ctx context.Context, id string, record crashRecord) error {
	if record == (crashRecord{}) {
		return host.DeleteObjects(ctx, g.host.Bucket, quarantinePrefix+id)
	}
	return host.ReplaceObject(ctx, g.host.Bucket, quarantinePrefix+id, record)
}

func (g *Guard) timestamp() string { return g.host.Now().UTC().Format(time.RFC3339) }

func (g *Guard) fail(ctx context.Context, id string, err error) {
	g.host.Fail(ctx, "quarantine", "failed to synchronize rule group quarantine", err, "group", id)
}

var errPanicked = series.Errorf(series.Unavailable, "evaluation panicked; see the ruler's log")

// Recover calls work for a group, and turns a panic into an error. Unless version is NoVersion, a crash of the process
// quarantines that version.
func (g *Guard) Recover(ctx context.Context, id, version string, work func(context.Context) error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			g.host.Logger.Error("rule group panicked", "group", id, "panic", p, "stack", string(debug.Stack()))
			err = errPanicked
		}
	}()
	// ReportCrash finds the label in a crash report.
	pprof.Do(ctx, pprof.Labels(crashLabel, id+" "+version), func(ctx context.Context) { err = work(ctx) })
	return err
}

var (
	// firstGoroutine matches a crash report up to the end of the stack of the goroutine that crashed.
	// Its submatch is the rest of that goroutine's header line, which has the pprof labels that Recover has set.
	firstGoroutine = regexp.MustCompile(`(?ms)\A.*?^goroutine \d+ [^\n]*\[running([^\n]*)\n.*?(?:\n\n|\z)`)
	// The report may be from a build of Go 1.26, which puts the name of a label in quotes.
	groupLabel = regexp.MustCompile(crashLabel + `"?: "([^" ]+) ([0-9a-f]+)"`)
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
// wrote to debug.SetCrashOutput. It must be called before any group runs, and as early as possible, so that other
// rulers find the record when they take over.
func (g *Guard) ReportCrash(ctx context.Context, report []byte) {
	id, version, found := blame(report)
	if !found {
		return
	}
	g.host.Logger.Error("quarantining the rule group that crashed the previous process", "object", quarantinePrefix+id)
	record := crashRecord{Version: version, Reason: "it crashed a ruler that restarted at " + g.timestamp()}
	if err := g.writeRecord(ctx, id, record); err != nil {
		g.fail(ctx, id, err)
		g.unsaved.Store(id, record)
	}
}

// watch is like Recover, but also leaves evidence in case eval ends in an OOM kill, which has no crash report. If half
// of the free memory disappears meanwhile, it writes a record in advance. Other evaluations are running too, so a first
// record only makes the group a suspect. A second record quarantines it, so suspects are evaluated one at a time, in
// trials. They wait for at most maxTrialWait, and urgent work does not wait at all.
//
// hasRecord reports whether there is a record, be it new or a suspect's. The caller must then withdraw it, because the
// process has survived the evaluation.
func (g *Guard) watch(
	ctx context.Context, id string, work Work, suspect bool, eval func(context.Context) error,
) (hasRecord bool, _ error) {
	if g.host.Memory == nil || work.Version == NoVersion {
		return false, g.Recover(ctx, id, work.Version, eval)
	}
	next := crashRecord{Version: work.Version}
	if suspect {
		next.Reason = "memory ran out during two of its evaluations, the second after " + g.timestamp()
		if !work.Urgent {
			endTrial := g.startTrial(ctx)
			defer endTrial()
		}
	}

	// With 4 of 10 GB in use, the threshold is 7 GB. Near the limit, it still takes a growth of 5% of the limit.
	initial, limit := g.host.Memory()
	threshold := initial + max((limit-initial)/2, limit/20)
	watchCtx, stopWatching := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	watcher.Go(func() {
		for !hasRecord && loop.Sleep(watchCtx, memoryCheckInterval) == nil {
			if used, _ := g.host.Memory(); used > threshold {
				hasRecord = true // Even a failed write may reach the bucket.
				g.fail(ctx, id, g.writeRecord(context.WithoutCancel(ctx), id, next))
			}
		}
	})
	err := g.Recover(ctx, id, work.Version, eval)
	stopWatching()
	watcher.Wait()
	return hasRecord || suspect, err
}

// startTrial waits until no other suspected group is being evaluated, but for at most maxTrialWait.
func (g *Guard) startTrial(ctx context.Context) (end func()) {
	ctx, cancel := context.WithTimeout(ctx, maxTrialWait)
	defer cancel()
	if g.trials.Acquire(ctx, 1) != nil {
		return func() {}
	}
	return func() { g.trials.Release(1) }
}

// Case is a runner's copy of the record of its group. A failure of the bucket does not stop the group, and is made up
// for by the next Sync. It is not safe for concurrent use.
type Case struct {
	guard      *Guard
	id, tenant string
	log        *slog.Logger

	record   crashRecord
	read     bool // The bucket has been read once.
	unsaved  bool // The bucket has yet to be updated to record.
	reported bool // The group was quarantined at the last Report.
}

// Open returns the Case for the live evaluation of a tenant's group.
func (g *Guard) Open(id, tenant string, log *slog.Logger) *Case {
	c := &Case{guard: g, id: id, tenant: tenant, log: log}
	if record, found := g.unsaved.LoadAndDelete(id); found {
		c.record, c.unsaved = record.(crashRecord), true
	}
	return c
}

// Reason returns why a version of the group is quarantined, or "".
func (c *Case) Reason(version string) string {
	if !c.record.appliesTo(version) {
		return ""
	}
	return c.record.Reason
}

// Sync writes the record if it is unsaved. Otherwise it reads the record on the first call, and on every call while
// the record applies to version, because an operator may delete it.
func (c *Case) Sync(ctx context.Context, version string) {
	var err error
	record := c.record
	switch {
	case c.unsaved:
		err = c.guard.writeRecord(ctx, c.id, record)
	case !c.read || record.appliesTo(version):
		record, err = c.guard.readRecord(ctx, c.id, version)
	}
	if err != nil {
		c.guard.fail(ctx, c.id, err)
		return
	}
	c.record, c.read, c.unsaved = record, true, false
}

// Run calls eval for work that is not quarantined. If eval panics, Run quarantines the work and returns an error.
func (c *Case) Run(ctx context.Context, work Work, eval func(context.Context) error) error {
	hasRecord, err := c.guard.watch(ctx, c.id, work, c.record.appliesTo(work.Version), eval)
	if hasRecord {
		c.Clear(ctx) // The process has survived.
	}
	if errors.Is(err, errPanicked) && work.Version != NoVersion {
		c.set(ctx, crashRecord{Version: work.Version, Reason: "its evaluation panicked at " + c.guard.timestamp()})
	}
	return err
}

// Clear deletes the record.
func (c *Case) Clear(ctx context.Context) { c.set(ctx, crashRecord{}) }

func (c *Case) set(ctx context.Context, record crashRecord) {
	c.record, c.unsaved = record, true
	c.Sync(context.WithoutCancel(ctx), NoVersion)
}

// Report logs and counts a change of whether the group is quarantined. reason is nil if it is not, or no longer runs.
func (c *Case) Report(reason error) {
	switch {
	case reason != nil && !c.reported:
		c.log.Error("rule group is quarantined", "object", quarantinePrefix+c.id, "err", reason)
		c.guard.quarantined.WithLabelValues(c.tenant).Inc()
	case reason == nil && c.reported:
		c.guard.quarantined.WithLabelValues(c.tenant).Dec()
	}
	c.reported = reason != nil
}
