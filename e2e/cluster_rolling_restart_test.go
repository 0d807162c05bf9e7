package e2e

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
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

// balancer stands before some nodes as a load balancer does: it looks every moment who is ready, keeps connections open, and gives each
// request to one node, once.
type balancer struct {
	nodes  []string // their URLs
	ready  atomic.Pointer[[]string]
	looked atomic.Pointer[time.Time]
	next   atomic.Uint64
	probe  http.Client
}

// balance returns the nodes as if they were one.
func (c *cluster) balance(names ...string) *node {
	c.t.Helper()
	b := &balancer{probe: http.Client{Timeout: time.Second, Transport: &http.Transport{}}}
	for _, name := range names {
		b.nodes = append(b.nodes, "http://"+c.nodes[name].http)
	}
	b.look()
	stop := make(chan struct{})
	var looking sync.WaitGroup
	looking.Go(func() {
		for {
			select {
			case <-stop:
				return
			case <-time.After(50 * time.Millisecond):
				b.look()
			}
		}
	})
	transport := &http.Transport{MaxIdleConnsPerHost: 16}
	front := httptest.NewServer(&httputil.ReverseProxy{Transport: transport, Rewrite: b.rewrite})
	c.t.Cleanup(func() {
		close(stop)
		looking.Wait()
		front.Close()
		transport.CloseIdleConnections()
		b.probe.CloseIdleConnections()
	})
	return &node{server: &server{process: &process{t: c.t, name: strings.Join(names, " or ")}, url: front.URL}, c: c}
}

// look finds out who is ready. Who says nothing in time stays what it was.
func (b *balancer) look() {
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
	b.looked.Store(&now)
}

// rewrite sends a request to the next node that is ready.
func (b *balancer) rewrite(r *httputil.ProxyRequest) {
	if time.Since(*b.looked.Load()) > time.Second {
		b.look() // the machine stood still, and who was ready may have stopped since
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
		r.Out.Body = io.NopCloser(strings.NewReader("")) // else Go's client would send it again by itself
	}
}

// Every process is restarted, one at a time, as docs/guides/cluster.md has it, while writes and queries go on: none fails, no answer is wrong or
// lacks anything, of what is at ingesters as of what is in the bucket.
func TestClusterRollingRestart(t *testing.T) {
	t.Parallel()
	for name, roles := range map[string][]string{
		"roles apart":    {"ingester", "ingester", "ingester", "distributor", "distributor", "querier", "querier", "compactor"},
		"roles together": {"all", "all", "all"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			rollingRestart(t, roles)
		})
	}
}

func rollingRestart(t *testing.T, roles []string) {
	c := newCluster(t, "--shutdown-delay=3s", "--ingester.out-of-order-time-window=72h")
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
	c.settled(3)

	const (
		step   = 5 * time.Minute
		steps  = 18 * 12
		series = 20
	)
	begin := time.Now().Add(-steps * step).Truncate(time.Hour)
	past, pastWriter := c.balance(queriers...).as("past"), c.balance(distributors...).as("past")
	for from := 0; from < steps; from += 24 {
		pastWriter.takes(remotewrite.Protocol1, history(series, begin, step, from, from+24))
	}
	for _, name := range queriers {
		waitFor(t, name+" knows what is in the bucket", func() bool {
			_ = c.nodes[name].as("past").instant("count(history)", begin.Add(time.Hour))
			return metric(t, c.nodes[name].server, "varve_bucket_store_blocks_loaded") >= 3
		})
	}

	stop := make(chan struct{})
	var wg sync.WaitGroup
	var mu sync.Mutex
	failed := map[string]int{}
	done := map[string]int{}
	again := func(what string, f func() error) {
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
	written := func() int { mu.Lock(); defer mu.Unlock(); return done[writing] }
	var ledgers []*ledger
	for i := range 3 {
		h, to, from := newLedger(t, 40), c.balance(distributors...), c.balance(queriers...)
		h.tenant = fmt.Sprintf("tenant-%d", i)
		ledgers = append(ledgers, h)
		again(writing, func() error {
			if code := h.write(to); code != 204 {
				return fmt.Errorf("write: %d", code)
			}
			if err := h.check(from); err != nil {
				return fmt.Errorf("query: %w", err)
			}
			time.Sleep(20 * time.Millisecond)
			return nil
		})
	}
	again("query of the past", func() error {
		a := past.get("/api/v1/query", url.Values{"query": {fmt.Sprintf("sum(count_over_time(history[%ds]))", int((steps * step).Seconds()))}, "time": {fmt.Sprint(begin.Add((steps - 1) * step).Unix())}})
		if a.Status != "success" || len(a.Warnings) > 0 || !strings.Contains(string(a.Data), fmt.Sprintf(`"%d"`, steps*series)) {
			return fmt.Errorf("%s %s %v %s", a.Status, a.Error, a.Warnings, a.Data)
		}
		return nil
	})
	for i, name := range names {
		n, before := c.nodes[name], written()
		n.signal(syscall.SIGTERM)
		<-n.done
		require.Equal(t, 0, n.cmd.ProcessState.ExitCode(), "%s: %s", name, n.log)
		c.start(name, roles[i]).waitReady()
		c.settled(3) // which takes no time, unless the machine stood still: see TestClusterReadyMeansThatTheNextMayStop
		waitFor(t, "writes and queries go on", func() bool { return written() >= before+5 })
	}
	close(stop)
	wg.Wait()
	t.Log(done)
	require.Empty(t, failed)
	for _, h := range ledgers {
		require.NotEmpty(t, h.acked)
		for _, name := range queriers {
			require.NoError(t, h.check(c.nodes[name]))
		}
	}
}
