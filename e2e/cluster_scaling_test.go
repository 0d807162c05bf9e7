package e2e

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// haFleet is an HA pair that scrapes 25 metrics of each GPU in real time.
type haFleet struct {
	gpus     int
	start    time.Time
	interval time.Duration
	rounds   atomic.Int64 // Scrapes of the whole fleet that have been acknowledged.

	slowestWrite, slowestQuery time.Duration
	queries                    int
}

func (f *haFleet) at(round int64) time.Time { return f.start.Add(time.Duration(round) * f.interval) }

// write sends rounds until ctx ends or a request fails.
func (f *haFleet) write(ctx context.Context, to *node) error {
	const gpusPerRequest = 80
	e := remotewrite.NewEncoder(remotewrite.Protocol1)
	for ; ctx.Err() == nil; f.rounds.Add(1) {
		at := f.at(f.rounds.Load())
		time.Sleep(time.Until(at))
		for first := 0; first < f.gpus; first += gpusPerRequest {
			for _, replica := range []string{"a", "b"} {
				encodeGPUs(e, first, min(first+gpusPerRequest, f.gpus), replica, at)
				start := time.Now()
				if code, text := to.post(remotewrite.Protocol1, e.Snappy()); code != 204 {
					return fmt.Errorf("write round %d: %d %s", f.rounds.Load(), code, text)
				}
				f.slowestWrite = max(f.slowestWrite, time.Since(start))
			}
		}
	}
	return nil
}

func encodeGPUs(e *remotewrite.Encoder, from, to int, replica string, at time.Time) {
	e.Reset()
	for gpu := from; gpu < to; gpu++ {
		node := fmt.Sprint("node-", gpu/8)
		index := strconv.Itoa(gpu % 8)
		for metric := range 25 {
			e.Series(series.FromStrings("__name__", "m"+strconv.Itoa(metric), "cluster", "c", "gpu", index, "node", node,
				"prometheus_replica", replica))
			e.Sample(0, at.UnixMilli(), float64(gpu))
		}
	}
}

// check counts the acknowledged samples of one metric, both deduplicated and of one replica.
func (f *haFleet) check(from *node) error {
	rounds := f.rounds.Load()
	if rounds == 0 {
		return nil
	}
	f.queries++
	for _, matchers := range []string{"", `{prometheus_replica="b"}`} {
		query := fmt.Sprintf("sum(count_over_time(m%d%s[1h]))", f.queries%25, matchers)
		start := time.Now()
		resp := from.query(query, f.at(rounds-1))
		f.slowestQuery = max(f.slowestQuery, time.Since(start))
		want := fmt.Sprintf(`"%d"`, rounds*int64(f.gpus))
		if resp.Status != "success" || len(resp.Warnings) > 0 || !strings.Contains(string(resp.Data), want) {
			return fmt.Errorf("%s: want %s, got %s %v %s", query, want, resp.Error, resp.Warnings, resp.Data)
		}
	}
	return nil
}

// While an HA pair writes and a dashboard queries, the cluster grows from three to six ingesters, restarts every member
// and shrinks again. No request may fail, and every count must be exact. VARVE_GPUS sets the size of the fleet.
func TestClusterScalesUnderLoad(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	gpus, err := strconv.Atoi(cmp.Or(os.Getenv("VARVE_GPUS"), "160"))
	require.NoError(t, err)
	c := newCluster(t, "--shutdown-delay=3s", "--memory.limit=3GiB")
	distributors := []string{"distributor-0", "distributor-1"}
	queriers := []string{"querier-0", "querier-1"}
	oldIngesters := []string{"ingester-0", "ingester-1", "ingester-2"}
	newIngesters := []string{"ingester-3", "ingester-4", "ingester-5"}
	start := func(name string) { c.start(name, strings.Split(name, "-")[0]) }
	for _, name := range slices.Concat(distributors, queriers, oldIngesters) {
		start(name)
	}
	c.waitSettled(3)

	// Two cores keep up if a round has 1.5ms for each GPU.
	interval := max(time.Second, (time.Duration(gpus) * 1500 * time.Microsecond).Truncate(time.Second))
	f := &haFleet{gpus: gpus, start: time.Now().Truncate(time.Second), interval: interval}
	to := c.balance(distributors...)
	from := c.balance(queriers...)
	ctx, stop := context.WithCancel(t.Context())
	load, ctx := errgroup.WithContext(ctx)
	finish := func() error {
		stop()
		return load.Wait()
	}
	defer func() { require.NoError(t, finish()) }()
	load.Go(func() error { return f.write(ctx, to) })
	load.Go(func() error {
		for ctx.Err() == nil {
			if err := f.check(from); err != nil {
				return err
			}
			time.Sleep(interval / 10)
		}
		return nil
	})
	settle := func(ingesters int) {
		c.waitSettled(ingesters)
		before := f.rounds.Load()
		waitFor(t, "another round is written", func() bool { return f.rounds.Load() > before || ctx.Err() != nil })
		if ctx.Err() != nil {
			// The deferred call to finish reports the error.
			t.FailNow()
		}
	}

	settle(3)
	for _, name := range newIngesters {
		start(name)
	}
	settle(6)
	for _, name := range slices.Concat(distributors, queriers, oldIngesters, newIngesters) {
		n := c.nodes[name]
		n.signal(syscall.SIGTERM)
		<-n.done
		n.requireSuccess()
		start(name)
		settle(6)
	}
	for i, name := range slices.Backward(oldIngesters) {
		c.nodes[name].requestLeave()
		waitFor(t, name+" has left", c.nodes[name].exited)
		// The loop runs backward, so i old ingesters remain.
		settle(len(newIngesters) + i)
	}
	require.NoError(t, finish())
	require.NoError(t, f.check(from))
	t.Logf("%d rounds every %s, slowest write %s; %d checks, slowest query %s",
		f.rounds.Load(), interval, f.slowestWrite, f.queries, f.slowestQuery)
}
