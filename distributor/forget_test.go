package distributor

import (
	"context"
	"fmt"
	"sync"
	"testing"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// keeper is an appender that keeps a record for each reference, as the replicator does.
type keeper struct {
	mu      sync.Mutex
	last    uint64
	records map[string]map[series.Ref]bool // by tenant
	during  func()                         // called by each Append, if it is set
}

func (r *keeper) Append(_ context.Context, tenant string, b *series.Batch, res *series.AppendResult) error {
	if r.during != nil {
		r.during()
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

func (r *keeper) Forget(tenant string, refs []series.Ref) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, ref := range refs {
		delete(r.records[tenant], ref)
	}
}

func (r *keeper) ForgetTenant(tenant string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.records, tenant)
}

// write pushes a sample of each of these series.
func write(t *testing.T, d *Distributor, tenant string, names ...string) {
	e := remotewrite.NewEncoder(v1)
	for _, name := range names {
		one(e, 1, "__name__", name)
	}
	var res series.AppendResult
	if err := d.Push(t.Context(), tenant, v1, e.AppendBody(nil), &res); err != nil {
		t.Error(err)
	}
}

// An appender has to keep no more references than the label cache does, whatever comes and goes.
func TestAppenderForgetsWhatTheCacheForgot(t *testing.T) {
	const cached = 50
	records := &keeper{records: map[string]map[series.Ref]bool{}}
	d := newBare(t, records, func(c *Config) { c.CacheSeries = cached })
	var senders sync.WaitGroup
	for s := range 4 {
		senders.Go(func() {
			for round := range 200 {
				names := []string{"same", "same", "twice"}
				for i := range 20 {
					names = append(names, fmt.Sprint("n", (s+1)*round*7%400+i))
				}
				write(t, d, "a", names...)
			}
		})
	}
	senders.Wait()
	if n := len(records.records["a"]); n == 0 || n > cached {
		t.Errorf("the appender keeps %d references, the cache has %d series", n, cached)
	}
}

// So it is with tenants, also with one that is forgotten while its request is under way.
func TestAppenderForgetsTenants(t *testing.T) {
	records := &keeper{records: map[string]map[series.Ref]bool{}}
	d := newBare(t, records, func(c *Config) { c.MaxTenants = 1 })
	for i := range 20 {
		write(t, d, fmt.Sprint("t", i), "x")
	}
	if len(records.records) != 1 || records.records["t19"] == nil {
		t.Errorf("the appender keeps %v", records.records)
	}
	records.during = func() { d.tenants.get("other", testNow) }
	write(t, d, "late", "x")
	if len(records.records) != 0 {
		t.Errorf("the appender keeps %v", records.records)
	}
}
