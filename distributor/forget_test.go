package distributor

import (
	"context"
	"fmt"
	"sync"
	"testing"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// refTracker is an Appender and Forgetter. Like replicate.Replicator, it holds a record for each series reference that
// it has returned, which leaks unless the distributor tells it to forget the reference.
type refTracker struct {
	mu       sync.Mutex
	last     uint64
	records  map[string]map[series.Ref]bool // By tenant.
	onAppend func()                         // Optional.
}

func (*refTracker) Admit() error { return nil }

func (r *refTracker) Append(_ context.Context, tenant string, b *series.Batch, res *series.AppendResult) error {
	if r.onAppend != nil {
		r.onAppend()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.records[tenant] == nil {
		r.records[tenant] = map[series.Ref]bool{}
	}
	for i := range b.Entries {
		if e := &b.Entries[i]; !r.records[tenant][e.Ref] {
			r.last++
			e.Ref = series.Ref{Epoch: 1, ID: r.last}
			r.records[tenant][e.Ref] = true
		}
	}
	res.Samples = len(b.Samples)
	return nil
}

func (r *refTracker) Forget(tenant string, refs []series.Ref) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, ref := range refs {
		delete(r.records[tenant], ref)
	}
}

func (r *refTracker) ForgetTenant(tenant string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.records, tenant)
}

// pushSeries writes one sample for each metric name.
func pushSeries(t *testing.T, d *Distributor, tenant string, names ...string) {
	e := remotewrite.NewEncoder(v1)
	for _, name := range names {
		addSample(e, 1, "__name__", name)
	}
	var res series.AppendResult
	if err := d.push(t.Context(), tenant, v1, e.AppendBody(nil), &res); err != nil {
		t.Error(err)
	}
}

// Under churn, the appender must not hold more references than the label cache.
func TestAppenderForgetsEvictedRefs(t *testing.T) {
	records := &refTracker{records: map[string]map[series.Ref]bool{}}
	d := newTestDistributor(t, records, func(c *Config) { c.CacheBytes = 10_000 })
	var senders sync.WaitGroup
	for s := range 4 {
		senders.Go(func() {
			for round := range 200 {
				// A new series that appears twice in a request gets two references, of which the cache keeps one.
				names := []string{"same", "same", "twice"}
				first := (s + 1) * round * 7 % 400 // Each sender moves through the names at its own speed.
				for i := range 20 {
					names = append(names, fmt.Sprint("n", first+i))
				}
				pushSeries(t, d, "a", names...)
				if round%10 == 0 {
					d.sweep()
				}
			}
		})
	}
	senders.Wait()
	cached := int(d.tenants.cachedSeries())
	if n := len(records.records["a"]); n == 0 || n > cached {
		t.Errorf("got %d references, want 1 to %d", n, cached)
	}
}

// The appender must forget dropped tenants, including one that is dropped during its own request.
func TestAppenderForgetsTenants(t *testing.T) {
	records := &refTracker{records: map[string]map[series.Ref]bool{}}
	d := newTestDistributor(t, records, func(c *Config) { c.MaxTenants = 1 })
	for i := range 20 {
		pushSeries(t, d, fmt.Sprint("t", i), "x")
	}
	if len(records.records) != 1 || records.records["t19"] == nil {
		t.Errorf("got records %v, want only tenant t19", records.records)
	}
	// With MaxTenants at 1, this evicts the writing tenant just before Append creates its records.
	records.onAppend = func() { d.tenants.get("other", testNow) }
	pushSeries(t, d, "evicted", "x")
	if len(records.records) != 0 {
		t.Errorf("got records %v, want none", records.records)
	}
}
