package main

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// endlessQuery takes minutes of CPU time, without reading from storage.
const endlessQuery = "max_over_time(double_exponential_smoothing(vector(time())[2d:1s], 0.5, 0.5)[1d:1s])"

// The commands go to one querier, while the query runs on another.
func TestCancelQueryInACluster(t *testing.T) {
	t.Parallel()
	var credentials strings.Builder
	for name, permissions := range map[string]string{
		"reader":     "tenants: [a], scopes: [read]",
		"restricted": `tenants: [a], scopes: [read], matchers: '{team="x"}'`,
		"admin":      "tenants: [a], scopes: [admin]",
		"neighbor":   "tenants: [b], scopes: [read, admin]",
		"operator":   "tenants: ['*'], scopes: [admin]",
	} {
		fmt.Fprintf(&credentials, "- {name: %s, %s, token_sha256: %x}\n", name, permissions, sha256.Sum256([]byte(name)))
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	seed := listener.Addr().String()
	require.NoError(t, listener.Close())
	bucket := writeConfig(t, fmt.Sprintf("{type: FILESYSTEM, config: {directory: %q}}", t.TempDir()))
	start := func(args ...string) *server {
		s, _ := startServer(t, append(args, "--storage.path="+t.TempDir(), "--objstore.config-file="+bucket,
			"--auth.credentials-file="+writeConfig(t, credentials.String()),
			"--replication-factor=1", "--shutdown-delay=0s", "--gossip.fast", "--grpc.listen-address=127.0.0.1:0")...)
		s.waitReady(t, http.StatusOK, "ready")
		return s
	}
	busy := start("--node.name=busy", "--gossip.listen-address="+seed)
	other := start("--node.name=other", "--target=querier", "--gossip.listen-address=127.0.0.1:0", "--cluster.join="+seed)
	command := func(s *server, token string, args ...string) (string, error) {
		return execute(t, append(args, "--url=http://"+s.listener.Addr().String(), "--token-file="+writeConfig(t, token))...)
	}
	type activeQuery struct{ ID, Querier, Tenant, Query string }
	list := func(token string, args ...string) (queries []activeQuery) {
		out, err := command(other, token, append([]string{"queries", "list", "--format=json"}, args...)...)
		require.NoError(t, err)
		require.NoError(t, json.Unmarshal([]byte(out), &queries))
		return queries
	}

	for _, token := range []string{"admin", "operator"} {
		failure := make(chan error, 1)
		go func() {
			_, err := command(busy, "reader", "query", endlessQuery)
			failure <- err
		}()
		require.Eventually(t, func() bool {
			queries := list("reader")
			return len(queries) == 1 && queries[0].Query != ""
		}, time.Minute, 10*time.Millisecond)
		id := list("reader")[0].ID
		want := []activeQuery{{ID: id, Querier: "busy", Tenant: "a", Query: endlessQuery}}
		require.Equal(t, want, list("operator", "--all-tenants"))
		require.Empty(t, list("neighbor"))
		require.Empty(t, list("restricted"))
		table, err := command(other, "reader", "queries", "list")
		require.NoError(t, err)
		require.Regexp(t, id+` +a +reader +busy +query .*max_over_time`, table)

		_, err = command(other, "reader", "queries", "cancel", id)
		require.ErrorContains(t, err, "lacks the admin scope")
		_, err = command(other, "neighbor", "queries", "cancel", id)
		require.ErrorContains(t, err, "404 Not Found: no such query")
		_, err = command(other, "operator", "queries", "cancel", "--tenant=b", id)
		require.ErrorContains(t, err, "404 Not Found: no such query")

		out, err := command(other, token, "queries", "cancel", id)
		require.NoError(t, err)
		require.Equal(t, "Canceled query "+id+".\n", out)
		require.ErrorContains(t, <-failure, "an operator canceled the query with the ID "+id)
		require.Eventually(t, func() bool { return len(list("reader")) == 0 }, time.Minute, 10*time.Millisecond)
	}
}
