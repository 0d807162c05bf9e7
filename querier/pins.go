package querier

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/varvedb/varve/blocks/store"
)

// pins makes all reads of a request use one version of each tenant's catalog, for as long as that version is usable
// (see store.View.CanReplace). The zero value is ready to use.
type pins struct {
	mu    sync.Mutex
	views map[string]store.View // By tenant.
	moved atomic.Bool           // A view became too old to use, so the reads have seen several versions.
}

// errPinMoved makes a PromQL query whose pin has moved start again, once; see query.attempt. A pin cannot simply stay,
// because ingesters eventually drop the uploaded blocks that an old view lacks.
var errPinMoved = errors.New("the catalog has changed during the query")

type pinsKey struct{}

// withPins returns a context whose reads use p, unless they are part of a request that has pins already.
func withPins(ctx context.Context, p *pins) context.Context {
	if ctx.Value(pinsKey{}) != nil {
		return ctx
	}
	return context.WithValue(ctx, pinsKey{}, p)
}

// pinned returns the view that the request of ctx uses in place of the tenant's current one. That is the first
// view that the request saw, until it becomes too old. The pin then moves to current.
func pinned(ctx context.Context, tenant string, current store.View) store.View {
	p, ok := ctx.Value(pinsKey{}).(*pins)
	if !ok {
		return current
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if view, ok := p.views[tenant]; ok {
		if view.CanReplace(current) {
			return view
		}
		p.moved.Store(true)
	}
	if p.views == nil {
		p.views = map[string]store.View{}
	}
	p.views[tenant] = current
	return current
}
