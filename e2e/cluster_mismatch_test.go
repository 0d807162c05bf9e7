package e2e

import (
	"fmt"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A node that uses a different bucket, or cannot find the cluster that owns its bucket, reports why, and
// does not join. The other members must not depend on it after it is gone.
func TestClusterRejectsMisconfiguredMembers(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	require.Equal(t, 204, l.write(distributor))

	dir := t.TempDir()
	other := filepath.Join(dir, "bucket.yml")
	writeBucketConfig(t, other, filepath.Join(dir, "bucket"))
	otherBucket := "--objstore.config-file=" + other
	misconfigured := []struct {
		reason string
		*node
	}{
		{"bucket mismatch", c.start("wrong-bucket-ingester", "ingester", otherBucket)},
		{"bucket mismatch", c.start("wrong-bucket-querier", "querier", otherBucket)},
		{"cluster not found", c.start("wrong-cluster", "ingester", "--cluster.name=other")},
		{"cluster not found", c.start("wrong-labels", "ingester", "--slots.node-labels=machine")},
	}
	for _, n := range misconfigured {
		n.waitLog(n.reason)
	}
	require.Equal(t, 204, l.write(distributor))
	for _, n := range misconfigured {
		n.kill()
		delete(c.nodes, n.name)
	}
	// Use up the one failure that three replicas tolerate, so that any dependence on a rejected node shows.
	c.nodes["ingester-1"].kill()
	require.Equal(t, 204, l.write(distributor))
	require.NoError(t, l.check(querier))
	fresh := c.start("fresh", "querier")
	fresh.waitReady()
	require.NoError(t, l.check(fresh))
}

// A process that joins with the name of a running ingester is rejected, however else it differs, and the ingester is
// not affected. It is the only replica, so every request depends on it.
func TestClusterRejectsNamesakes(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t, "--replication-factor=1")
	l := newLedger(t, 4)
	ingester := c.start("ingester-0", "ingester")
	front := c.start("front", "distributor,querier")
	c.waitSettled(1)
	otherBucket := filepath.Join(c.dir, "other.yaml")
	writeBucketConfig(t, otherBucket, filepath.Join(c.dir, "other"))
	const nameConflict = "has the same node name"
	otherSecret := c.writeFile("other-secret", newSecret())
	for i, tc := range []struct {
		flag, want string
		exits      bool
	}{
		{flag: "--objstore.config-file=" + otherBucket, want: "bucket mismatch", exits: true},
		{flag: "--cluster.secret-file=" + otherSecret, want: "cluster not found"},
		{flag: "--cluster.name=other", want: "cluster not found"},
		{flag: "--clock-skew=1h", want: nameConflict, exits: true},
		{flag: "--clock-skew=-1h", want: nameConflict, exits: true},
		{flag: "--target=querier", want: nameConflict, exits: true},
	} {
		// With another secret or cluster name, the stranger cannot gossip, and keeps looking for its cluster. The skewed
		// clocks check that the running ingester keeps its name whichever process seems to have started first.
		stranger := c.start(fmt.Sprint("stranger-", i), "ingester", "--node.name="+ingester.name, tc.flag)
		waitFor(t, "the stranger is rejected: "+tc.flag, func() bool {
			ingester.requireRunning()
			require.Equal(t, 204, l.write(front))
			require.NoError(t, l.check(front))
			time.Sleep(100 * time.Millisecond)
			return strings.Contains(stranger.log.String(), tc.want) && stranger.exited() == tc.exits
		})
		if stranger.exited() {
			require.Equal(t, 1, stranger.cmd.ProcessState.ExitCode())
		}
		stranger.kill()
	}
	require.NotContains(t, ingester.log.String(), "data loss")
	require.NoError(t, l.check(front))
}

// A process may take the name of an ingester that does not respond. If that ingester returns, it keeps the name, but
// has data loss because it missed the writes that the other process acknowledged.
func TestClusterNameConflictAfterPause(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t, "--ingester.visible-after=1h") // Delays data loss recovery beyond the end of the test.
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	require.Equal(t, 204, l.write(distributor))
	first := c.nodes["ingester-0"]
	healthy := c.nodes["ingester-1"]
	down := c.nodes["ingester-2"]
	first.signal(syscall.SIGSTOP)
	second := c.start("second", "ingester", "--node.name="+first.name)
	second.waitStatus("is ready", func(s clusterStatus) bool { return s.NotReady == "" })
	down.kill()
	waitFor(t, "the second process and the healthy ingester are a quorum", func() bool {
		return l.write(distributor) == 204
	})

	first.signal(syscall.SIGCONT)
	waitFor(t, "the second process exits", second.exited)
	require.Contains(t, second.log.String(), "has the same node name")
	first.waitLog("another process accepted samples")
	c.start(down.name, down.role)
	c.waitSettled(3)
	waitFor(t, "the querier has switched back", func() bool { return l.check(querier) == nil })
	// Only healthy has the writes that the second process acknowledged: first was paused, and down was not running.
	l.requireQueryFailsWithout(healthy, querier)
}
