package e2e

import (
	"encoding/json"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// cluster is a set of Varve processes that share a bucket. Each has its own data directory.
type cluster struct {
	t            *testing.T
	dir          string
	args         []string // Flags for every node.
	seeds        []string // Gossip addresses of all nodes.
	nodes        map[string]*node
	bucketConfig string   // Path of the objstore configuration file.
	net          *network // If nil, nodes listen on loopback.

	beforeStart func(*node) // If set, called before each node's first start.
}

// node is a cluster member. It keeps its addresses and data directory across restarts.
type node struct {
	*server
	c         *cluster
	name      string
	role      string
	http      string
	gossip    string
	grpc      string
	args      []string
	skew      time.Duration // Offset of the node's clock.
	skewDelay time.Duration // Time after startup at which skew takes effect.
	startedAt time.Time     // Start of the current process, by its own clock.
	host      *netHost      // Nil on loopback.
}

func newCluster(t *testing.T, args ...string) *cluster {
	c := &cluster{t: t, dir: t.TempDir(), nodes: map[string]*node{}, args: args}
	c.bucketConfig = filepath.Join(c.dir, "bucket.yaml")
	writeBucketConfig(t, c.bucketConfig, filepath.Join(c.dir, "bucket"))
	return c
}

// writeBucketConfig writes the objstore configuration for a filesystem bucket in dir.
func writeBucketConfig(t *testing.T, path, dir string) {
	t.Helper()
	require.NoError(t, os.WriteFile(path, []byte("type: FILESYSTEM\nconfig:\n  directory: "+dir+"\n"), 0o666))
}

// start starts a new node, or restarts a stopped node with its original role and flags. It does not wait for readiness.
func (c *cluster) start(name, role string, args ...string) *node {
	c.t.Helper()
	n := c.nodes[name]
	if n == nil {
		n = &node{c: c, name: name, role: role, args: args}
		if c.net == nil {
			n.http, n.gossip, n.grpc = freeAddress(c.t), freeAddress(c.t), freeAddress(c.t)
		} else {
			n.host = c.net.host(name)
			n.http, n.gossip, n.grpc = n.host.ip+":9433", n.host.ip+":9435", n.host.ip+":9434"
		}
		c.nodes[name] = n
		c.seeds = append(c.seeds, n.gossip)
		if c.beforeStart != nil {
			c.beforeStart(n)
		}
	}
	argv := slices.Concat([]string{
		filepath.Join(binDir, "varve"),
		"--target=" + n.role, "--node.name=" + n.name, "--node.host=host-of-" + n.name,
		"--web.listen-address=" + n.http, "--gossip.listen-address=" + n.gossip, "--grpc.listen-address=" + n.grpc,
		"--cluster.join=" + strings.Join(c.seeds, ","), "--gossip.fast",
		"--storage.path=" + n.dir(), "--objstore.config-file=" + c.bucketConfig, "--memory.limit=512MiB",
		"--shutdown-delay=0s", "--bucket-store.sync-interval=1s",
		"--ingester.visible-after=3s", "--ingester.maintenance-interval=1s",
	}, c.args, n.args)
	if n.host != nil {
		argv = append([]string{"ip", "netns", "exec", n.host.ns}, argv...)
	}
	if n.skew != 0 {
		argv = append(argv, "--clock-skew="+n.skew.String())
	}
	n.startedAt = time.Now().Add(n.skew).Truncate(time.Millisecond)
	if n.skewDelay != 0 {
		n.startedAt = time.Now().Truncate(time.Millisecond)
		argv = append(argv, fmt.Sprintf("--clock-skew-from=%d", n.startedAt.Add(n.skewDelay).UnixMilli()))
	}
	n.server = &server{process: startProcess(c.t, argv[0], argv[1:]...), url: "http://" + n.http}
	n.process.name = n.name
	return n
}

// dir returns the node's data directory.
func (n *node) dir() string { return filepath.Join(n.c.dir, n.name) }

// startDefault starts three ingesters, a distributor and a querier, and waits until they are ready.
func (c *cluster) startDefault() (distributor, querier *node) {
	c.t.Helper()
	for i := range 3 {
		c.start(fmt.Sprintf("ingester-%d", i), "ingester")
	}
	distributor, querier = c.start("distributor", "distributor"), c.start("querier", "querier")
	c.waitSettled(3)
	return distributor, querier
}

// clusterStatus is the subset of the /cluster response that the tests use.
type clusterStatus struct {
	NotReady string
	Slots    struct{ Total, Healthy, Degraded, Unavailable int }
	Members  []struct {
		Name, Roles, State, Error string
		Alive                     bool
		Started                   time.Time
		SlotsOwned, SlotsHeld     int
	}
}

func (n *node) status() (s clusterStatus, err error) {
	resp, err := http.Get(n.url + "/cluster?format=json")
	if err != nil {
		return s, err
	}
	defer resp.Body.Close()
	return s, json.NewDecoder(resp.Body).Decode(&s)
}

// waitStatus waits until the node's cluster status satisfies cond. The description follows the node's name.
func (n *node) waitStatus(description string, cond func(clusterStatus) bool) {
	n.t.Helper()
	waitFor(n.t, n.name+" "+description, func() bool {
		n.requireRunning()
		s, err := n.status()
		return err == nil && cond(s)
	})
}

// waitNotReady waits until the node reports that it is not ready with a message that contains reason.
func (n *node) waitNotReady(reason string) {
	n.t.Helper()
	n.waitStatus(fmt.Sprintf("is not ready with reason %q", reason), func(s clusterStatus) bool {
		return strings.Contains(s.NotReady, reason)
	})
}

// waitSettled waits until every running node is ready and sees exactly the given number of active ingesters. Gossip
// state left by an earlier process with the same name does not count.
func (c *cluster) waitSettled(ingesters int) {
	c.t.Helper()
	for _, n := range c.nodes {
		if n.exited() {
			continue
		}
		n.waitStatus(fmt.Sprintf("is ready and sees %d ingesters", ingesters), func(s clusterStatus) bool {
			active := 0
			for _, m := range s.Members {
				if strings.Contains(m.Roles, "ingester") && m.State == "active" && m.Alive &&
					!m.Started.Before(c.nodes[m.Name].startedAt) {
					active++
				}
			}
			return s.NotReady == "" && active == ingesters
		})
	}
}

// requestLeave asks an ingester to leave the cluster permanently. It does not wait for the handover.
func (n *node) requestLeave() {
	n.t.Helper()
	require.Equal(n.t, http.StatusAccepted, postCode(n.url+"/cluster/leave"))
}

// postCode sends an empty POST request and returns the status code, or 0 if the request failed.
func postCode(url string) int {
	resp, err := http.Post(url, "", nil)
	if err != nil {
		return 0
	}
	resp.Body.Close()
	return resp.StatusCode
}

// ledger writes deterministic samples and records which were acknowledged, so that query results can be verified.
// Request k has one sample per series, k seconds after start.
type ledger struct {
	t        *testing.T
	tenant   string // Empty for the default tenant.
	start    time.Time
	series   int
	encoder  remotewrite.Encoder
	acked    []int // Acknowledged requests.
	rejected []int // Failed requests that resend will retry.
	next     int
}

func newLedger(t *testing.T, series int) *ledger {
	start := time.Now().Add(-30 * time.Minute).Truncate(time.Second)
	return &ledger{t: t, start: start, series: series, encoder: remotewrite.NewEncoder(remotewrite.Protocol2)}
}

func (l *ledger) at(k int) time.Time { return l.start.Add(time.Duration(k) * time.Second) }

func (l *ledger) value(i, k int) float64 { return float64(k*1000 + i) }

// valueJSON returns the value of series i in request k as the HTTP API encodes it.
func (l *ledger) valueJSON(i, k int) string {
	return strconv.Quote(strconv.FormatFloat(l.value(i, k), 'f', -1, 64))
}

// write sends the next request and returns the status code.
func (l *ledger) write(to *node) int {
	l.next++
	return l.send(to, l.next-1)
}

// resend retries the oldest failed request, if any. Some ingesters may already have its samples.
func (l *ledger) resend(to *node) {
	if len(l.rejected) > 0 {
		k := l.rejected[0]
		l.rejected = l.rejected[1:]
		l.send(to, k)
	}
}

func (l *ledger) send(to *node, k int) int {
	l.encoder.Reset()
	for i := range l.series {
		node, gpu := fmt.Sprintf("node-%d", i/4), fmt.Sprint(i%4)
		l.encoder.Series(series.FromStrings("__name__", "m", "cluster", "c", "node", node, "gpu", gpu))
		l.encoder.Sample(0, l.at(k).UnixMilli(), l.value(i, k))
	}
	code, text := to.withTenant(l.tenant).post(remotewrite.Protocol2, l.encoder.Snappy())
	if code/100 == 2 {
		l.acked = append(l.acked, k)
		return code
	}
	require.NotEqual(l.t, 4, code/100, "write was permanently rejected: %s", text)
	l.rejected = append(l.rejected, k)
	if testing.Verbose() {
		l.t.Logf("request %d: %d %.300s", k, code, text)
	}
	return code
}

// check queries all samples and fails the test unless each acknowledged sample appears exactly once and every value is
// correct. If the query itself fails, check returns the error instead.
func (l *ledger) check(from *node) error {
	l.t.Helper()
	params := url.Values{"query": {fmt.Sprintf(`m[%ds]`, l.next+60)}, "time": {formatTime(l.at(l.next + 1))}}
	req, err := http.NewRequest(http.MethodGet, from.url+"/api/v1/query?"+params.Encode(), nil)
	require.NoError(l.t, err)
	if l.tenant != "" {
		req.Header.Set("X-Scope-OrgID", l.tenant)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	var a apiResponse
	require.NoError(l.t, json.NewDecoder(resp.Body).Decode(&a))
	if a.Status != "success" {
		return fmt.Errorf("%d: %s", resp.StatusCode, a.Error)
	}
	require.Empty(l.t, a.Warnings)
	got := map[string]map[int]string{}
	for _, p := range a.result(l.t) {
		values := map[int]string{}
		for _, v := range p.Values {
			at, err := strconv.ParseFloat(string(v[0]), 64) // This loop is hot, so it avoids testify.
			if err != nil {
				l.t.Fatal(err)
			}
			k := int(math.Round(at)) - int(l.start.Unix())
			if _, dup := values[k]; dup {
				l.t.Fatalf("series %v: duplicate sample at second %d", p.Metric, k)
			}
			values[k] = string(v[1])
		}
		got[p.Metric["node"]+"/"+p.Metric["gpu"]] = values
	}
	missing := 0
	for i := range l.series {
		name := fmt.Sprintf("node-%d/%d", i/4, i%4)
		for _, k := range l.acked {
			if v := got[name][k]; v != l.valueJSON(i, k) {
				if missing++; missing < 5 {
					l.t.Errorf("series %s, second %d: got %q, want %s", name, k, v, l.valueJSON(i, k))
				}
			}
		}
		for k, v := range got[name] {
			if v != l.valueJSON(i, k) {
				l.t.Fatalf("series %s, second %d: got %s, which was never written", name, k, v)
			}
		}
	}
	require.Zero(l.t, missing, "acknowledged samples are missing")
	return nil
}

// requireQueryFailsWithout kills healthy, the only ingester with complete data, and checks that queries fail with an
// error that names both healthy and the data loss on ingester-0.
func (l *ledger) requireQueryFailsWithout(healthy, querier *node) {
	l.t.Helper()
	healthy.kill()
	waitFor(l.t, "a query fails", func() bool { return l.check(querier) != nil })
	err := l.check(querier)
	require.ErrorContains(l.t, err, "ingester-0 (data loss")
	require.ErrorContains(l.t, err, healthy.name+" (")
}

// With three ingesters and a replication factor of 3, any one may crash, hang, lose its disk or restart without failing
// writes or making results incomplete. With two down, queries fail with an error that names both, even on a querier
// that has never seen them.
func TestClusterToleratesOneIngesterFailure(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.startDefault()
	l := newLedger(t, 200)
	write := func(n int) {
		t.Helper()
		for range n {
			require.Equal(t, 204, l.write(distributor))
		}
	}
	write(5)
	require.NoError(t, l.check(querier))
	// A query for one node is routed only to the replicas of its slot, which here are all three ingesters.
	got := querier.instant(`count(m{cluster="c",node="node-7"})`, l.at(4))
	require.Equal(t, `"4"`, string(got[0].Value[1]))

	t.Log("killing one ingester")
	c.nodes["ingester-1"].kill()
	write(5)
	require.NoError(t, l.check(querier))
	c.start("ingester-1", "ingester")
	c.waitSettled(3)
	write(5)
	require.NoError(t, l.check(querier))

	t.Log("suspending another ingester")
	c.nodes["ingester-2"].signal(syscall.SIGSTOP)
	write(5)
	require.NoError(t, l.check(querier))
	c.nodes["ingester-2"].signal(syscall.SIGCONT)
	c.waitSettled(3)
	write(2)
	require.NoError(t, l.check(querier))

	t.Log("wiping an ingester's disk")
	c.nodes["ingester-0"].kill()
	require.NoError(t, os.RemoveAll(filepath.Join(c.dir, "ingester-0")))
	write(2)
	c.start("ingester-0", "ingester")
	c.waitSettled(3)
	write(2)
	require.NoError(t, l.check(querier))

	t.Log("killing two ingesters")
	c.nodes["ingester-1"].kill()
	c.nodes["ingester-2"].kill()
	// Because ingester-0 lost data, queries fail as soon as one ingester is unresponsive. The error names the second one
	// only once that is detected as down.
	namesBoth := func(q *node) func() bool {
		return func() bool {
			err := l.check(q)
			require.ErrorContains(t, err, "503")
			return strings.Contains(err.Error(), "ingester-1 (") && strings.Contains(err.Error(), "ingester-2 (")
		}
	}
	waitFor(t, "queries fail", func() bool { return l.check(querier) != nil })
	waitFor(t, "the error names both ingesters", namesBoth(querier))
	waitFor(t, "writes are rejected", func() bool { return l.write(distributor) == 503 })
	fresh := c.start("querier-2", "querier")
	fresh.waitStatus("has read the registry", func(s clusterStatus) bool { return s.NotReady == "" })
	waitFor(t, "the error names both ingesters", namesBoth(fresh))
	a := fresh.get("/api/v1/query", url.Values{
		"query": {"count(m)"}, "time": {formatTime(l.at(4))}, "partial_response": {"true"},
	})
	require.Equal(t, "success", a.Status, a.Error)
	require.Len(t, a.Warnings, 1)
	require.Contains(t, a.Warnings[0], "may lack samples")

	t.Log("restarting both ingesters")
	c.start("ingester-1", "ingester")
	c.start("ingester-2", "ingester")
	c.waitSettled(3)
	write(2)
	require.NoError(t, l.check(querier))
	require.NoError(t, l.check(fresh))
}

// The first ingester becomes ready without any peers. A process of another cluster that uses the same bucket must not,
// or a rollout would let it replace a working process.
func TestClusterNotReadyWithForeignBucket(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.start("ingester-0", "ingester").waitReady()
	for _, role := range []string{"distributor", "ingester", "querier"} {
		foreign := c.start("foreign "+role, role, "--cluster.name=other "+role)
		foreign.waitNotReady("bucket belongs to another cluster: ingester ingester-0")
	}
	c.start("distributor", "distributor").waitReady()
}

// A fourth ingester joins and accepts writes, then another leaves and uploads its data. Query results must be complete
// throughout.
func TestClusterScaleUpAndDown(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.startDefault()
	l := newLedger(t, 200)
	writeAndCheck := func(n int) {
		t.Helper()
		for range n {
			require.Equal(t, 204, l.write(distributor))
			require.NoError(t, l.check(querier))
		}
	}
	writeAndCheck(5)
	c.start("ingester-3", "ingester")
	for len(l.acked) < 30 {
		writeAndCheck(1)
		if s, err := distributor.status(); err == nil && len(s.Members) >= 6 && l.next > 15 {
			break
		}
	}
	c.waitSettled(4)
	writeAndCheck(5)
	waitFor(t, "the new ingester reports that it holds samples", func() bool {
		s, err := querier.status()
		require.NoError(t, err)
		for _, m := range s.Members {
			if m.Name == "ingester-3" {
				require.InDelta(t, 768, m.SlotsOwned, 80, "it should own a replica of three quarters of the slots")
				return m.SlotsHeld > 0
			}
		}
		return false
	})

	leaver := c.nodes["ingester-1"]
	leaver.requestLeave()
	for left := false; !left; left = leaver.exitsWithin(200 * time.Millisecond) {
		writeAndCheck(1)
	}
	leaver.requireSuccess()
	writeAndCheck(3)
	c.waitSettled(3)
	// Queries no longer depend on the ingester that left, so another one may fail.
	querier.waitStatus("sees that the ingester left", func(s clusterStatus) bool { return len(s.Members) == 5 })
	c.nodes["ingester-0"].kill()
	writeAndCheck(3)
	s, err := querier.status()
	require.NoError(t, err)
	for _, m := range s.Members {
		require.NotEqual(t, "ingester-1", m.Name)
	}
}

// An ingester whose WAL was corrupt must not count toward the read quorum for the affected data.
func TestClusterDataLossAfterWALCorruption(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--ingester.visible-after=1h") // Keeps the data loss from being recovered.
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	corrupt, healthy, down := c.nodes["ingester-0"], c.nodes["ingester-1"], c.nodes["ingester-2"]
	down.kill()
	for range 3 {
		require.Equal(t, 204, l.write(distributor), "two ingesters are a quorum")
	}
	corrupt.kill()
	corruptWAL(t, filepath.Join(corrupt.dir(), "ingester", "anonymous", "wal"), 1) // The first request's samples.
	c.start(down.name, down.role)
	for range 2 { // On the second start the WAL is intact, but the data loss must be remembered.
		c.start(corrupt.name, corrupt.role)
		c.waitSettled(3)
		require.NoError(t, l.check(querier), "the healthy ingester has all samples")
		l.requireQueryFailsWithout(healthy, querier)
		c.start(healthy.name, healthy.role)
		c.waitSettled(3)
		corrupt.interrupt()
	}
}

// On SIGTERM a process immediately reports that it is not ready, but keeps serving until load balancers have noticed.
func TestClusterServesDuringShutdownDelay(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.start("ingester-0", "ingester", "--replication-factor=1")
	n := c.start("all", "distributor,querier", "--replication-factor=1", "--shutdown-delay=1h")
	c.waitSettled(1)
	l := newLedger(t, 4)
	require.Equal(t, 204, l.write(n))
	n.signal(syscall.SIGTERM)
	n.waitStatus("is shutting down", func(s clusterStatus) bool { return s.NotReady == "shutting down" })
	require.Equal(t, 204, l.write(n))
	require.NoError(t, l.check(n))
	resp, err := http.Get(n.url + "/api/v1/labels")
	require.NoError(t, err)
	resp.Body.Close()
	require.True(t, resp.Close, "the server should close the connection so that the client reconnects elsewhere")
}

// When two of three disks are lost, the third ingester immediately uploads its data. Queries recover without operator
// action, and soon no longer depend on that ingester.
func TestClusterRecoversFromTwoLostDisks(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	for range 3 {
		require.Equal(t, 204, l.write(distributor))
	}
	lost := []*node{c.nodes["ingester-0"], c.nodes["ingester-1"]}
	for _, n := range lost {
		n.kill()
	}
	for _, n := range lost {
		require.NoError(t, os.RemoveAll(n.dir()))
		c.start(n.name, n.role)
	}
	waitFor(t, "writes succeed", func() bool { return l.write(distributor) == 204 })
	waitFor(t, "queries succeed", func() bool {
		err := l.check(querier)
		if err != nil {
			require.ErrorContains(t, err, "ingester-")
		}
		return err == nil
	})
	waitFor(t, "the data loss is recovered", func() bool {
		return metricValue(t, querier.server, "varve_cluster_ingesters_with_data_loss") == 0
	})
	third := c.nodes["ingester-2"]
	third.kill()
	require.Equal(t, 204, l.write(distributor))
	require.NoError(t, l.check(querier), "the samples should be in the bucket")
}

// An ingester that restarts with an empty disk must not count toward the read quorum for the data it lost. Until that
// data is recovered, a second unavailable ingester must make queries fail instead of returning incomplete results.
func TestClusterDataLossAfterDiskLoss(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--ingester.visible-after=1h") // Keeps the data loss from being recovered.
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	for range 3 {
		require.Equal(t, 204, l.write(distributor))
	}
	lost, healthy, down := c.nodes["ingester-0"], c.nodes["ingester-1"], c.nodes["ingester-2"]
	down.kill()
	for range 3 {
		require.Equal(t, 204, l.write(distributor), "two ingesters are a quorum")
	}
	lost.kill()
	require.NoError(t, os.RemoveAll(lost.dir()))
	c.start(down.name, down.role)
	c.start(lost.name, lost.role)
	c.waitSettled(3)
	require.NoError(t, l.check(querier), "the healthy ingester has all samples")

	l.requireQueryFailsWithout(healthy, querier)
	querier.kill()
	c.start(querier.name, querier.role)
	c.waitSettled(2)
	require.ErrorContains(t, l.check(querier), "ingester-0 (data loss", "a new querier learns of it from the registry")

	// The data loss is remembered across restarts of this and other ingesters.
	c.start(healthy.name, healthy.role)
	c.waitSettled(3)
	lost.interrupt()
	c.start(lost.name, lost.role)
	c.waitSettled(3)
	require.NoError(t, l.check(querier))
	l.requireQueryFailsWithout(healthy, querier)

	// An operator can accept the data loss.
	forget := func(at *node) (int, string) {
		resp, err := http.PostForm(at.url+"/cluster/forget", url.Values{"name": {lost.name}})
		require.NoError(t, err)
		defer resp.Body.Close()
		text, err := io.ReadAll(resp.Body)
		require.NoError(t, err)
		return resp.StatusCode, string(text)
	}
	code, text := forget(querier)
	require.Equal(t, 400, code)
	require.Contains(t, text, "send this request directly to it at "+lost.http)
	code, text = forget(lost)
	require.Equal(t, 200, code, text)
	waitFor(t, "queries succeed", func() bool {
		resp, err := http.Get(querier.url + "/api/v1/query?query=m")
		require.NoError(t, err)
		resp.Body.Close()
		return resp.StatusCode == 200
	})
	c.start(healthy.name, healthy.role)
	c.waitSettled(3)
	require.NoError(t, l.check(querier))
	// Only one ingester has the samples that the second missed and the third lost, so every query must include it.
	for k := range 12 {
		got := querier.instant(fmt.Sprintf(`sum(count_over_time(m{also!="%d"}[1h]))`, k), l.at(l.next))
		require.Equal(t, fmt.Sprintf("%q", fmt.Sprint(len(l.acked)*l.series)), string(got[0].Value[1]))
		time.Sleep(300 * time.Millisecond) // Spans the time after which the querier starts using minimal read sets.
	}
}

// Two ingesters with the same name never both count as replicas. The older one exits with an error, and reports data
// loss when it is restarted because it missed the writes that the other process acknowledged.
func TestClusterNodeNameConflict(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--ingester.visible-after=1h") // Keeps the data loss from being recovered.
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	for range 3 {
		require.Equal(t, 204, l.write(distributor))
	}
	first, healthy, down := c.nodes["ingester-0"], c.nodes["ingester-1"], c.nodes["ingester-2"]
	second := c.start("second", "ingester", "--node.name="+first.name)
	waitFor(t, "the first process exits", first.exited)
	require.Equal(t, 1, first.cmd.ProcessState.ExitCode())
	require.Contains(t, first.log.String(), "has the same node name")
	c.waitSettled(3)

	down.kill()
	for range 3 {
		require.Equal(t, 204, l.write(distributor), "the second process and the healthy ingester are a quorum")
	}
	second.kill()
	c.start(down.name, down.role)
	c.start(first.name, first.role)
	c.waitSettled(3)
	require.NoError(t, l.check(querier), "the healthy ingester has all samples")
	l.requireQueryFailsWithout(healthy, querier)
}

// An ingester whose disk was restored from an older snapshot must not count toward the read quorum for later data.
func TestClusterDataLossAfterDiskRestore(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--ingester.visible-after=1h") // Keeps the data loss from being recovered.
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	for range 3 {
		require.Equal(t, 204, l.write(distributor))
	}
	restored, healthy, down := c.nodes["ingester-0"], c.nodes["ingester-1"], c.nodes["ingester-2"]
	restored.interrupt()
	older := filepath.Join(t.TempDir(), "copy")
	require.NoError(t, os.CopyFS(older, os.DirFS(restored.dir())))
	c.start(restored.name, restored.role)
	c.waitSettled(3)
	down.kill()
	for range 3 {
		require.Equal(t, 204, l.write(distributor), "two ingesters are a quorum")
	}
	restored.kill()
	require.NoError(t, os.RemoveAll(restored.dir()))
	require.NoError(t, os.CopyFS(restored.dir(), os.DirFS(older)))
	c.start(down.name, down.role)
	c.start(restored.name, restored.role)
	c.waitSettled(3)
	require.NoError(t, l.check(querier), "the healthy ingester has all samples")
	l.requireQueryFailsWithout(healthy, querier)
}
