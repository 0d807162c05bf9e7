package e2e

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// balancer is a round-robin load balancer. It polls readiness, reuses connections and never retries a request.
type balancer struct {
	nodes     []string // Base URLs.
	ready     atomic.Pointer[[]string]
	checkedAt atomic.Pointer[time.Time]
	next      atomic.Uint64
	probe     http.Client
}

// balance starts a load balancer for the named nodes and returns a node that sends its requests through it.
func (c *cluster) balance(names ...string) *node {
	c.t.Helper()
	b := &balancer{probe: http.Client{Timeout: time.Second, Transport: &http.Transport{}}}
	for _, name := range names {
		b.nodes = append(b.nodes, "http://"+c.nodes[name].http)
	}
	b.checkHealth()
	stop := make(chan struct{})
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			select {
			case <-stop:
				return
			case <-time.After(50 * time.Millisecond):
				b.checkHealth()
			}
		}
	})
	transport := &http.Transport{MaxIdleConnsPerHost: 16}
	front := httptest.NewServer(&httputil.ReverseProxy{Transport: transport, Rewrite: b.rewrite})
	c.t.Cleanup(func() {
		close(stop)
		wg.Wait()
		front.Close()
		transport.CloseIdleConnections()
		b.probe.CloseIdleConnections()
	})
	return &node{server: &server{process: &process{t: c.t, name: strings.Join(names, " or ")}, url: front.URL}, c: c}
}

// checkHealth updates the list of ready nodes. A node whose probe times out keeps its previous state.
func (b *balancer) checkHealth() {
	now := time.Now()
	var ready []string
	for _, n := range b.nodes {
		resp, err := b.probe.Get(n + "/-/ready")
		if last := b.ready.Load(); os.IsTimeout(err) && last != nil && slices.Contains(*last, n) {
			ready = append(ready, n)
		}
		if err != nil {
			continue
		}
		resp.Body.Close()
		if resp.StatusCode == http.StatusOK {
			ready = append(ready, n)
		}
	}
	b.ready.Store(&ready)
	b.checkedAt.Store(&now)
}

// rewrite sends a request to the next node that is ready.
func (b *balancer) rewrite(r *httputil.ProxyRequest) {
	if time.Since(*b.checkedAt.Load()) > time.Second {
		b.checkHealth() // The test machine stalled, so the list may be stale.
	}
	ready := *b.ready.Load()
	if len(ready) == 0 {
		ready = b.nodes
	}
	to, err := url.Parse(ready[b.next.Add(1)%uint64(len(ready))])
	if err != nil {
		panic(err)
	}
	r.SetURL(to)
	if r.Out.Body == nil {
		r.Out.Body = io.NopCloser(strings.NewReader("")) // Prevents net/http from retrying the request.
	}
}

// Every process is restarted in turn, as described in docs/guides/cluster.md, under continuous writes and queries. No
// request may fail, and results must be complete for data both on ingesters and in the bucket.
func TestClusterRollingRestart(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	current := filepath.Join(binDir, "varve")
	rollingRestarts(t, current, current)
}

// TestClusterUpgrade is like TestClusterRollingRestart, but upgrades from a Git revision to the working tree, and then
// rolls back, with new data directories.
func TestClusterUpgrade(t *testing.T) {
	old := previousBinary(t)
	rollingRestarts(t, old, filepath.Join(binDir, "varve"), old)
}

// terminate sends SIGTERM and waits for a successful exit.
func (p *process) terminate() {
	p.signal(syscall.SIGTERM)
	waitFor(p.t, p.name+" exits", p.exited)
	p.requireSuccess()
}

// giveUpDirectory stops a member and deletes its data directory, whose format an older release may refuse. An ingester
// first leaves the cluster, which flushes its samples. See docs/reference/compatibility.md.
func (n *node) giveUpDirectory() {
	if n.role == "ingester" || n.role == "all" {
		n.requestLeave()
		waitFor(n.t, n.name+" leaves", n.exited)
		n.requireSuccess()
	} else {
		n.terminate()
	}
	require.NoError(n.t, os.RemoveAll(n.dir()))
}

// previousBinary returns the binary to upgrade from. VARVE_UPGRADE_FROM is its absolute path or its Git revision.
func previousBinary(t *testing.T) string {
	skipIfShort(t)
	from := os.Getenv("VARVE_UPGRADE_FROM")
	if from == "" {
		t.Skip("runs in make test-upgrade")
	}
	if filepath.IsAbs(from) {
		return from
	}
	return buildRevision(t, from)
}

// buildRevision builds Varve as of a Git revision, and returns the path of the binary.
func buildRevision(t *testing.T, revision string) string {
	run := func(dir, name string, args ...string) {
		cmd := exec.CommandContext(t.Context(), name, args...)
		cmd.Dir = dir
		out, err := cmd.CombinedOutput()
		require.NoError(t, err, "%s: %s", cmd, out)
	}
	dir := t.TempDir()
	run("..", "git", "archive", "--output="+filepath.Join(dir, "source.tar"), revision)
	run(dir, "tar", "-xf", "source.tar")
	run(dir, "go", "build", "-ldflags=-s -w -X main.version=old", "-o", "varve", "./cmd/varve")
	return filepath.Join(dir, "varve")
}

// rollingRestarts starts clusters with the first binary, and restarts all members with each of the others in turn.
// A third binary is a rollback.
func rollingRestarts(t *testing.T, binaries ...string) {
	for _, tc := range []struct {
		name  string
		roles []string
	}{
		{name: "separate roles", roles: []string{
			"ingester", "ingester", "ingester", "distributor", "distributor", "querier", "querier", "compactor",
		}},
		{name: "combined roles", roles: []string{"all", "all", "all"}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			rollingRestart(t, tc.roles, binaries)
		})
	}
}

func rollingRestart(t *testing.T, roles, binaries []string) {
	// The delay lets the balancer see that a node is no longer ready before the node stops serving.
	c := newCluster(t, "--shutdown-delay=3s")
	c.binary = binaries[0]
	var names, distributors, queriers []string
	for i, role := range roles {
		name := fmt.Sprintf("%s-%d", role, i)
		names = append(names, name)
		if role == "distributor" || role == "all" {
			distributors = append(distributors, name)
		}
		if role == "querier" || role == "all" {
			queriers = append(queriers, name)
		}
		c.start(name, role)
	}
	c.waitSettled(3) // Both layouts have three ingesters.

	// Give the tenant "past" 18 hours of samples, so that its queries also read the bucket.
	const (
		step   = 5 * time.Minute
		steps  = 18 * 12
		series = 20
	)
	start := time.Now().Add(-steps * step).Truncate(time.Hour)
	pastReader := c.balance(queriers...).withTenant("past")
	pastWriter := c.balance(distributors...).withTenant("past")
	for from := 0; from < steps; from += 24 {
		pastWriter.writeWithRetry(remotewrite.Protocol1, historyRequest(series, start, step, from, from+24))
	}
	for _, name := range queriers {
		waitFor(t, name+" has loaded the uploaded blocks", func() bool {
			// A querier loads a tenant's blocks only once the tenant has been queried.
			_ = c.nodes[name].withTenant("past").instant("count(history)", start.Add(time.Hour))
			return metricValue(t, c.nodes[name].server, "varve_bucket_store_blocks_loaded") >= 3
		})
	}

	stop := make(chan struct{})
	var wg sync.WaitGroup
	var mu sync.Mutex
	failed := map[string]int{}
	done := map[string]int{}
	// repeat calls f in the background until stop is closed, and counts its calls and its errors.
	repeat := func(what string, f func() error) {
		wg.Go(func() {
			for {
				select {
				case <-stop:
					return
				default:
				}
				err := f()
				mu.Lock()
				done[what]++
				if err != nil {
					failed[what+": "+err.Error()]++
				}
				mu.Unlock()
			}
		})
	}
	const writing = "write and query"
	rounds := func() int {
		mu.Lock()
		defer mu.Unlock()
		return done[writing]
	}
	// Each ledger writes 40 series, and checks that queries return every acknowledged sample.
	var ledgers []*ledger
	for i := range 3 {
		l := newLedger(t, 40)
		to := c.balance(distributors...)
		from := c.balance(queriers...)
		l.tenant = fmt.Sprintf("tenant-%d", i)
		ledgers = append(ledgers, l)
		repeat(writing, func() error {
			if code := l.write(to); code != 204 {
				return fmt.Errorf("write: %d", code)
			}
			if err := l.check(from); err != nil {
				return fmt.Errorf("query: %w", err)
			}
			time.Sleep(20 * time.Millisecond)
			return nil
		})
	}
	repeat("historical query", func() error {
		resp := pastReader.countHistory(start, step, steps)
		want := fmt.Sprintf(`"%d"`, steps*series)
		if resp.Status != "success" || len(resp.Warnings) > 0 || !strings.Contains(string(resp.Data), want) {
			return fmt.Errorf("%s %s %v %s", resp.Status, resp.Error, resp.Warnings, resp.Data)
		}
		return nil
	})
	repeat("other RPCs", func() error {
		for _, path := range []string{"labels", "metadata", "rules", "status/tsdb"} {
			if resp := pastReader.get("/api/v1/"+path, nil); resp.Status != "success" {
				return fmt.Errorf("%s: %s", path, resp.Error)
			}
		}
		time.Sleep(100 * time.Millisecond)
		return nil
	})

	for round, binary := range binaries[1:] {
		c.binary = binary
		for i, name := range names {
			if rollsBack := round > 0; rollsBack {
				c.nodes[name].giveUpDirectory()
			} else {
				c.nodes[name].terminate()
			}
			c.start(name, roles[i]).waitReady()
			c.waitSettled(3) // Returns immediately unless the machine stalled. See TestClusterReadinessGatesNextRestart.
			before := rounds()
			waitFor(t, "more writes and queries complete", func() bool { return rounds() >= before+5 })
		}
	}
	close(stop)
	wg.Wait()
	t.Log(done)
	require.Empty(t, failed)
	for _, l := range ledgers {
		require.NotEmpty(t, l.acked)
		for _, name := range queriers {
			require.NoError(t, l.check(c.nodes[name]))
		}
	}
}
