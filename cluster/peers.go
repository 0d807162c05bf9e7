package cluster

import (
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/distributor/replicate"
	"github.com/varvedb/varve/ingester/remote"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/storerpc"
	"github.com/varvedb/varve/pkg/transport"
)

// endpoint identifies one process at one address.
type endpoint struct {
	address string
	process uint64 // See gossip.Meta.Process.
}

// peer is a connection to an ingester.
type peer struct {
	endpoint
	conn  *grpc.ClientConn
	owner *replicate.Owner
	store *storerpc.Client
}

// connect reconciles c.peers with the reachable replicas. Connections are bound to a process ID: a restarted ingester
// may have lost its disk, so it must only serve clients that have seen its new metadata.
func (c *Cluster) connect(s *gossip.Snapshot, replicas []state.Replica) {
	wanted := map[string]endpoint{}
	for _, r := range replicas {
		if r.GRPC != "" {
			wanted[r.Name] = endpoint{r.GRPC, s.Get(r.Name).Process}
		}
	}
	c.closePeers(wanted)
	for name, ep := range wanted {
		if p := c.peers[name]; p != nil {
			if p.conn.GetState() == connectivity.TransientFailure {
				p.conn.ResetConnectBackoff() // Gossip reports the peer as reachable, so reconnect now.
			}
			continue
		}
		conn, err := grpc.NewClient("passthrough:///"+ep.address, append(transport.ForMember(name, ep.process), c.dialOpts...)...)
		if err != nil {
			c.log.Error("failed to create gRPC client", "member", name, "address", ep.address, "err", err)
			continue
		}
		c.peers[name] = &peer{
			endpoint: ep, conn: conn,
			owner: replicate.NewOwner(name, newLoggingIngester(name, remoteIngester{remote.NewClient(name, conn)}, c.log)),
			store: storerpc.NewClient("ingester "+name, conn),
		}
	}
}

// closePeers closes the connections that are not in wanted.
func (c *Cluster) closePeers(wanted map[string]endpoint) {
	for name, p := range c.peers {
		if wanted[name] == p.endpoint {
			continue
		}
		delete(c.peers, name)
		// In-flight requests may still use the connection through an older view.
		time.AfterFunc(max(minCloseDelay, c.cfg.QueryTimeout), func() { p.conn.Close() })
	}
}

const minCloseDelay = time.Minute

// remoteIngester adapts a remote.Client to replicate.Ingester.
type remoteIngester struct{ *remote.Client }

func (r remoteIngester) NewCall(tenant string, b *series.Batch) replicate.Call {
	return r.Client.NewCall(tenant, b)
}

func (r remoteIngester) NewRetryCall(tenant string, b *series.Batch, entries []int) replicate.Call {
	return r.Client.NewRetryCall(tenant, b, entries)
}
