package installation

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"sync/atomic"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
)

// Guard admits a process to its bucket. It is safe for concurrent use.
//
// See decide.go for the terms disk, holder and takeover. Both callbacks must be set before Admit is called.
type Guard struct {
	// CheckNoCluster is called before a single process becomes the holder of the bucket, and can prevent that.
	CheckNoCluster func(context.Context, objstore.Bucket) error
	// OnOutdated is called before a disk is admitted that lacks what another copy of it has received.
	OnOutdated func(context.Context, objstore.Bucket) error

	cfg      Config
	bucket   bucket.Client // A copy, because the server puts the original behind Gate, which calls Admit.
	admitted atomic.Pointer[Record]

	mu    sync.Mutex // Guards disk and watch, and serializes writes of the record.
	disk  diskRecord
	watch watch
}

// NewGuard reads the data directory. It changes nothing.
func NewGuard(cfg Config, bkt *bucket.Client) (*Guard, error) {
	onDisk, err := readDisk(cfg.Dir)
	return &Guard{cfg: cfg, bucket: *bkt, disk: onDisk}, err
}

// facts gathers the inputs of a decision, given the bucket's record. The caller must hold g.mu.
func (g *Guard) facts(r Record, peers Peers) facts {
	return facts{Config: g.cfg, location: g.bucket.Where(), disk: g.disk, bucket: r, peers: peers}
}

// Compare is what commands use instead of Admit. It fails if the data directory has an ID that the bucket does not
// have, or if either has a newer format.
func Compare(ctx context.Context, cfg Config, bkt *bucket.Client) error {
	g, err := NewGuard(cfg, bkt)
	if err != nil {
		return err
	}
	if g.disk.ID == "" {
		return checkBucketFormat(ctx, bkt)
	}
	r, err := Read(ctx, g.bucket)
	if err != nil {
		return err
	}
	f := g.facts(r, Peers{})
	if f.TakeOver == f.code() { // The operator has overridden the refusal with the code from its message.
		return nil
	}
	return f.mismatch()
}

// Admit returns nil once the process may use the bucket. Errors other than ErrRefused are temporary.
func (g *Guard) Admit(ctx context.Context, peers Peers) error {
	if g.admitted.Load() != nil {
		return nil
	}
	current, err := Read(ctx, g.bucket)
	if err != nil {
		return err
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.admitted.Load() != nil {
		return nil
	}
	// The disk is named first, so that it recognizes its own record after a crash or a lost response.
	if err := g.save(func(d *diskRecord) { d.Disk = cmp.Or(d.Disk, rand.Text()[:idLength]) }); err != nil {
		return err
	}
	next, err := g.facts(current, peers).decide()
	if err != nil {
		return err
	}
	// A cloned or restored disk must not run beside its original; see heartbeat.go.
	if err := g.checkCopies(ctx); err != nil {
		return err
	}

	// The bucket is written before the disk, because a disk with an ID that its bucket lacks is refused.
	raisesFormat := g.cfg.Ingester && current.Format < bucketFormat
	if next != current || raisesFormat {
		if err := g.claim(ctx, current, next); err != nil {
			return err
		}
	}
	err = g.save(func(d *diskRecord) {
		d.ID = next.ID
		d.Single = g.cfg.Single
		d.SpentCode = cmp.Or(g.cfg.TakeOver, d.SpentCode)
	})
	if err != nil {
		return err
	}
	g.admitted.Store(&next)
	return nil
}

// claim replaces the bucket's record, unless that has changed since it was read.
func (g *Guard) claim(ctx context.Context, current, next Record) error {
	if g.cfg.Single {
		if err := g.CheckNoCluster(ctx, g.bucket); err != nil {
			return err
		}
	}
	// The checks since current was read can be slow. Writing next would undo a takeover that has happened meanwhile.
	latest, err := Read(ctx, g.bucket)
	if err != nil {
		return err
	}
	if latest != current {
		return errRecordChanged
	}
	err = next.replace(ctx, g.bucket, current)
	if errors.Is(err, bucket.ErrExists) {
		return errRecordChanged
	}
	return err
}

var errRecordChanged = fmt.Errorf("%w: another process has just claimed the bucket", ErrWaiting)

// RaiseFormat makes older releases refuse the data directory. It must precede any write that they could misread, and
// so cannot wait for Admit, which needs the bucket.
func (g *Guard) RaiseFormat() error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if err := g.save(func(*diskRecord) {}); err != nil {
		return fmt.Errorf("raise the format of data directory %s: %w", g.cfg.Dir, err)
	}
	return nil
}

// save applies a change to the record in the data directory. The caller must hold g.mu.
// It skips needless writes, so that a process can restart with a full disk.
func (g *Guard) save(change func(*diskRecord)) error {
	next := g.disk
	change(&next)
	next.Format = dirFormat
	if next == g.disk {
		return nil
	}
	data, _ := json.Marshal(next) // Cannot fail.
	if err := disk.WriteFile(filepath.Join(g.cfg.Dir, File), data); err != nil {
		return err
	}
	g.disk = next
	return nil
}

// ID returns the installation that the disk belongs to, if any.
func (g *Guard) ID() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.disk.ID
}

// DiskID returns the disk's own ID, which its copies share. A new disk has one by the time it is admitted.
func (g *Guard) DiskID() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.disk.Disk
}

// Holds reports whether the process was admitted as the bucket's holder. A member must then call Release.
// Until it does, the other members are kept out, so it can first upload the samples that only its disk has.
func (g *Guard) Holds() bool {
	r := g.admitted.Load()
	return r != nil && r.Holder != ""
}

// Release opens the bucket to the other members, if this one holds it.
func (g *Guard) Release(ctx context.Context) error {
	if !g.Holds() {
		return nil
	}
	return Record{ID: g.ID()}.replace(ctx, g.bucket, *g.admitted.Load())
}

// Probed reports whether SetProbed was last called with the present configuration, possibly before a restart.
// The server can then become ready while the bucket is down. A takeover code that has not been used yet (see
// diskRecord.SpentCode) makes the result false.
func (g *Guard) Probed() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	takingOver := g.cfg.TakeOver != "" && g.cfg.TakeOver != g.disk.SpentCode
	return g.disk.Probed == g.configuration() && !takingOver
}

// SetProbed records that the bucket has worked; see bucket.Client.Probe.
func (g *Guard) SetProbed() error {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.save(func(d *diskRecord) { d.Probed = g.configuration() })
}

func (g *Guard) configuration() string {
	// Under a new name, an ingester is not in the bucket's list of ingesters (package cluster/registry), whatever its
	// disk says. Queriers would not notice if it were down.
	return fmt.Sprintf("bucket=%s endpoint=%s single=%t member=%s",
		g.bucket.Location, g.bucket.Endpoint, g.cfg.Single, g.cfg.Member)
}
