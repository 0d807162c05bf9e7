package cluster

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/series"
)

// leaseCluster has three ingesters, a distributor and a querier that call each other over gRPC. They share a fake clock
// and run no loops. The querier's gossip knows nobody, as after a restart, so it has only the leases to go by.
type leaseCluster struct {
	t           *testing.T
	uptime      atomic.Int64
	ingesters   []*Cluster
	distributor *Cluster
	querier     *Cluster

	bucketDown atomic.Bool
	bIsBroken  atomic.Bool  // The catalog of the tenant "b" cannot be read.
	reloads    atomic.Int64 // Calls of Options.ReloadTombstones.
	rereads    atomic.Int64 // Calls of Options.RereadCatalog.
}

func newLeaseCluster(t *testing.T) *leaseCluster {
	l := &leaseCluster{t: t}
	for _, name := range []string{"i0", "i1", "i2"} {
		l.ingesters = append(l.ingesters, l.start(name, gossip.Ingester))
	}
	l.distributor = l.start("distributor", gossip.Distributor)
	l.querier = l.start("querier", gossip.Querier)

	cfg := gossip.DefaultConfig()
	cfg.Listen = "127.0.0.1:0"
	cfg.Self = gossip.Meta{Name: "querier", Process: l.querier.processID}
	var err error
	l.querier.gossip, err = gossip.Start(cfg, l.querier.log, nil, time.Now)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.querier.gossip.Close()) })
	l.querier.activeSince.Store(&noon)

	l.link(l.querier, 0, 1, 2)
	l.link(l.distributor, 0, 1, 2)
	l.distributor.renewLease(t.Context())
	return l
}

func (l *leaseCluster) start(name string, roles gossip.Role) *Cluster {
	useBucket := func() error {
		if l.bucketDown.Load() {
			return errors.New("bucket is down")
		}
		return nil
	}
	c, err := New(Config{
		NodeName: name, Roles: roles, ReplicationFactor: 3,
		GossipListenAddress: "127.0.0.1:0", GRPCListenAddress: "127.0.0.1:0",
		Now:    func() time.Time { return noon },
		Uptime: func() time.Duration { return time.Duration(l.uptime.Load()) },
	}, Options{
		Bucket: objstore.NewInMemBucket(), Logger: slog.New(slog.DiscardHandler),
		ReloadTombstones: func(context.Context, string) error { l.reloads.Add(1); return nil },
		RereadCatalog: func(_ context.Context, tenant string) error {
			l.rereads.Add(1)
			if tenant == "b" && l.bIsBroken.Load() {
				return errors.New("access denied")
			}
			return useBucket()
		},
		StoredTenants: func(context.Context) ([]string, error) { return []string{"a", "b"}, useBucket() },
	})
	require.NoError(l.t, err)
	c.grpcAddress = c.listener.Addr().String()
	c.registerServices(nil)
	c.wg.Go(func() { _ = c.grpc.Serve(c.listener) }) // It fails if the test stops it first.
	l.t.Cleanup(func() {
		c.grpc.Stop()
		c.wg.Wait()
	})
	return c
}

// link lets c reach only the ingesters with the given indexes. It knows the others from the registry.
func (l *leaseCluster) link(c *Cluster, reachable ...int) {
	s := state.State{Gossip: &gossip.Membership{}, RegistryReadAt: noon}
	for k, i := range l.ingesters {
		s.Entries = append(s.Entries, registry.Entry{Name: i.cfg.NodeName})
		if slices.Contains(reachable, k) {
			meta := gossip.Meta{Name: i.cfg.NodeName, Roles: gossip.Ingester, Process: i.processID, GRPC: i.grpcAddress}
			s.Gossip.Members = append(s.Gossip.Members, gossip.Member{Meta: meta, Alive: true})
		}
	}
	c.current.Store(&views{State: s})
}

func (l *leaseCluster) wait(d time.Duration) { l.uptime.Add(int64(d)) }

// run lets the distributor try to renew its lease for longer than the ingesters remember one.
func (l *leaseCluster) run() {
	for range 16 {
		l.wait(8 * time.Second)
		l.distributor.renewLease(l.t.Context())
	}
}

func (l *leaseCluster) announce() error { return l.querier.ReloadTombstones(l.t.Context(), "a") }
func (l *leaseCluster) serve() error    { return l.distributor.AwaitFresh(l.t.Context(), "a") }

func TestDeadMemberStopsMattering(t *testing.T) {
	t.Parallel()
	l := newLeaseCluster(t)
	require.NoError(t, l.announce())
	require.EqualValues(t, 1, l.reloads.Load())

	l.distributor.grpc.Stop()
	l.wait(2 * time.Minute)
	require.ErrorContains(t, l.announce(), "distributor")
	l.wait(time.Second)
	require.NoError(t, l.announce())
	require.Empty(t, l.ingesters[0].grants.holders())
}

func TestLeasesInPartitions(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name                 string
		distributor, querier []int // The ingesters that each reaches. They do not reach each other.
		wantErr              string
		wantReread           bool
	}{
		{name: "both reach all", distributor: []int{0, 1, 2}, querier: []int{0, 1, 2}, wantErr: "distributor"},
		{name: "one ingester in common", distributor: []int{0, 1}, querier: []int{1, 2}, wantErr: "distributor"},
		{name: "querier in the minority", distributor: []int{0, 1}, querier: []int{2}, wantErr: "only 1 of 3 ingesters"},
		{name: "distributor in the minority", distributor: []int{0}, querier: []int{1, 2}, wantReread: true},
		{name: "distributor alone", querier: []int{0, 1, 2}, wantReread: true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			l := newLeaseCluster(t)
			l.distributor.grpc.Stop()
			l.link(l.distributor, tc.distributor...)
			l.link(l.querier, tc.querier...)
			l.run()
			if tc.wantErr == "" {
				require.NoError(t, l.announce())
			} else {
				require.ErrorContains(t, l.announce(), tc.wantErr)
			}
			for range 2 { // A read is good only for the requests that preceded it.
				l.rereads.Store(0)
				require.NoError(t, l.serve())
				require.Equal(t, tc.wantReread, l.rereads.Load() > 0)
			}
		})
	}
}

func TestLeasesInBucketOutage(t *testing.T) {
	t.Parallel()
	l := newLeaseCluster(t)
	holder := l.distributor.holder
	resume := func() {
		l.distributor.renewLease(t.Context())
		holder.catchUp(t.Context())
	}
	l.bucketDown.Store(true)
	l.run()
	l.ingesters[0] = l.start("i0", gossip.Ingester)
	l.link(l.distributor, 0, 1)
	resume()
	require.NoError(t, l.serve())
	require.Zero(t, l.rereads.Load(), "neither the outage nor the restart of an ingester delays a request")

	l.wait(30 * time.Second)
	require.NoError(t, l.serve(), "nobody has gone on without the distributor")
	resume()
	require.NoError(t, holder.ready())

	l.wait(time.Minute)
	require.Equal(t, series.Unavailable, series.KindOf(l.serve()))
	resume()
	require.ErrorContains(t, l.serve(), "bucket is down")
	require.ErrorContains(t, holder.ready(), "out of touch")

	l.bucketDown.Store(false)
	l.rereads.Store(0)
	resume()
	require.NoError(t, holder.ready())
	l.bucketDown.Store(true)
	require.NoError(t, l.serve())
	require.EqualValues(t, 2, l.rereads.Load(), "each tenant is read once, before the next outage")
}

func TestUnreadableTenantStaysStaleAlone(t *testing.T) {
	t.Parallel()
	l := newLeaseCluster(t)
	resume := func() {
		l.distributor.renewLease(t.Context())
		l.distributor.holder.catchUp(t.Context())
	}
	l.bIsBroken.Store(true)
	l.wait(time.Hour)
	resume()
	require.ErrorContains(t, l.distributor.AwaitFresh(t.Context(), "b"), "access denied")
	l.bucketDown.Store(true)
	require.NoError(t, l.serve())

	l.bucketDown.Store(false)
	l.bIsBroken.Store(false)
	resume()
	l.bucketDown.Store(true)
	require.NoError(t, l.distributor.AwaitFresh(t.Context(), "b"))
}

func TestIngestersRevealAFreeze(t *testing.T) {
	t.Parallel()
	l := newLeaseCluster(t)
	l.distributor.cfg.Uptime = func() time.Duration { return 0 }
	l.wait(time.Hour)
	l.distributor.renewLease(t.Context())
	l.bucketDown.Store(true)
	require.ErrorContains(t, l.serve(), "out of touch")
}

// A read that is under way may have missed a commit that precedes a request.
func TestRequestsShareOnlyLaterRereads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		finish := make(chan error)
		h := &leaseHolder{reread: func(context.Context, string) error { return <-finish }}
		results := make(chan error, 3)
		for range 3 {
			go func() { results <- h.rereadNow(t.Context(), "a") }()
			synctest.Wait()
		}
		finish <- nil
		synctest.Wait()
		require.Len(t, results, 1)
		close(finish)
		synctest.Wait()
		require.Len(t, results, 3)
	})
}
