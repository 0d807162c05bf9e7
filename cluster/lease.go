package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/clusterpb"
)

// This file has the I/O of leases. state/lease.go has the rules.

const (
	// renewTimeout lets a member renew its lease before it is state.Doubtful, even if an ingester hangs.
	renewTimeout = 3 * time.Second
	// holdersTimeout limits the wait for an ingester's list of holders. It must not exceed Config.leaseTerm.
	holdersTimeout = 5 * time.Second
	// rereadTimeout limits one read of a catalog, or of the list of tenants.
	rereadTimeout        = 30 * time.Second
	maxConcurrentRereads = 16
)

// AwaitFresh returns nil once the member may serve a request of the tenant that has already arrived. It does no I/O
// unless the member has been out of touch with the ingesters, and so may have missed a deletion or a replacement.
func (c *Cluster) AwaitFresh(ctx context.Context, tenant string) error {
	return c.holder.awaitFresh(ctx, tenant)
}

// renewLoop keeps the member's lease alive.
func (c *Cluster) renewLoop(ctx context.Context) {
	tick := time.NewTicker(c.cfg.pace(renewTimeout, time.Second))
	defer tick.Stop()
	for loop.Receive(ctx, tick.C) == nil {
		c.renewLease(ctx)
	}
}

func (c *Cluster) renewLease(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, renewTimeout)
	defer cancel()
	grantors := c.current.Load().Grantors()
	self := &clusterpb.LeaseHolder{Name: c.cfg.NodeName, Process: c.processID, Address: c.grpcAddress}

	renewal := state.Renewal{AskedAt: c.cfg.instant(), Asked: len(grantors)}
	grants, _ := callAll(ctx, c, grantors, memberClient.GrantLease, self) // Only their number matters.
	renewal.EndedAt = c.cfg.instant()
	renewal.Granted = len(grants)
	for _, grant := range grants {
		if grant.Lapsed {
			renewal.Lapsed++
		}
	}
	c.holder.renew(renewal)
}

// leaseHolders returns the holders that the ingesters remember, with duplicates. After an error, some may be missing.
func (c *Cluster) leaseHolders(ctx context.Context) (holders []gossip.Meta, _ error) {
	ctx, cancel := context.WithTimeout(ctx, holdersTimeout)
	defer cancel()
	v := c.current.Load()
	if v.RegistryReadAt.IsZero() { // Gossip may show only the ingesters on this side of a partition.
		return nil, errRegistryUnread
	}
	grantors := v.Grantors()
	responses, err := callAll(ctx, c, grantors, memberClient.LeaseHolders, &clusterpb.Empty{})
	for _, r := range responses {
		for _, h := range r.Holders {
			holders = append(holders, gossip.Meta{Name: h.Name, Process: h.Process, GRPC: h.Address})
		}
	}
	if !state.KnowsAllHolders(len(responses), len(grantors)) {
		tooFew := fmt.Errorf("only %d of %d ingesters have answered, so other members may be serving out of reach",
			len(responses), len(grantors))
		return holders, errors.Join(tooFew, err)
	}
	return holders, nil
}

// grants is an ingester's memory of the leases that it has granted. It is safe for concurrent use.
type grants struct {
	cfg   *Config
	since time.Duration // The uptime at which the memory begins.

	mu        sync.Mutex
	byProcess map[uint64]grant
}

type grant struct {
	holder *clusterpb.LeaseHolder
	at     time.Duration // Uptime.
}

func newGrants(cfg *Config) *grants {
	return &grants{cfg: cfg, since: cfg.Uptime(), byProcess: map[uint64]grant{}}
}

// add records a grant, and reports whether the ingester is sure that the holder had none.
func (g *grants) add(holder *clusterpb.LeaseHolder) (lapsed bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	now := g.cfg.Uptime()
	g.expire(now)
	_, remembered := g.byProcess[holder.Process]
	g.byProcess[holder.Process] = grant{holder: holder, at: now}
	justStarted := now-g.since <= g.cfg.leaseMemory()
	return !remembered && !justStarted
}

func (g *grants) holders() (holders []*clusterpb.LeaseHolder) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.expire(g.cfg.Uptime())
	for _, grant := range g.byProcess {
		holders = append(holders, grant.holder)
	}
	return holders
}

// expire drops old grants. The caller must hold mu.
func (g *grants) expire(now time.Duration) {
	maps.DeleteFunc(g.byProcess, func(_ uint64, grant grant) bool { return now-grant.at > g.cfg.leaseMemory() })
}

// leaseHolder has the local member's lease, and makes up for its lapses. It is safe for concurrent use.
type leaseHolder struct {
	cfg     *Config
	log     *slog.Logger
	tenants func(context.Context) ([]string, error)
	reread  func(ctx context.Context, tenant string) error

	rereads     singleflight.Group // By tenant. The result is the number of the read.
	lastReread  atomic.Int64       // The number of the read that began last.
	wakeCatchUp chan struct{}

	mu    sync.Mutex // Guards the fields below.
	lease state.Lease
	// unread has the tenants that are still stale after the lease has caught up, each with the number of the last read
	// that is too early to change that.
	unread  map[string]int64
	listErr error // Why the last attempt to catch up has found no tenants.
}

func newLeaseHolder(cfg *Config, opts Options) *leaseHolder {
	return &leaseHolder{
		cfg: cfg, log: opts.Logger, tenants: opts.StoredTenants, reread: opts.RereadCatalog,
		wakeCatchUp: make(chan struct{}, 1), lease: state.NewLease(cfg.leaseTerm(), cfg.instant()),
		unread: map[string]int64{},
	}
}

func (h *leaseHolder) current() state.Lease {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.lease
}

func (h *leaseHolder) renew(r state.Renewal) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lease = h.lease.Renewed(r)
	if h.lease.NeedsCatchUp() || len(h.unread) > 0 {
		loop.Notify(h.wakeCatchUp)
	}
}

func (h *leaseHolder) stalenessOf(tenant string) state.Staleness {
	now := h.cfg.instant()
	h.mu.Lock()
	defer h.mu.Unlock()
	if _, isUnread := h.unread[tenant]; isUnread {
		return state.Stale
	}
	return h.lease.Staleness(now)
}

func (h *leaseHolder) awaitFresh(ctx context.Context, tenant string) error {
	staleness := h.stalenessOf(tenant)
	if staleness == state.Current {
		return nil
	}
	if err := h.rereadNow(ctx, tenant); err != nil && staleness == state.Stale {
		return staleError(err)
	}
	return nil
}

func staleError(cause error) error {
	return series.Errorf(series.Unavailable,
		"member has been out of touch with the ingesters, and must first reread deletions from the bucket: %v", cause)
}

// rereadNow waits for a read of the tenant's catalog that begins after the call. Concurrent calls share reads.
func (h *leaseHolder) rereadNow(ctx context.Context, tenant string) error {
	read := func() (any, error) {
		number := h.lastReread.Add(1)
		// Other requests share the outcome, so this one must not cancel the read.
		ctx, cancel := context.WithTimeout(bucket.FailFast(context.Background()), rereadTimeout)
		defer cancel()
		if err := h.reread(ctx, tenant); err != nil {
			return number, err
		}
		h.mu.Lock()
		defer h.mu.Unlock()
		if number > h.unread[tenant] {
			delete(h.unread, tenant)
		}
		return number, nil
	}
	lastTooEarly := h.lastReread.Load()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case result := <-h.rereads.DoChan(tenant, read):
			if result.Val.(int64) > lastTooEarly {
				return result.Err
			}
		}
	}
}

// catchUpLoop reads the catalogs of all tenants after a lapse, so that a later bucket outage delays no request. The
// next renewal wakes it again after a failure.
func (h *leaseHolder) catchUpLoop(ctx context.Context) {
	for loop.Receive(ctx, h.wakeCatchUp) == nil {
		h.catchUp(ctx)
	}
}

func (h *leaseHolder) catchUp(ctx context.Context) {
	before := h.current()
	if !before.NeedsCatchUp() {
		h.rereadAll(ctx, h.unreadTenants())
		return
	}
	listCtx, cancel := context.WithTimeout(bucket.FailFast(ctx), rereadTimeout)
	defer cancel()
	tenants, listErr := h.tenants(listCtx)
	var failed []string
	if listErr == nil {
		failed = h.rereadAll(ctx, tenants)
		h.log.Info("reread deletions after being out of touch with the ingesters",
			"tenants", len(tenants), "failed", len(failed))
	} else if ctx.Err() == nil {
		h.log.Warn("failed to reread deletions after being out of touch with the ingesters", "err", listErr)
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	// A tenant whose catalog is unreadable stays stale by itself, so that it affects no other.
	if before.Missed() == state.Stale {
		for _, tenant := range failed {
			h.unread[tenant] = h.lastReread.Load()
		}
	}
	h.lease = h.lease.CaughtUp(before, listErr == nil)
	h.listErr = nil
	if h.lease.NeedsCatchUp() {
		h.listErr = listErr
	}
}

func (h *leaseHolder) unreadTenants() []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Collect(maps.Keys(h.unread))
}

// rereadAll reads the catalogs of the tenants, and returns the tenants for which that has failed.
func (h *leaseHolder) rereadAll(ctx context.Context, tenants []string) (failed []string) {
	errs := make([]error, len(tenants))
	loop.All(maxConcurrentRereads, tenants, func(i int, tenant string) { errs[i] = h.rereadNow(ctx, tenant) })
	for i, tenant := range tenants {
		if errs[i] != nil { // The tenant's requests report the error.
			failed = append(failed, tenant)
		}
	}
	return failed
}

// ready returns an error while the member can serve no tenant, so that a load balancer prefers the other members.
func (h *leaseHolder) ready() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.listErr != nil {
		return staleError(h.listErr)
	}
	return nil
}
