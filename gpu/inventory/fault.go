package inventory

import "github.com/varvedb/varve/gpu/source"

// Fault is a statement that something is wrong with a node or one of its parts. It does not say what the fault costs.
type Fault struct {
	source.Statement
	Kind  FaultKind
	GPUID string // Empty unless it is confined to one GPU.
	Since int64  // When it began, or 0 if the source does not say.
}

// FaultKind says what a fault can do.
type FaultKind string

// The kinds of faults.
const (
	KindFatal     FaultKind = "fatal"     // An XID has disabled a GPU.
	KindDisabling FaultKind = "disabling" // A GPU is missing, frozen or unhealthy. During a repair, that is normal.
	KindLink      FaultKind = "link"      // A port or a GPU has had an error that stops jobs, but leaves the GPUs usable.
	KindStated    FaultKind = "stated"    // A scheduler or a health checker reports it. Its effect is unknown.
	KindWarning   FaultKind = "warning"   // A reading is alarming, but stops no job.
	KindSilence   FaultKind = "silence"   // The node's exporter is silent, and nothing says that the node is up.
	KindUnready   FaultKind = "unready"   // The node does not respond to its scheduler.
	KindDeclared  FaultKind = "declared"  // An operator says that the node has failed.
)

// OwnSource is the source of the faults that the model finds by itself.
const OwnSource = "varve"

// OwnFault returns a fault whose source is OwnSource.
func OwnFault(kind FaultKind, reason string, since int64) Fault {
	return Fault{Statement: source.Statement{Reason: reason, Source: OwnSource}, Kind: kind, Since: since}
}

// AppendFaults appends the faults that the samples of a GPU show at a time. The GPU must report or have evidence. If
// its scheduler has withdrawn it, any recent XID counts, because a harmless code often overwrites the fatal one between
// two scrapes.
func (d *Device) AppendFaults(faults []Fault, now int64, isWithdrawn bool) []Fault {
	add := func(kind FaultKind, reason string, since int64) {
		f := OwnFault(kind, reason, since)
		f.GPUID = d.ID
		faults = append(faults, f)
	}
	isNewXID := d.xid.state == dated && now-d.xid.time <= source.Lookback.Milliseconds()
	switch {
	case d.fault.state != noXID:
		add(KindFatal, d.fault.reason(), d.fault.time)
	case d.reportedSince != 0:
		add(KindDisabling, reasonReported, d.reportedSince)
	case d.frozen():
		add(KindDisabling, reasonFrozen, d.unchangedSince)
	case isNewXID && (isWithdrawn || xidMayStopJobs(d.xid.code)):
		add(KindLink, d.xid.reason(), d.xid.time)
	case isNewXID && xidWarns(d.xid.code):
		add(KindWarning, d.xid.reason(), d.xid.time)
	}
	for _, w := range d.warnings {
		faults = append(faults, Fault{Statement: w, Kind: KindWarning, GPUID: d.ID})
	}
	return faults
}

// HasXID reports whether the exporter shows any XID for the GPU.
func (d *Device) HasXID() bool { return d.xid.state != noXID }
