package cluster

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/transport"
)

func TestOpenPortsNeedAuthentication(t *testing.T) {
	t.Parallel()
	const loopback = "127.0.0.1:1"
	secret := transport.TLS{Secret: &transport.Secret{}}
	certs := transport.TLS{CertFile: "a", KeyFile: "b", CAFile: "c"}
	validate := func(cfg Config, gossipAddress, grpcAddress string) error {
		cfg.GossipListenAddress = gossipAddress
		cfg.GRPCListenAddress = grpcAddress
		return cfg.Validate()
	}
	require.NoError(t, validate(Config{Roles: gossip.Ingester}, loopback, "[::1]:1"))
	// Only a plain loopback IP address counts as closed. Given a host name, memberlist listens on all interfaces.
	for _, open := range []string{":1", "0.0.0.0:1", "[::]:1", "10.0.0.1:1", "localhost:1", "[::1%lo]:1", ""} {
		for _, role := range []gossip.Role{gossip.Ingester, gossip.Querier, gossip.Distributor} {
			require.ErrorContains(t, validate(Config{Roles: role}, loopback, open), "--grpc.listen-address")
			require.NoError(t, validate(Config{Roles: role, TLS: certs}, loopback, open))
			require.NoError(t, validate(Config{Roles: role, TLS: secret}, open, open))
			require.NoError(t, validate(Config{Roles: role, Insecure: true}, open, open))
		}
		require.ErrorContains(t, validate(Config{}, open, loopback), "--gossip.listen-address")
		// Certificates secure only gRPC. Gossip needs the secret.
		require.ErrorContains(t, validate(Config{TLS: certs}, open, open), "--gossip.listen-address")
	}
}
