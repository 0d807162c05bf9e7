package quarantine

import (
	"context"
	"errors"
	"log/slog"
)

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
		record, err = c.guard.readRecord(ctx, c.id)
	}
	if err != nil {
		c.guard.fail(ctx, c.id, err)
		return
	}
	c.record, c.read, c.unsaved = record, true, false
}

// Run calls eval for work that is not quarantined. If eval panics, Run quarantines the work and returns an error.
func (c *Case) Run(ctx context.Context, work Work, eval func(context.Context) error) error {
	stopWatching := c.guard.watchMemory(ctx, c.id, work, c.record.appliesTo(work.Version))
	err := c.guard.Recover(ctx, c.id, work.Version, eval)
	if hasRecord := stopWatching(); hasRecord {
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
