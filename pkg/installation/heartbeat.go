package installation

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/loop"
)

// A copy of a data directory has the IDs of the original. To tell the two apart, a running ingester keeps changing a
// heartbeat, first on its disk and then in the bucket.
//
// For example, a copy that was taken at heartbeat 7 starts and finds 9 in the bucket, so it watches the heartbeat. If
// that changes, the original is running, and the copy is refused. If it stays for missedHeartbeats intervals, the copy
// continues with 10. Should the original come back, it finds its own 9 outdated and stops.
const (
	heartbeatPrefix = "__varve__/heartbeats/"
	// missedHeartbeats is the number of intervals without a heartbeat after which a process is taken to have stopped.
	missedHeartbeats = 3
	// lastHeartbeatTimeout is how long a bucket outage can delay a shutdown.
	lastHeartbeatTimeout = 3 * time.Second
	// placeAfterShutdown is the heartbeat.Place of a disk that no process uses.
	placeAfterShutdown = ""
)

// ErrMayBeCopy means that admission depends on whether another process still uses a copy of the data directory.
var ErrMayBeCopy = errors.New("the data directory may be a copy")

// heartbeat is a counter with a random nonce, which tells apart two copies that have reached the same number.
type heartbeat struct {
	Number int64  `json:"number"`
	Nonce  string `json:"nonce"`
	// Place is the host and data directory of the process that uses the disk. It is empty after a clean shutdown.
	Place string `json:"place,omitzero"`
}

// next returns the heartbeat with which a process at place follows h.
func (h heartbeat) next(place string) heartbeat {
	return heartbeat{Number: h.Number + 1, Nonce: rand.Text()[:idLength], Place: place}
}

// outdatedBy reports whether another copy of the disk has written stored, the heartbeat in the bucket. An older one
// proves nothing: an upload may have failed, or the bucket was rolled back.
func (h heartbeat) outdatedBy(stored heartbeat) bool { return stored != h && stored.Number >= h.Number }

// watch is the wait of a possible copy for a sign of life from the original.
type watch struct {
	first heartbeat
	since time.Time // Zero until the wait begins.
}

// hasHeartbeat is false for disks without samples, and for those that contain their own bucket.
func (c Config) hasHeartbeat() bool { return c.Ingester && !c.Embedded && c.HeartbeatInterval > 0 }

// readHeartbeat returns the heartbeat of a disk in the bucket, the zero value if there is none, or else ifCorrupt.
func (g *Guard) readHeartbeat(ctx context.Context, disk string, ifCorrupt heartbeat) (stored heartbeat, _ error) {
	data, err := bucket.ReadObject(ctx, g.bucket, heartbeatPrefix+disk+".json", bucket.MaxMetadataBytes)
	// After a failed read, data is nil, which Check accepts. The error of the read is handled below.
	if err := format.Check(data); err != nil {
		return stored, fmt.Errorf("%w: heartbeat of disk %s: %w", ErrRefused, disk, err)
	}
	if g.bucket.IsObjNotFoundErr(err) {
		return heartbeat{}, nil
	}
	if err != nil {
		return heartbeat{}, err
	}
	if err := json.Unmarshal(data, &stored); err != nil {
		return ifCorrupt, nil //nolint:nilerr // The next heartbeat replaces it.
	}
	return stored, nil
}

// usedElsewhere reports whether the disk was copied or moved without a shutdown. It requires mu.
func (g *Guard) usedElsewhere() bool {
	place := g.disk.Heartbeat.Place
	return g.cfg.hasHeartbeat() && place != "" && place != g.cfg.Place
}

// MayBeCopy reports whether Admit, or else the disk alone, has given reason to suspect a copy. The process must then
// accept no samples until it is admitted, even if the bucket is unavailable.
func (g *Guard) MayBeCopy() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.usedElsewhere() || !g.watch.since.IsZero()
}

// checkCopies returns nil if no other process uses a copy of this disk. It requires mu.
func (g *Guard) checkCopies(ctx context.Context) error {
	if !g.cfg.hasHeartbeat() {
		return nil
	}
	own := g.disk.Heartbeat
	stored, err := g.readHeartbeat(ctx, g.disk.Disk, heartbeat{Number: own.Number + 1}) // A corrupt one may be newer.
	if err != nil {
		return err
	}
	outdated := own.outdatedBy(stored)
	if !outdated && !g.usedElsewhere() {
		return nil
	}

	// The wait spans calls: each returns ErrMayBeCopy until the heartbeat changes or the time is up.
	if g.watch.since.IsZero() {
		g.watch = watch{first: stored, since: time.Now()}
	}
	if stored != g.watch.first {
		return g.refuseCopy(stored)
	}
	if patience := missedHeartbeats * g.cfg.HeartbeatInterval; time.Since(g.watch.since) < patience {
		return fmt.Errorf("%w: waiting up to %s to see whether the original is in use", ErrMayBeCopy, patience)
	}

	// The original has stopped, so this disk takes its place.
	// If the disk is outdated, it lacks what the original has received since the copy was taken.
	if outdated {
		if err := g.OnOutdated(ctx, g.bucket); err != nil {
			return err
		}
		own = stored
	}
	return g.save(func(d *diskRecord) { d.Heartbeat = own.next(g.cfg.Place) })
}

func (g *Guard) refuseCopy(stored heartbeat) error {
	return fmt.Errorf("%w: another copy of the data directory %s is in use (%s), and each would miss the recent samples "+
		"of the other. A new cluster member needs an empty --storage.path. %s",
		ErrRefused, g.cfg.Dir, cmp.Or(stored.Place, "it has just shut down"), strangerAdvice)
}

// RunHeartbeat shows that the disk is in use until ctx is canceled. Call it after admission, and hold the lock on the
// data directory until it returns. It returns an ErrRefused if a copy or a new disk has taken over, for example while
// this process was cut off from the bucket.
func (g *Guard) RunHeartbeat(ctx context.Context, log *slog.Logger) error {
	if !g.cfg.hasHeartbeat() {
		return nil
	}
	for ctx.Err() == nil {
		err := g.beat(ctx, g.cfg.Place)
		if errors.Is(err, ErrRefused) {
			return err
		}
		if err != nil && ctx.Err() == nil {
			log.Warn("failed to write heartbeat, will retry", "err", err)
		}
		_ = loop.Sleep(ctx, g.cfg.HeartbeatInterval) // A cancellation ends the loop.
	}

	// The last heartbeat outdates all earlier copies, and lets the directory start elsewhere without a wait.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), lastHeartbeatTimeout)
	defer cancel()
	if err := g.beat(ctx, placeAfterShutdown); err != nil {
		log.Warn("failed to write the last heartbeat", "err", err)
	}
	return nil
}

// checkNotSuperseded returns an ErrRefused if the bucket has been taken over since the process was admitted.
func (g *Guard) checkNotSuperseded(ctx context.Context) error {
	current, err := Read(ctx, g.bucket)
	if err != nil {
		return nil //nolint:nilerr // A damaged bucket must not stop writes.
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if f := g.facts(current, Peers{}); f.superseded() {
		return f.refuseSuperseded()
	}
	return nil
}

// beat writes the next heartbeat, unless another disk has taken over.
// It holds mu only for the disk, so that a stalled bucket blocks nothing else. It must not be called concurrently.
func (g *Guard) beat(ctx context.Context, place string) error {
	if err := g.checkNotSuperseded(ctx); err != nil {
		return err
	}
	g.mu.Lock()
	disk := g.disk.Disk
	own := g.disk.Heartbeat
	g.mu.Unlock()
	stored, err := g.readHeartbeat(ctx, disk, own) // Any copy that is running shows itself by its next one.
	if err != nil {
		return err
	}
	if own.outdatedBy(stored) {
		return g.refuseCopy(stored)
	}

	// The disk comes first. Otherwise a crash in between would make this heartbeat look like that of a copy.
	next := own.next(place)
	g.mu.Lock()
	err = g.save(func(d *diskRecord) { d.Heartbeat = next })
	g.mu.Unlock()
	if err != nil {
		return err
	}
	return format.WriteObject(ctx, g.bucket, heartbeatPrefix+disk+".json", next)
}
