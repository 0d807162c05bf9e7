// Package replicate implements quorum writes. Each series hashes to a slot, and each slot is assigned to
// several ingesters, its owners. A Replicator splits a batch into one sub-batch per owner, and returns as soon as
// enough owners have responded to decide the outcome of every sample.
//
// It maintains these invariants:
//
//   - A sample is reported as stored only if a quorum of its owners accepted it.
//   - A sample is rejected permanently only if no retry could reach a quorum, not counting the owners that have been
//     unreachable for Config.RestartTimeout.
//   - Sub-batches that share a series are sent to each owner in request order, unless an earlier one times out.
//   - A slow owner does not delay requests that have a quorum without it. Its sub-batches wait in a bounded queue and
//     are dropped when the queue is full. Tenants share that queue fairly.
//
// A series reference is a number that stands in for the labels of a series. Each owner assigns its own, so a Replicator
// gives the distributor one reference per series, and maps it to those of the owners; see refTable.
package replicate

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// Ingester creates calls to a local or remote ingester.
type Ingester interface {
	// NewCall prepares a call that appends b. If resend is not nil, the call has only those entries, with labels instead
	// of series references. It must not retain b or resend.
	NewCall(tenant string, b *series.Batch, resend []int) Call
}

// Call is an append request to one ingester. Entry indexes refer to the batch that it was created from.
type Call interface {
	// Size returns the number of bytes that the call retains. It must be called before Do.
	Size() int
	// Do sends the batch and waits for the response. The methods below may only be called after Do has succeeded.
	Do(ctx context.Context) error
	// AddTo adds the outcome to res and calls its OnNotStored.
	AddTo(res *series.AppendResult)
	// EachRef calls f for each entry whose series reference changed. A zero Ref means that it no longer has one.
	EachRef(f func(entry int, ref series.Ref))
	// Unknown returns the entries whose references the ingester did not recognize.
	Unknown() []int
	// Release frees the call's buffers for reuse.
	Release()
}

// Config configures a Replicator. Start from DefaultConfig.
type Config struct {
	// Keys maps series to slots.
	Keys slots.Keys
	// ReplicationFactor is the number of owners per slot, from 1 to 16. A write needs a quorum of ReplicationFactor/2+1.
	ReplicationFactor int
	// timeout limits the time for delivering one sub-batch to an owner.
	timeout time.Duration
	// RestartTimeout is how long an unreachable owner is assumed to be merely restarting. During that time, the sender
	// is asked to retry samples that the other owners disagree on. Afterward, such samples are rejected permanently.
	RestartTimeout time.Duration
	// Now returns the current time.
	Now func() time.Time
	// Logger receives failures to write to an owner, which would otherwise be visible only to clients, if at all.
	Logger *slog.Logger
	// QueueBytes limits an owner's backlog: the sub-batches still being sent to it after their requests returned. While
	// the backlog is at this limit, the owner is not sent new writes, except by tenants within their share of it; see
	// fair.Quota.
	QueueBytes int64
	// MaxSeries limits the number of series tracked per tenant, at 40 bytes each. Exceeding it discards the references
	// of all of them, so it should be larger than the distributor's label cache.
	MaxSeries int

	// queueLength limits the in-flight sub-batches per owner. Further ones are not sent and count as failed.
	queueLength int
}

// DefaultConfig returns the default configuration.
func DefaultConfig() Config {
	return Config{
		Keys:              slots.DefaultKeys(),
		ReplicationFactor: 3,
		timeout:           15 * time.Second,
		RestartTimeout:    10 * time.Minute,
		Now:               time.Now,
		Logger:            slog.New(slog.DiscardHandler),
		QueueBytes:        128 << 20,
		MaxSeries:         4 << 20,
		queueLength:       128,
	}
}

// View is an immutable copy of slot ownership.
type View struct {
	Owners *slots.Owners
	// INVARIANT: Ingesters is parallel to Owners.Members().
	Ingesters []*Owner
	// ClockErr is set while the local clock is skewed.
	ClockErr error
}

func (v *View) checkIngesters() {
	sameName := func(o *Owner, m slots.Member) bool { return o.name == m.Name }
	if !slices.EqualFunc(v.Ingesters, v.Owners.Members(), sameName) {
		invariants.Failf("the ingesters of a view are not parallel to its members %v", v.Owners.Members())
	}
}

// Owner is an ingester and the state of its queue. Reuse it across views to preserve that state.
type Owner struct {
	name         string
	ingester     Ingester
	pending      fair.Quota   // Number of in-flight sub-batches.
	backlogBytes fair.Quota   // Size of the in-flight sub-batches whose requests have returned.
	lastLogged   atomic.Int64 // Time of the last logged failure (Unix ms); 0 while healthy.
}

// NewOwner returns an Owner for the named ingester. If ingester is nil, all writes to the owner fail.
func NewOwner(name string, ingester Ingester) *Owner { return &Owner{name: name, ingester: ingester} }

const failureLogInterval = time.Minute

// logResult logs at most one failure per failureLogInterval, and the first success after a failure.
func (o *Owner) logResult(log *slog.Logger, err error, now time.Time) {
	lastLogged := o.lastLogged.Load()
	healthy := err == nil || series.KindOf(err) == series.Invalid // A validation error is not the ingester's fault.
	if healthy {
		if lastLogged != 0 && o.lastLogged.CompareAndSwap(lastLogged, 0) {
			log.Info("ingester is accepting writes again", "member", o.name)
		}
		return
	}
	due := now.Sub(time.UnixMilli(lastLogged)) >= failureLogInterval
	if due && o.lastLogged.CompareAndSwap(lastLogged, now.UnixMilli()) {
		log.Warn("failed to write to ingester", "member", o.name, "err", err)
	}
}

// Replicator is the distributor.Appender used in a cluster. It is safe for concurrent use.
type Replicator struct {
	cfg     Config
	view    func() *View
	tables  sync.Map // Tenant name to *refTable.
	metrics *metrics
	sending sync.WaitGroup
}

// New returns a Replicator that calls view on each request to get the current slot owners. reg may be nil.
func New(cfg Config, view func() *View, reg prometheus.Registerer) *Replicator {
	return &Replicator{cfg: cfg, view: view, metrics: newMetrics(reg)}
}

// Close waits for in-flight sub-batches to finish. It does not prevent further appends.
func (r *Replicator) Close() { r.sending.Wait() }

// Admit implements distributor.Appender. It fails if the local clock is skewed, or if too few ingesters are reachable
// for any slot to have a quorum.
func (r *Replicator) Admit() error {
	v := r.view()
	if v.ClockErr != nil {
		return fmt.Errorf("cannot validate sample timestamps: %w", v.ClockErr)
	}
	quorum := quorumOf(r.cfg.ReplicationFactor)
	reachable := 0
	for i, m := range v.Owners.Members() {
		if !m.Down && v.Ingesters[i].ingester != nil {
			reachable++
		}
	}
	if reachable < quorum {
		return series.Errorf(series.Unavailable, "too few ingesters for a quorum: %d of %d reachable, need %d",
			reachable, len(v.Ingesters), quorum)
	}
	return nil
}

// Append implements distributor.Appender.
func (r *Replicator) Append(ctx context.Context, tenant string, b *series.Batch, res *series.AppendResult) error {
	req := r.newRequest(tenant, b)
	if err := req.replicate(ctx, r.view()); err != nil {
		// After an error, the caller does not keep the new references, so it would never Forget them.
		req.table.forget(req.added)
		return err
	}
	req.fillResult(res)
	return nil
}

// Forget implements distributor.Forgetter.
func (r *Replicator) Forget(tenant string, refs []series.Ref) {
	if t, ok := r.tables.Load(tenant); ok {
		t.(*refTable).forget(refs)
	}
}

// ForgetTenant implements distributor.Forgetter. In-flight requests continue to use the old table.
func (r *Replicator) ForgetTenant(tenant string) { r.tables.Delete(tenant) }

type metrics struct {
	failures  *prometheus.CounterVec
	queueFull *prometheus.CounterVec
}

func newMetrics(reg prometheus.Registerer) *metrics {
	return &metrics{
		failures: promauto.With(reg).NewCounterVec(prometheus.CounterOpts{
			Name: "varve_distributor_ingester_append_failures_total",
			Help: "Total number of batch appends to an ingester that failed or timed out.",
		}, []string{"ingester"}),
		queueFull: promauto.With(reg).NewCounterVec(prometheus.CounterOpts{
			Name: "varve_distributor_ingester_queue_full_total",
			Help: "Total number of batches not sent to an ingester because its queue was full.",
		}, []string{"ingester"}),
	}
}
