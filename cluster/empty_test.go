package cluster

import (
	"math"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/series"
)

// restart stands in for a new process on the same disk. The ingester must not have samples.
func (c *testMember) restart(t *testing.T) {
	t.Helper()
	c.activeSince.Store(nil)
	c.registration = newRegistration(c.Cluster)
	c.join(t)
}

// join registers and activates the member, without waiting for the propagation delay.
func (c *testMember) join(t *testing.T) {
	t.Helper()
	now := c.cfg.Now
	// The ingester has the original clock, for which a delay that starts a minute ago is over.
	c.cfg.Now = func() time.Time { return now().Add(-time.Minute) }
	require.NoError(t, c.ensureRegistered(t.Context()))
	c.cfg.Now = now
	require.NoError(t, c.markActive())
}

// isExcused reports whether a querier with the given copy of the member's entry can do without the member.
func (c *testMember) isExcused(t *testing.T, cached *registry.Entry) bool {
	querier := &Cluster{bucket: c.bucket, log: c.log}
	querier.current.Store(newViews(state.State{Entries: []registry.Entry{*cached}}))
	return querier.watermarkAfter(t.Context(), "i", math.MaxInt64)
}

func TestOnlyEmptyIngesterIsExcused(t *testing.T) {
	t.Parallel()
	// withoutBucket runs f during a bucket outage.
	withoutBucket := func(c *testMember, f func()) {
		healthy := c.bucket.Bucket
		c.bucket.Bucket = failingBucket{healthy}
		f()
		c.bucket.Bucket = healthy
	}
	for _, tc := range []struct {
		name    string
		run     func(*testing.T, *testMember) // Follows the first activation.
		excused bool
	}{
		{
			name: "active", excused: true,
			run: func(t *testing.T, c *testMember) { require.NoError(t, c.registration.syncEntry(t.Context())) },
		},
		{
			name: "restarted", excused: true,
			run: func(t *testing.T, c *testMember) {
				c.restart(t)
				require.NoError(t, c.registration.syncEntry(t.Context()))
			},
		},
		{
			name: "disk replaced", excused: true,
			run: func(t *testing.T, c *testMember) {
				require.NoError(t, os.Remove(c.registration.registeredFile()))
				c.restart(t)
				require.Nil(t, c.registration.loss.Load())
			},
		},
		{
			name: "first write during a bucket outage", excused: true,
			run: func(t *testing.T, c *testMember) {
				withoutBucket(c, func() { require.Equal(t, series.Unavailable, series.KindOf(c.write())) })
			},
		},
		{
			name: "first write after a restart during a bucket outage", excused: true,
			run: func(t *testing.T, c *testMember) {
				withoutBucket(c, func() {
					c.restart(t)
					require.ErrorContains(t, c.write(), "first write")
				})
			},
		},
		{name: "first write", run: func(t *testing.T, c *testMember) { require.NoError(t, c.write()) }},
		{
			name: "first write without samples",
			run: func(t *testing.T, c *testMember) {
				require.NoError(t, c.ingester.Append(t.Context(), "a", &series.Batch{}, &series.AppendResult{}))
			},
		},
		{
			name: "empty entry lands late, after a restart with a slower clock",
			run: func(t *testing.T, c *testMember) {
				healthy := c.bucket.Bucket
				var pending []func() error
				c.bucket.Bucket = delayedBucket{healthy, &pending}
				require.Error(t, c.registration.syncEntry(t.Context()))
				c.bucket.Bucket = healthy
				c.clockOffset = -2 * time.Minute
				c.restart(t)
				require.NoError(t, c.write())
				require.NoError(t, pending[0]())
			},
		},
		{
			name: "empty entry lands late, after the ingester was forgotten",
			run: func(t *testing.T, c *testMember) {
				first := *c.entry(t)
				require.NoError(t, c.write())
				require.NoError(t, registry.Remove(t.Context(), c.bucket, "i"))
				c.put(t, first)
				require.NoError(t, c.readRegistry(t.Context(), registry.NewReader(c.bucket)))
				require.NoError(t, c.registration.syncEntry(t.Context()))
			},
		},
		{
			name: "disk restored from before the first write",
			run: func(t *testing.T, c *testMember) {
				used := *c.entry(t)
				used.Empty = false
				c.put(t, used)
				withoutBucket(c, func() { c.restart(t) })
				require.NoError(t, c.registration.syncEntry(t.Context()))
			},
		},
		{
			name: "idle for the handover period, and then a bucket outage",
			run: func(t *testing.T, c *testMember) {
				require.NoError(t, c.registration.syncEntry(t.Context()))
				c.clockOffset = state.HandoverPeriod
				require.NoError(t, c.registration.syncEntry(t.Context()))
				withoutBucket(c, func() { require.NoError(t, c.write()) })
			},
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			c := newMember(t)
			c.join(t)
			stale := c.entry(t)
			require.True(t, c.isExcused(t, stale))
			tc.run(t, c)
			require.Equal(t, tc.excused, c.isExcused(t, stale))
		})
	}
}

// Two ingesters that share their slots are forgotten.
func TestForgetNewIngesters(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name       string
		empty      bool
		lostRanges int
		outcome    string
	}{
		{name: "empty", empty: true, lostRanges: 0, outcome: "had accepted no samples"},
		{name: "not known to be empty", empty: false, lostRanges: 1, outcome: "are lost"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			c := newMember(t)
			c.join(t)
			reader := registry.NewReader(c.bucket)
			require.NoError(t, c.readRegistry(t.Context(), reader))
			for _, name := range []string{"a", "b"} {
				e := *c.entry(t) // What a new ingester writes.
				e.Name = name
				e.Empty = tc.empty
				c.put(t, e)
				outcome, err := c.forget(t.Context(), name)
				require.NoError(t, err)
				require.Contains(t, outcome, tc.outcome)
				require.Nil(t, c.lookup(t, name))
			}
			require.NoError(t, c.readRegistry(t.Context(), reader))
			c.updateViews(c.gossip.Membership())
			require.Len(t, c.LostRanges(), tc.lostRanges)
			for _, r := range c.LostRanges() {
				require.Greater(t, r.MinTime, time.Now().Add(-24*time.Hour).UnixMilli())
			}
		})
	}
}
