package e2e

import (
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// This file follows "Upgrade from format 1" in docs/reference/compatibility.md.

const (
	oldWALRefusal      = "has a WAL of an earlier build"
	newerFormatRefusal = "written by a newer release"
)

// emptyingFlags make an ingester reject writes, because no disk has 1 PiB free. Its tenants then become idle, so it
// moves their samples to blocks.
func emptyingFlags() []string {
	return []string{"--ingester.min-free-disk=1PiB", "--ingester.idle-timeout=1s"}
}

func TestSingleProcessUpgrade(t *testing.T) {
	old := previousBinary(t)
	current := filepath.Join(binDir, "varve")
	if dirFormatOf(t, old) != 1 {
		t.Skip("the upgrade is an ordinary restart")
	}
	dir := t.TempDir()
	l := newLedger(t, 40)
	serve := func(binary string) *node {
		n := startSingle(t, binary, dir)
		n.waitReady()
		require.Equal(t, http.StatusNoContent, l.write(n))
		// This retries the request that empty had rejected, if any.
		l.resend(n) // Out of order.
		require.Empty(t, l.rejected)
		require.NoError(t, l.check(n))
		return n
	}
	empty := func(binary string) {
		n := startSingle(t, binary, dir, emptyingFlags()...)
		n.waitEmpty()
		require.Equal(t, http.StatusServiceUnavailable, l.write(n))
		require.NoError(t, l.check(n))
		n.terminate()
	}

	serve(old).kill()
	startSingle(t, current, dir).requireRefusal(oldWALRefusal)
	empty(old)
	serve(old).terminate() // A mistake, after which the WAL has samples again.
	startSingle(t, current, dir).requireRefusal(oldWALRefusal)
	empty(old)
	serve(current).kill()

	startSingle(t, old, dir).requireRefusal(newerFormatRefusal)
	empty(current)
	// This is the manual rollback. All samples are in the bucket now, so the ingester's directory can be set aside.
	rollBack := exec.CommandContext(t.Context(), "sh", "-c",
		`mv ingester ingester.format-2 && sed -i 's/"format":2/"format":1/' installation.json`)
	rollBack.Dir = dir
	require.NoError(t, rollBack.Run())
	serve(old)
}

// stopBefore stops a member so that the cluster's binary, whose ingesters write nextFormat, can take its place.
// Neither format can read the other's WAL, so if they differ, an ingester must first upload its samples. Leaving the
// cluster does that.
func (n *node) stopBefore(nextFormat int) {
	isIngester := n.role == "ingester" || n.role == "all"
	format := readDirFormat(n.t, n.dir())
	switch {
	case !isIngester || format == nextFormat:
		n.terminate()
	case format > nextFormat: // A rollback.
		n.leaveAndTerminate()
		n.rerun(n.c.binary).requireRefusal(newerFormatRefusal)
		require.NoError(n.t, os.RemoveAll(n.dir()))
	case strings.HasSuffix(n.name, "-1"): // One member is upgraded too early, and follows the advice in the error.
		n.terminate()
		n.rerun(n.c.binary).requireRefusal(oldWALRefusal)
		// n.cmd.Path is the old binary, and n.c.binary the new one.
		emptying := n.rerun(n.cmd.Path, emptyingFlags()...)
		emptying.waitEmpty()
		emptying.terminate()
	default:
		n.leaveAndTerminate()
	}
}

func (n *node) leaveAndTerminate() {
	require.Equal(n.t, http.StatusAccepted, postStatus(n.url+"/cluster/leave?wait=true"))
	n.waitNotReady("left the cluster")
	n.terminate()
}

// rerun starts a binary with the flags of a stopped member, and further ones.
func (n *node) rerun(binary string, args ...string) *server {
	return &server{process: startProcess(n.t, binary, append(args, n.cmd.Args[1:]...)...), url: n.url}
}

// startSingle starts a single process, and does not wait for readiness.
func startSingle(t *testing.T, binary, dir string, args ...string) *node {
	address := freeAddress(t)
	args = append(args, "--web.listen-address="+address, "--storage.path="+dir, "--ingester.maintenance-interval=1s")
	return &node{server: &server{process: startProcess(t, binary, args...), url: "http://" + address}}
}

// waitEmpty waits until a process with emptyingFlags has uploaded all samples.
func (s *server) waitEmpty() {
	s.waitLog("msg=started")
	for _, metric := range []string{"varve_ingester_memory_series", "varve_ingester_blocks_pending_upload"} {
		waitFor(s.t, metric+" is 0", func() bool { return metricValue(s.t, s, metric) == 0 })
	}
}

// terminate sends SIGTERM and waits for a successful exit.
func (p *process) terminate() {
	p.signal(syscall.SIGTERM)
	waitFor(p.t, p.name+" exits", p.exited)
	p.requireSuccess()
}

func (p *process) requireRefusal(reason string) {
	waitFor(p.t, p.name+" exits", p.exited)
	require.NotZero(p.t, p.cmd.ProcessState.ExitCode())
	require.Contains(p.t, p.log.String(), reason)
}

// dirFormatOf returns the format that a binary gives to the data directory of an ingester.
func dirFormatOf(t *testing.T, binary string) int {
	dir := t.TempDir()
	n := startSingle(t, binary, dir)
	n.waitReady()
	n.kill()
	return readDirFormat(t, dir)
}

func readDirFormat(t *testing.T, dir string) int {
	data, err := os.ReadFile(filepath.Join(dir, "installation.json"))
	require.NoError(t, err)
	var record struct{ Format int }
	mustUnmarshal(t, data, &record)
	return record.Format
}
