package e2e

import (
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/remotewrite"
)

// refusal starts a single process that must fail, and returns its output.
func refusal(t *testing.T, dir string, args ...string) string {
	t.Helper()
	args = append([]string{"--web.listen-address=127.0.0.1:0", "--storage.path=" + dir}, args...)
	return startProcess(t, filepath.Join(binDir, "varve"), args...).waitFailure()
}

// waitFailure waits for the process to exit with status 1, and returns its output.
func (p *process) waitFailure() string {
	p.t.Helper()
	waitFor(p.t, p.name+" exits", p.exited)
	require.Equal(p.t, 1, p.cmd.ProcessState.ExitCode(), p.log)
	return p.log.String()
}

// takeOverFlag returns the flag that a refusal suggests.
func takeOverFlag(t *testing.T, refusal string) string {
	t.Helper()
	flag := regexp.MustCompile(`--installation.take-over=[\w-]+`).FindString(refusal)
	require.NotEmpty(t, flag, refusal)
	return flag
}

// newClusterOnS3 also returns the bucket, and the flag that selects it.
func newClusterOnS3(t *testing.T, args ...string) (*cluster, *blocktest.S3, string) {
	c := newCluster(t, args...)
	s3 := blocktest.NewS3(t)
	require.NoError(t, os.WriteFile(c.bucketConfig, s3.Config, 0o600))
	return c, s3, "--objstore.config-file=" + c.bucketConfig
}

// denyWrites makes the bucket read-only, and counts the attempts to change it.
func denyWrites(s3 *blocktest.S3) *atomic.Int64 {
	var attempts atomic.Int64
	s3.Intercept(func(w http.ResponseWriter, r *http.Request) bool {
		if r.Method == http.MethodGet || r.Method == http.MethodHead {
			return false
		}
		attempts.Add(1)
		w.WriteHeader(http.StatusForbidden)
		return true
	})
	return &attempts
}

// startWithSamples starts a single process and writes samples to it.
func startWithSamples(t *testing.T, dir string, args ...string) (*node, *ledger) {
	n := &node{server: startVarve(t, dir, args...)}
	l := newLedger(t, 120)
	require.Equal(t, 204, l.write(n))
	return n, l
}

func TestRecoverySingleProcessBecomesCluster(t *testing.T) {
	t.Parallel()
	c, _, bucketFlag := newClusterOnS3(t)
	// This is the data directory that the member "a" will have.
	dir := filepath.Join(c.dir, "a")
	single, l := startWithSamples(t, dir, bucketFlag)
	single.kill()

	c.start("b", "all")
	c.start("c", "all").waitNotReady("Restart that process with its disk as an ingester")
	a := c.start("a", "all")
	c.waitSettled(3)
	waitFor(t, "writes succeed", func() bool { return l.write(a) == 204 })
	for _, n := range c.nodes {
		require.NoError(t, l.check(n))
	}
	// b can return even the single process's samples without a, which had to upload them before it let the other
	// members in; see installation.Guard.Holds.
	a.kill()
	require.NoError(t, l.check(c.nodes["b"]))

	t.Log("the way back")
	require.Contains(t, refusal(t, dir, bucketFlag), "/cluster/leave?force=true")
	if testing.Short() {
		return
	}
	waitFor(t, "writes succeed", func() bool { return l.write(c.nodes["b"]) == 204 })
	c.start("a", "all")
	c.waitSettled(3)
	for _, n := range c.nodes {
		require.Equal(t, http.StatusAccepted, postStatus(n.url+"/cluster/leave?force=true"))
	}
	for _, n := range c.nodes {
		waitFor(t, n.name+" leaves", n.exited)
	}
	require.NoError(t, l.check(&node{server: startVarve(t, dir, bucketFlag)}))
	// The bucket is now reserved to a's disk, so no other former member can become a single process.
	require.Contains(t, refusal(t, c.nodes["b"].dir(), bucketFlag), "runs on other disks")
}

// A cluster without the single process's disk cannot know that nothing was written after the flush.
func TestRecoveryClusterTakesOverFromSingleProcess(t *testing.T) {
	t.Parallel()
	c, _, bucketFlag := newClusterOnS3(t, "--replication-factor=1")
	single, l := startWithSamples(t, t.TempDir(), bucketFlag)
	require.Equal(t, http.StatusOK, postStatus(single.url+"/ingester/flush"))
	single.interrupt()
	a := c.start("a", "all", takeOverFlag(t, refusal(t, t.TempDir(), bucketFlag)))
	c.waitSettled(1)
	// All samples are there, but queries warn that some may have been lost.
	l.warnings = 1
	require.NoError(t, l.check(a))
}

func TestRecoverySecondCluster(t *testing.T) {
	t.Parallel()
	c, s3, bucketFlag := newClusterOnS3(t, "--replication-factor=1")
	production := c.start("a", "all")
	l := newLedger(t, 40)
	c.waitSettled(1)
	waitFor(t, "writes succeed", func() bool { return l.write(production) == 204 })

	second := newCluster(t, "--replication-factor=1")
	second.bucketConfig = c.bucketConfig
	const advice = "A second installation needs its own bucket or prefix"
	// The second cluster is refused whether or not it reuses the name of a member of the first.
	for _, name := range []string{"a", "stranger"} {
		second.start(name, "all").waitNotReady(advice)
	}
	require.Contains(t, refusal(t, t.TempDir(), bucketFlag), advice)
	querier := c.start("querier", "querier") // A new disk that joins the real cluster.
	querier.waitReady()
	for _, n := range second.nodes {
		if !testing.Short() {
			require.Contains(t, n.waitFailure(), "varve: refusing to use the bucket")
		}
		n.kill()
	}
	objects, err := bucket.List(t.Context(), s3, "", objstore.WithRecursiveIter())
	require.NoError(t, err)
	require.NotContains(t, strings.Join(objects, " "), "stranger")
	require.NoError(t, l.check(querier))
}

func TestRecoveryCopiedDataDirectory(t *testing.T) {
	t.Parallel()
	_, _, bucketFlag := newClusterOnS3(t)
	const fast = "--ingester.heartbeat-interval=200ms"
	dir := t.TempDir()
	copied := t.TempDir()
	original, l := startWithSamples(t, dir, bucketFlag)
	original.interrupt()
	require.NoError(t, os.CopyFS(copied, os.DirFS(dir)))
	original = &node{server: startVarve(t, dir, bucketFlag, fast)}
	original.interrupt() // The copy is now outdated, however late the next heartbeat is.
	original = &node{server: startVarve(t, dir, bucketFlag, fast)}
	require.Contains(t, refusal(t, copied, bucketFlag), "another copy of the data directory")
	require.NoError(t, l.check(original))

	t.Log("the copy takes the place of a lost disk, and says that it may lack samples")
	original.kill()
	l.warnings = 1
	require.NoError(t, l.check(&node{server: startVarve(t, copied, bucketFlag, fast)}))
}

// A link makes copies of a data directory share the default bucket.
func TestRecoveryCopiedLinkToBucket(t *testing.T) {
	t.Parallel()
	const fast = "--ingester.heartbeat-interval=200ms"
	dir := t.TempDir()
	copied := t.TempDir()
	require.NoError(t, os.Symlink(t.TempDir(), filepath.Join(dir, "bucket")))
	original, l := startWithSamples(t, dir)
	original.interrupt()
	require.NoError(t, os.CopyFS(copied, os.DirFS(dir)))
	startVarve(t, dir, fast).interrupt() // The copy is now outdated, however late the next heartbeat is.
	original = &node{server: startVarve(t, dir, fast)}
	require.Contains(t, refusal(t, copied), "another copy of the data directory")
	require.NoError(t, l.check(original))
}

// Queriers would know nothing of a clone's samples once it has been refused, because it is not in the registry.
func TestRecoveryClonedMemberWaitsForTheBucket(t *testing.T) {
	t.Parallel()
	c, s3, _ := newClusterOnS3(t, "--replication-factor=1")
	original := c.start("a", "all")
	c.waitSettled(1)
	original.interrupt()
	require.NoError(t, os.CopyFS(filepath.Join(c.dir, "clone"), os.DirFS(original.dir())))
	s3.Intercept(func(w http.ResponseWriter, _ *http.Request) bool {
		w.WriteHeader(http.StatusForbidden)
		return true
	})
	// With the bucket down, the original may start, but a copy of its disk under another name must wait.
	c.start("a", "all").waitReady()
	c.start("clone", "all").waitNotReady("identify")
}

func TestRecoveryMistypedPrefix(t *testing.T) {
	t.Parallel()
	c, s3, bucketFlag := newClusterOnS3(t)
	dir := t.TempDir()
	single, l := startWithSamples(t, dir, bucketFlag)
	single.interrupt()

	attempts := denyWrites(s3)
	typo := "--objstore.config-file=" + c.writeFile("typo", strings.Replace(string(s3.Config), "prefix: ", "prefix: x", 1))
	const missing = "has no __varve__/installation.json"
	require.Contains(t, refusal(t, dir, typo), missing)
	require.Contains(t, refusal(t, dir), missing, "the flag is forgotten")
	require.Contains(t, refusal(t, dir, typo, "--read-only"), "has nothing under")
	verify := startProcess(t, filepath.Join(binDir, "varve"), "bucket", "verify", "--storage.path="+dir, typo)
	require.Contains(t, verify.waitFailure(), missing)
	require.Zero(t, attempts.Load())
	require.NoError(t, l.check(&node{server: startVarve(t, dir, bucketFlag)}))
}

func TestRecoveryReadOnlyCopy(t *testing.T) {
	t.Parallel()
	c, s3, bucketFlag := newClusterOnS3(t)
	single, l := startWithSamples(t, t.TempDir(), bucketFlag)
	for range 2 {
		require.Equal(t, 204, l.write(single))
		var flushes sync.WaitGroup
		for range 3 {
			flushes.Go(func() { assert.Equal(t, http.StatusOK, postStatus(single.url+"/ingester/flush")) })
		}
		flushes.Wait()
		require.NoError(t, l.check(single))
	}
	code, text := single.write(newSeries(time.Now(), 1, "__name__", "unflushed"))
	require.Equal(t, 204, code, text)
	denyWrites(s3)
	require.Equal(t, http.StatusServiceUnavailable, postStatus(single.url+"/ingester/flush"))
	single.kill()

	c.start("querier", "querier").waitNotReady("--read-only")
	attempts := denyWrites(s3)
	reader := startVarve(t, t.TempDir(), bucketFlag, "--read-only", "--web.enable-admin-api", "--gpu.model")
	require.NoError(t, l.check(&node{server: reader}))
	for _, path := range strings.Fields(`labels series metadata query_exemplars explain rules alerts capacity
		status/tenant status/tsdb status/runtimeinfo admin/tsdb/deletions`) {
		resp := reader.get("/api/v1/"+path, url.Values{"query": {"m"}, "match[]": {"m"}})
		assert.Equal(t, http.StatusOK, resp.code, "%s: %s", path, resp.Error)
	}
	code, text = reader.post(remotewrite.Protocol2, l.encoder.Snappy())
	require.Equal(t, http.StatusForbidden, code)
	require.Contains(t, text, "--read-only")
	for _, path := range []string{"/api/v1/admin/tsdb/delete_series?match[]=m", "/config/v1/rules/a", "/ingester/flush"} {
		require.Equal(t, http.StatusForbidden, postStatus(reader.url+path), path)
	}
	reader.interrupt()
	require.Zero(t, attempts.Load())
}

// TestRecoveryOldClusterReturns follows "Save the samples on an old disk" in docs/guides/recovery.md.
func TestRecoveryOldClusterReturns(t *testing.T) {
	t.Parallel()
	a, _, bucketFlag := newClusterOnS3(t, "--replication-factor=1")
	old := a.start("a", "all")
	l := newLedger(t, 40)
	a.waitSettled(1)
	waitFor(t, "writes succeed", func() bool { return l.write(old) == 204 })
	old.kill()

	b := newCluster(t, "--replication-factor=1", takeOverFlag(t, refusal(t, t.TempDir(), bucketFlag)))
	b.bucketConfig = a.bucketConfig
	successor := b.start("b", "all")
	waitFor(t, "the old member is forgotten", func() bool {
		return postStatus(successor.url+"/cluster/forget?name=a")/100 == 2
	})
	b.waitSettled(1)

	require.Contains(t, a.start("a", "all").waitFailure(), "To save them")
	require.Empty(t, successor.instant("m", l.at(0)))

	rescue := t.TempDir()
	require.NoError(t, os.CopyFS(filepath.Join(rescue, "ingester"), os.DirFS(filepath.Join(old.dir(), "ingester"))))
	rescuer := startVarve(t, rescue, "--gpu.model=false")
	require.Equal(t, http.StatusOK, postStatus(rescuer.url+"/ingester/flush"))
	rescuer.interrupt()
	varve := filepath.Join(binDir, "varve")
	restore := []string{"bucket", "restore", rescue + "/bucket", "--storage.path=" + successor.dir(), bucketFlag}
	// The rescuer has founded its own installation, so the first attempt is refused, and prints the flag to add.
	advice := startProcess(t, varve, restore...).waitFailure()
	sourceFlag := regexp.MustCompile(`--source-installation=\w+`).FindString(advice)
	out, err := exec.CommandContext(t.Context(), varve, append(restore, sourceFlag)...).CombinedOutput()
	require.NoError(t, err, string(out))
	successor.interrupt()
	successor = b.start("b", "all")
	b.waitSettled(1)
	require.Len(t, successor.instant("last_over_time(m[1h])", l.at(100)), l.series)
}
