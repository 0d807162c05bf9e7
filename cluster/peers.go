package cluster

import (
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/distributor/replicate"
	"github.com/varvedb/varve/ingester/rpc"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/querier/split"
)

// endpoint identifies one process at one address.
type endpoint struct {
	address   string
	processID uint64 // See gossip.Meta.Process.
}

// peer is a connection to an ingester or a querier.
type peer struct {
	endpoint
	conn   *grpc.ClientConn
	owner  *replicate.Owner // Writes to an ingester.
	store  *rpc.ReadClient  // Reads from an ingester.
	pieces *split.Client    // Sends pieces of a query to a querier.
}

// writeClient adapts a rpc.WriteClient to replicate.Ingester.
type writeClient struct{ *rpc.WriteClient }

func (c writeClient) NewCall(tenant string, b *series.Batch, resend []int) replicate.Call {
	return c.WriteClient.NewCall(tenant, b, resend)
}

// connect updates c.peers to hold one connection per reachable ingester and per querier that shares queries. Each is
// bound to a process ID, so a restarted ingester rejects it until gossip has told this member about the new process,
// and thus about any data that it lost.
func (c *Cluster) connect(s *gossip.Membership, replicas []state.Replica) {
	wanted := map[string]endpoint{}
	for _, r := range replicas {
		if r.GRPC != "" {
			// Package state takes the address from s, so s lists the member.
			wanted[r.Name] = endpoint{address: r.GRPC, processID: s.Get(r.Name).Process}
		}
	}
	for _, m := range state.Queriers(s, c.cfg.NodeName) {
		if m.Name != c.cfg.NodeName {
			wanted[m.Name] = endpoint{address: m.GRPC, processID: m.Process}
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
		conn, err := c.dial(name, ep)
		if err != nil {
			c.log.Error("failed to create gRPC client", "member", name, "address", ep.address, "err", err)
			continue
		}
		c.peers[name] = &peer{
			endpoint: ep, conn: conn,
			owner:  replicate.NewOwner(name, writeClient{rpc.NewWriteClient(name, conn)}),
			store:  rpc.NewReadClient("ingester "+name, conn),
			pieces: split.NewClient(name, conn),
		}
	}
}

func (c *Cluster) connections() map[endpoint]*grpc.ClientConn {
	conns := map[endpoint]*grpc.ClientConn{}
	for _, p := range c.peers {
		conns[p.endpoint] = p.conn
	}
	return conns
}

func (c *Cluster) dial(name string, ep endpoint) (*grpc.ClientConn, error) {
	options := append(slices.Clip(c.dialOpts), transport.ForMember(name, ep.processID))
	return grpc.NewClient("passthrough:///"+ep.address, options...)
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
