package compactor

import (
	"bytes"
	"context"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
)

// lease keeps cleanup from deleting the files of a block that is still being written, which can take hours. Cleanup
// spares all objects with the same uploadID while any of them keeps changing, so the lease is an empty object with that
// ID that is rewritten periodically. Short jobs finish before it is first written.
type lease struct {
	c      *Compactor
	tenant string

	id       atomic.Pointer[string] // Upload ID of the latest file.
	once     sync.Once
	released chan struct{}
	renewer  sync.WaitGroup
	object   string // Set by the renewer once it has tried to write the lease.
}

func (c *Compactor) newLease(tenant string) *lease {
	return &lease{c: c, tenant: tenant, released: make(chan struct{})}
}

// hold keeps renewing the lease for the block that f belongs to. If a job discards a block and starts another, the
// lease moves to the new one, and cleanup deletes what remains of the old one.
func (l *lease) hold(ctx context.Context, f block.File) {
	id := uploadID(f.Name)
	l.id.Store(&id)
	l.once.Do(func() {
		l.renewer.Go(func() {
			// Files whose name is in a superseded or corrupt manifest are deleted after only DeletionDelay.
			interval := max(time.Second, min(catalog.MaxUploadDuration, l.c.cfg.DeletionDelay)/4)
			for {
				select {
				case <-l.released:
					return
				case <-time.After(interval):
					l.object = path.Join(block.TenantPrefix(l.tenant), "uploads", "block."+*l.id.Load()+".lease")
					l.renew(ctx)
				}
			}
		})
	})
}

func (l *lease) renew(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, bucket.TransferTimeout(0))
	defer cancel()
	if err := l.c.bucket.Upload(ctx, l.object, bytes.NewReader(nil)); err != nil {
		l.c.log.Warn("failed to renew upload lease", "object", l.object, "err", err)
	}
}

// release stops renewing the lease and deletes it.
func (l *lease) release(ctx context.Context) {
	close(l.released)
	l.renewer.Wait()
	if l.object != "" {
		ctx, cancel := context.WithTimeout(ctx, bucket.TransferTimeout(0))
		defer cancel()
		_ = l.c.bucket.Delete(ctx, l.object) // Otherwise cleanup deletes it.
	}
}

// uploadID returns the hash of a block's inputs from the name of one of its files or of its lease. For other objects,
// it returns the whole name.
func uploadID(object string) string {
	if parts := strings.Split(path.Base(object), "."); len(parts) == 3 && (parts[2] == "parquet" || parts[2] == "lease") {
		return parts[1]
	}
	return object
}
