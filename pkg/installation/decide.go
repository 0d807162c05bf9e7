package installation

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"
)

// This file decides, without I/O, whether a process may use a bucket. It compares three sources: the record on the
// process's disk (its data directory), the Record in the bucket, and the IDs that its peers gossip.
//
// A disk is new while it has no installation ID, and a bucket is unclaimed while it has none. The holder is the one
// disk to which a bucket is reserved, if any. A takeover is an operator's override of a refusal, with the code that
// the refusal prints. An ID is a name (see nameOf) with an optional "-suffix". A takeover by new disks changes the
// suffix, which supersedes the old disks. disk.ID is the installation that a disk belongs to, whereas disk.Disk is the
// disk's own random ID, which also becomes the name of an installation that it founds.

var (
	// ErrRefused means that the process must stop.
	ErrRefused = errors.New("refusing to use the bucket")
	// ErrWaiting means that admission depends on another member.
	ErrWaiting = errors.New("waiting for the cluster")
)

// Config describes a process.
type Config struct {
	Dir      string // The data directory.
	TakeOver string // The code from a refusal, with which an operator overrides it.
	Single   bool   // The process is not a cluster member.
	Ingester bool   // Only ingesters write the record. Other roles may lack the permission and a persistent disk.
	Embedded bool   // The bucket is in Dir, and so belongs to it.
	Restore  bool   // The process is "varve bucket restore".

	Member            string        // The name under which an ingester is registered in its cluster.
	Place             string        // The host and the absolute path of Dir.
	HeartbeatInterval time.Duration // Zero for a process that is no server.
}

// Peers is what a member has learned through gossip. The zero value means nothing yet.
type Peers struct {
	IDs      []string // The installations on the disks of the other live members.
	Foreign  bool     // Active ingesters use another bucket.
	Searched bool     // A running cluster would have been found by now.
	TimedOut bool     // So would one that is starting.
}

// facts is everything that admission depends on.
type facts struct {
	Config
	location string
	disk     diskRecord
	bucket   Record
	peers    Peers
}

// code returns the takeover code. A takeover changes the code, so a flag that stays in the configuration is harmless.
func (f facts) code() string {
	// Each write of the bucket's record changes its Nonce. An unclaimed bucket has none, so the code then depends on
	// the last code that this disk has used.
	sum := sha256.Sum256([]byte(f.location + cmp.Or(f.bucket.Nonce, f.disk.ID+f.disk.SpentCode)))
	return fmt.Sprintf("code-%x", sum[:6])
}

// explain returns an error that says what is wrong, and in which case to take the bucket over.
func (f facts) explain(kind error, problem, takeOverIf string) error {
	return fmt.Errorf("%w: %s %s. Only if %s, add --installation.take-over=%s",
		kind, f.location, problem, takeOverIf, f.code())
}

// mismatch returns an error if the disk belongs to an installation, and the bucket does not belong to the same.
func (f facts) mismatch() error {
	if f.disk.ID == "" || nameOf(f.disk.ID) == nameOf(f.bucket.ID) {
		return nil
	}
	found := "belongs to installation " + f.bucket.ID
	if f.bucket.ID == "" {
		found = "has no " + Object
	}
	advice := `If the bucket is lost, keep the data directory and run "varve bucket restore". ` +
		"Only an empty data directory can join another installation"
	if f.Restore {
		advice = "Nothing has been restored, in case the location is wrong"
	}
	return f.explain(ErrRefused, fmt.Sprintf("%s, but %s belongs to installation %s. Check --storage.path, and the "+
		"bucket and prefix in --objstore.config-file (for a directory: is it mounted?). %s",
		found, f.Dir, f.disk.ID, advice),
		"this bucket replaces the old one and nothing else uses it")
}

// superseded reports whether other disks have taken the installation over since this one was last admitted.
func (f facts) superseded() bool {
	return f.disk.ID != f.bucket.ID && nameOf(f.disk.ID) == nameOf(f.bucket.ID) && !f.bucket.Backup
}

func (f facts) explainSuperseded(kind error, advice string) error {
	problem := fmt.Sprintf("has been taken over: its installation now runs on other disks as %s, "+
		"and %s still belongs to %s. %s", f.bucket.ID, f.Dir, f.disk.ID, advice)
	return f.explain(kind, problem, "the processes on those other disks have stopped for good")
}

func (f facts) refuseSuperseded() error {
	return f.explainSuperseded(ErrRefused, `The samples that it has not uploaded are still there. To save them, copy `+
		`its subdirectory "ingester" into an empty directory DIR, run "varve --gpu.model=false --storage.path=DIR", POST `+
		`/ingester/flush, and run "varve bucket restore DIR/bucket" with the flags of the running installation; see `+
		`"Save the samples on an old disk" in docs/guides/recovery.md. To join that installation, use an empty `+
		`--storage.path`)
}

// decide returns the record that the bucket must have for the process to use it, or the reason why it must not.
func (f facts) decide() (Record, error) {
	switch {
	case f.TakeOver == f.code():
		return f.takeOver()
	case f.bucket.Backup:
		return Record{}, f.explain(ErrRefused, "is a backup, which a server would change. To query it, use --read-only",
			"it is to stop being a backup and become the live bucket")
	case f.mismatch() != nil:
		return Record{}, f.mismatch()
	case f.bucket.ID == "":
		return f.foundInstallation()
	case f.superseded() && f.Ingester && !f.Embedded:
		return Record{}, f.refuseSuperseded()
	case f.Single:
		return f.admitSingle()
	}
	return f.bucket, f.admitMember()
}

// takeOver decides about a process that has the right takeover code.
func (f facts) takeOver() (Record, error) {
	if !f.Ingester {
		return Record{}, fmt.Errorf("%w: no ingester has taken over %s yet", ErrWaiting, f.location)
	}
	// Even a cluster member becomes the holder, until it lets the others in with Guard.Release.
	next := Record{Holder: f.disk.Disk}
	switch {
	case f.disk.ID != "": // The other surviving disks stay members.
		next.ID = f.disk.ID
	case f.bucket.ID == "":
		next.ID = f.disk.Disk
	case f.bucket.Backup: // It becomes another installation, which thus cannot prune the backups of the original.
		next.ID = f.bucket.Nonce // Members that take over at once must agree.
	default:
		next.ID = f.bucket.successorID()
	}
	return next, nil
}

// foundInstallation decides whether a new disk may found (create) an installation in an unclaimed bucket.
func (f facts) foundInstallation() (Record, error) {
	switch {
	case f.Single:
		return Record{ID: f.disk.Disk, Holder: f.disk.Disk}, nil
	case f.peers.Foreign || len(f.peers.IDs) > 0:
		return Record{}, fmt.Errorf("%w: bucket mismatch: %s has no %s, so the other members use another; "+
			"check --objstore.config-file", ErrRefused, f.location, Object)
	case !f.Ingester || !f.peers.Searched:
		return Record{}, fmt.Errorf("%w: no ingester has claimed %s yet (to query it without one, use --read-only)",
			ErrWaiting, f.location)
	}
	return Record{ID: f.disk.Disk}, nil
}

// admitSingle decides about a single process and a claimed bucket, of which it must be or become the holder.
func (f facts) admitSingle() (Record, error) {
	wasMember := f.disk.ID != "" && f.bucket.Holder == ""
	switch {
	case f.bucket.Holder == f.disk.Disk:
		return f.bucket, nil
	case wasMember || f.Embedded:
		// This cannot seize the bucket of a running cluster: Guard.claim refuses while any ingester is registered.
		return Record{ID: f.bucket.ID, Holder: f.disk.Disk}, nil
	}
	return Record{}, f.explain(ErrRefused, fmt.Sprintf("belongs to installation %s, which runs on other disks than %s. "+
		"Check --storage.path. %s", f.bucket.ID, f.Dir, strangerAdvice), disksGone)
}

const (
	strangerAdvice = "A second installation needs its own bucket or prefix. To query a copy, use --read-only"
	disksGone      = "that installation has stopped for good and its disks are gone"
)

// admitMember decides about a cluster member and a claimed bucket.
func (f facts) admitMember() error {
	vouchedFor := slices.Contains(f.peers.IDs, f.bucket.ID)
	// An installation is named after its founding disk, which may have crashed before it saved the ID.
	belongs := cmp.Or(f.disk.ID, f.disk.Disk) == f.bucket.ID

	// Only an ingester gives up, once it has had the time to find the cluster. Other roles keep waiting.
	kind := ErrWaiting
	if f.Ingester && f.peers.TimedOut && !vouchedFor {
		kind = ErrRefused
	}
	switch {
	case f.bucket.Holder == f.disk.Disk && f.Ingester:
		return nil
	case f.bucket.Holder != "":
		// The holder is admitted above. It uploads its samples, and then clears Holder with Guard.Release.
		return f.explain(kind, "belongs to a single process, whose recent samples a cluster would miss. Restart that "+
			"process with its disk as an ingester of this cluster, which uploads them. "+strangerAdvice, disksGone)
	case vouchedFor || belongs:
		return nil
	case f.superseded(): // This member has no samples, so it may join the successors like a new one.
		return f.explainSuperseded(kind, "To join the running installation, correct --cluster.join")
	}
	return f.explain(kind, fmt.Sprintf("belongs to installation %s, and this member's disk is new (cluster not found). "+
		"Start the other members, and check --cluster.join, --cluster.name, --cluster.secret-file, --replication-factor "+
		"and --slots.node-labels. %s", f.bucket.ID, strangerAdvice), disksGone)
}
