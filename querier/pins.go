package querier

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/varvedb/varve/blocks/store"
)

// pins makes all reads of a request use one version of each tenant's catalog, for as long as that version is usable
// (see store.Snapshot.CanReplace). The zero value is ready to use.
type pins struct {
	mu        sync.Mutex
	snapshots map[string]*store.Snapshot // By tenant.
	views     []*store.View              // What the reads have loaded.
	moved     atomic.Bool                // A snapshot became too old to use, so the reads have seen several versions.
}

// errPinMoved makes a PromQL query whose pin has moved start again, once; see query.attempt. A pin cannot simply stay,
// because ingesters eventually drop the uploaded blocks that an old snapshot lacks.
var errPinMoved = errors.New("the catalog has changed during the query")

type pinsKey struct{}

// withPins returns a context whose reads use p, unless they are part of a request that has pins already.
func withPins(ctx context.Context, p *pins) context.Context {
	if ctx.Value(pinsKey{}) != nil {
		return ctx
	}
	return context.WithValue(ctx, pinsKey{}, p)
}

// pinsOf returns the pins of the request of ctx. A request without pins gets new ones for each read.
func pinsOf(ctx context.Context) *pins {
	if p, ok := ctx.Value(pinsKey{}).(*pins); ok {
		return p
	}
	return &pins{}
}

// pin returns the snapshot that the request uses in place of the tenant's current one. That is the first snapshot that
// the request saw, until it becomes too old. The pin then moves to current.
func (p *pins) pin(tenant string, current *store.Snapshot) *store.Snapshot {
	p.mu.Lock()
	defer p.mu.Unlock()
	if snap, ok := p.snapshots[tenant]; ok {
		if snap.CanReplace(current) {
			return snap
		}
		p.moved.Store(true)
	}
	if p.snapshots == nil {
		p.snapshots = map[string]*store.Snapshot{}
	}
	p.snapshots[tenant] = current
	return current
}

// view is like snap.View, but loads no days twice for a request, even if they are too many for the store's cache.
func (p *pins) view(ctx context.Context, snap *store.Snapshot, mint, maxt int64) (*store.View, error) {
	p.mu.Lock()
	loaded := p.views
	p.mu.Unlock()
	for _, view := range loaded {
		if reused, ok := view.WithRange(mint, maxt); ok && view.Snapshot == snap {
			return reused, nil
		}
	}

	view, err := snap.View(ctx, mint, maxt)
	if err != nil {
		return nil, err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.views = append(p.views, view)
	return view, nil
}
