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
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// cluster is a number of processes on loopback, each with a folder of its own and one bucket.
type cluster struct {
	t      *testing.T
	dir    string
	args   []string // of all
	seeds  []string // gossip addresses of all
	nodes  map[string]*node
	bucket string
	net    *network // nil: all on loopback

	beforeStart func(*node) // if it is set: called once for each node, before it is started first
}

// node is one process, which may be stopped and started again.
type node struct {
	*server
	c      *cluster
	name   string
	role   string
	http   string
	gossip string
	grpc   string
	args   []string
	skew   time.Duration // how wrong its clock is
	jumps  time.Duration // how long after its start its clock becomes so
	began  time.Time     // when the process that runs now was started, by its clock
	host   *netHost      // nil on loopback
}

func newCluster(t *testing.T, args ...string) *cluster {
	c := &cluster{t: t, dir: t.TempDir(), nodes: map[string]*node{}, args: args}
	c.bucket = filepath.Join(c.dir, "bucket.yaml")
	require.NoError(t, os.WriteFile(c.bucket, []byte("type: FILESYSTEM\nconfig:\n  directory: "+filepath.Join(c.dir, "bucket")+"\n"), 0o666))
	return c
}

// start starts a process of a role, or one that was stopped. It does not wait.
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
	all := []string{
		"--target=" + n.role, "--node.name=" + n.name, "--node.host=host-of-" + n.name, "--web.listen-address=" + n.http, "--gossip.listen-address=" + n.gossip, "--grpc.listen-address=" + n.grpc,
		"--cluster.join=" + strings.Join(c.seeds, ","), "--gossip.fast", "--storage.path=" + filepath.Join(c.dir, n.name), "--objstore.config-file=" + c.bucket, "--memory.limit=512MiB",
		"--shutdown-delay=0s", "--bucket-store.sync-interval=1s", "--ingester.visible-after=3s", "--ingester.maintenance-interval=1s",
	}
	n.server = &server{url: "http://" + n.http}
	all = append(append([]string{filepath.Join(bin, "varve")}, append(all, c.args...)...), n.args...)
	if n.host != nil {
		all = append([]string{"ip", "netns", "exec", n.host.ns}, all...)
	}
	if n.skew != 0 {
		all = append(all, "--clock-skew="+n.skew.String())
	}
	n.began = time.Now().Add(n.skew).Truncate(time.Millisecond)
	if n.jumps != 0 {
		n.began = time.Now().Truncate(time.Millisecond)
		all = append(all, fmt.Sprintf("--clock-skew-from=%d", n.began.Add(n.jumps).UnixMilli()))
	}
	n.process = start(c.t, all[0], all[1:]...)
	n.process.name = n.name
	return n
}

// dir is where a node keeps its data.
func (n *node) dir() string { return filepath.Join(n.c.dir, n.name) }

// usual starts three ingesters, a distributor and a querier, and waits until all is ready.
func (c *cluster) usual() (distributor, querier *node) {
	c.t.Helper()
	for i := range 3 {
		c.start(fmt.Sprintf("ingester-%d", i), "ingester")
	}
	distributor, querier = c.start("distributor", "distributor"), c.start("querier", "querier")
	c.settled(3)
	return distributor, querier
}

// status is what /cluster tells, as far as tests want to know.
type status struct {
	NotReady string
	Slots    struct{ Total, Healthy, Degraded, Unavailable int }
	Members  []struct {
		Name, Roles, State, Error string
		Alive                     bool
		Started                   time.Time
		SlotsOwned, SlotsHeld     int
	}
}

func (n *node) status() (s status, err error) {
	resp, err := http.Get(n.url + "/cluster?format=json")
	if err != nil {
		return s, err
	}
	defer resp.Body.Close()
	return s, json.NewDecoder(resp.Body).Decode(&s)
}

// settled waits until all that run are ready and see so many ingesters at work: those that run now, not those
// that ran before under the same names.
func (c *cluster) settled(ingesters int) {
	c.t.Helper()
	for _, n := range c.nodes {
		select {
		case <-n.done:
			continue
		default:
		}
		waitFor(c.t, fmt.Sprintf("%s is ready and sees %d ingesters", n.name, ingesters), func() bool {
			select {
			case <-n.done:
				c.t.Fatalf("%s ended:\n%s", n.name, n.log)
			default:
			}
			s, err := n.status()
			at := 0
			for _, m := range s.Members {
				if strings.Contains(m.Roles, "ingester") && m.State == "active" && m.Alive && !m.Started.Before(c.nodes[m.Name].began) {
					at++
				}
			}
			return err == nil && s.NotReady == "" && at == ingesters
		})
	}
}

// ledger is what was acknowledged: for each series number the values by second.
type ledger struct {
	t       *testing.T
	tenant  string // empty: the default one
	begin   time.Time
	series  int
	encoder remotewrite.Encoder
	acked   []int // seconds of which all series were acknowledged
	refused []int // seconds that are to be sent again
	next    int
}

func newLedger(t *testing.T, series int) *ledger {
	return &ledger{t: t, begin: time.Now().Add(-30 * time.Minute).Truncate(time.Second), series: series, encoder: remotewrite.NewEncoder(remotewrite.Protocol2)}
}

func (h *ledger) at(k int) time.Time { return h.begin.Add(time.Duration(k) * time.Second) }

func (h *ledger) value(i, k int) float64 { return float64(k*1000 + i) }

// text is the value as an answer has it.
func (h *ledger) text(i, k int) string {
	return strconv.Quote(strconv.FormatFloat(h.value(i, k), 'f', -1, 64))
}

// write sends the next second of all series, and notes it if it was acknowledged.
func (h *ledger) write(to *node) int {
	h.next++
	return h.send(to, h.next-1)
}

// resend sends a second again that was refused, if there is one. Some ingesters may have it.
func (h *ledger) resend(to *node) {
	if len(h.refused) > 0 {
		k := h.refused[0]
		h.refused = h.refused[1:]
		h.send(to, k)
	}
}

func (h *ledger) send(to *node, k int) int {
	h.encoder.Reset()
	for i := range h.series {
		h.encoder.Series(series.FromStrings("__name__", "m", "cluster", "c", "node", fmt.Sprintf("node-%d", i/4), "gpu", fmt.Sprint(i%4)))
		h.encoder.Sample(0, h.at(k).UnixMilli(), h.value(i, k))
	}
	code, text := to.as(h.tenant).post(remotewrite.Protocol2, h.encoder.Snappy())
	if code/100 == 2 {
		h.acked = append(h.acked, k)
		return code
	}
	require.NotEqual(h.t, 4, code/100, "a write is refused for good: %s", text)
	h.refused = append(h.refused, k)
	if testing.Verbose() {
		h.t.Logf("second %d: %d %.300s", k, code, text)
	}
	return code
}

// check asks for everything and compares with what was acknowledged: each sample once, of the right
// value. It returns the error of a query that was not answered.
func (h *ledger) check(from *node) error {
	h.t.Helper()
	req, err := http.NewRequest(http.MethodGet, from.url+"/api/v1/query?"+url.Values{"query": {fmt.Sprintf(`m[%ds]`, h.next+60)}, "time": {fmt.Sprint(h.at(h.next + 1).Unix())}}.Encode(), nil)
	require.NoError(h.t, err)
	if h.tenant != "" {
		req.Header.Set("X-Scope-OrgID", h.tenant)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	var a answer
	require.NoError(h.t, json.NewDecoder(resp.Body).Decode(&a))
	if a.Status != "success" {
		return fmt.Errorf("%d: %s", resp.StatusCode, a.Error)
	}
	require.Empty(h.t, a.Warnings)
	var data struct{ Result []point }
	require.NoError(h.t, json.Unmarshal(a.Data, &data))
	got := map[string]map[int]string{}
	for _, p := range data.Result {
		values := map[int]string{}
		for _, v := range p.Values {
			at, err := strconv.ParseFloat(string(v[0]), 64) // there are many: no assertions for each
			if err != nil {
				h.t.Fatal(err)
			}
			k := int(math.Round(at)) - int(h.begin.Unix())
			if _, twice := values[k]; twice {
				h.t.Fatalf("series %v, second %d comes twice", p.Metric, k)
			}
			values[k] = string(v[1])
		}
		got[p.Metric["node"]+"/"+p.Metric["gpu"]] = values
	}
	missing := 0
	for i := range h.series {
		name := fmt.Sprintf("node-%d/%d", i/4, i%4)
		for _, k := range h.acked {
			if v := got[name][k]; v != h.text(i, k) {
				if missing++; missing < 5 {
					h.t.Errorf("series %s, second %d: %q", name, k, v)
				}
			}
		}
		for k, v := range got[name] {
			if v != h.text(i, k) {
				h.t.Fatalf("series %s, second %d: %s, a value that nobody sent", name, k, v)
			}
		}
	}
	require.Zero(h.t, missing, "acknowledged samples are missing")
	return nil
}

// failsWithout kills the only ingester that has all, and expects queries to fail: ingester-0 has lost some of it.
func (h *ledger) failsWithout(healthy, querier *node) {
	h.t.Helper()
	healthy.kill()
	waitFor(h.t, "a query fails", func() bool { return h.check(querier) != nil })
	err := h.check(querier)
	require.ErrorContains(h.t, err, "ingester-0 (data loss")
	require.ErrorContains(h.t, err, healthy.name+" (")
}

// Three ingesters, each series on all of them. Any one may die, hang, lose its disk or be restarted:
// writes go on, and answers are complete. Without two there is an error that names them, also
// from a querier that never knew them.
func TestClusterSurvivesAnyOne(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.usual()
	h := newLedger(t, 200)
	writes := func(n int) {
		t.Helper()
		for range n {
			require.Equal(t, 204, h.write(distributor))
		}
	}
	writes(5)
	require.NoError(t, h.check(querier))
	// A node's query asks its three holders only; there are no others here, but they are sure.
	got := querier.instant(`count(m{cluster="c",node="node-7"})`, h.at(4))
	require.Equal(t, `"4"`, string(got[0].Value[1]))

	t.Log("kill -9 of one")
	c.nodes["ingester-1"].kill()
	writes(5)
	require.NoError(t, h.check(querier))
	c.start("ingester-1", "ingester")
	c.settled(3)
	writes(5)
	require.NoError(t, h.check(querier))

	t.Log("another hangs")
	c.nodes["ingester-2"].signal(syscall.SIGSTOP)
	writes(5)
	require.NoError(t, h.check(querier))
	c.nodes["ingester-2"].signal(syscall.SIGCONT)
	c.settled(3)
	writes(2)
	require.NoError(t, h.check(querier))

	t.Log("one loses its disk")
	c.nodes["ingester-0"].kill()
	require.NoError(t, os.RemoveAll(filepath.Join(c.dir, "ingester-0")))
	writes(2)
	c.start("ingester-0", "ingester")
	c.settled(3)
	writes(2)
	require.NoError(t, h.check(querier))

	t.Log("two are gone")
	c.nodes["ingester-1"].kill()
	c.nodes["ingester-2"].kill()
	// With a lost disk among three, the first silent one is too many already: the second is named once it is known to be down.
	namesBoth := func(q *node) func() bool {
		return func() bool {
			err := h.check(q)
			require.ErrorContains(t, err, "503")
			return strings.Contains(err.Error(), "ingester-1 (") && strings.Contains(err.Error(), "ingester-2 (")
		}
	}
	waitFor(t, "the queries fail", func() bool { return h.check(querier) != nil })
	waitFor(t, "the error names both", namesBoth(querier))
	waitFor(t, "writes are refused", func() bool { return h.write(distributor) == 503 })
	fresh := c.start("querier-2", "querier")
	waitFor(t, "a new querier knows the registry", func() bool { s, err := fresh.status(); return err == nil && s.NotReady == "" })
	waitFor(t, "the error names both", namesBoth(fresh))
	a := fresh.get("/api/v1/query", url.Values{"query": {"count(m)"}, "time": {fmt.Sprint(h.at(4).Unix())}, "partial_response": {"true"}})
	require.Equal(t, "success", a.Status, a.Error)
	require.Len(t, a.Warnings, 1)
	require.Contains(t, a.Warnings[0], "may lack samples")

	t.Log("they come back")
	c.start("ingester-1", "ingester")
	c.start("ingester-2", "ingester")
	c.settled(3)
	writes(2)
	require.NoError(t, h.check(querier))
	require.NoError(t, h.check(fresh))
}

// The first ingester is ready though it finds nobody. A process of another cluster with the same bucket is not: it would take the place of one that works.
func TestClusterReadyMeansThatItWasFound(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.start("ingester-0", "ingester").waitReady()
	for _, role := range []string{"distributor", "ingester", "querier"} {
		lost := c.start("lost "+role, role, "--cluster.name=another for the "+role)
		waitFor(t, lost.name+" says why it is not ready", func() bool {
			s, err := lost.status()
			return err == nil && strings.Contains(s.NotReady, "bucket belongs to another cluster: ingester ingester-0")
		})
	}
	c.start("distributor", "distributor").waitReady()
}

// A fourth ingester joins and takes writes, then one leaves for good: what it has goes to the bucket,
// and no sample is missed at any moment.
func TestClusterChangesItsSize(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.usual()
	h := newLedger(t, 200)
	both := func(n int) {
		t.Helper()
		for range n {
			require.Equal(t, 204, h.write(distributor))
			require.NoError(t, h.check(querier))
		}
	}
	both(5)
	c.start("ingester-3", "ingester")
	for len(h.acked) < 30 {
		both(1)
		if s, err := distributor.status(); err == nil && len(s.Members) >= 6 && h.next > 15 {
			break
		}
	}
	c.settled(4)
	both(5)
	waitFor(t, "the new one says that it holds samples", func() bool {
		s, err := querier.status()
		require.NoError(t, err)
		for _, m := range s.Members {
			if m.Name == "ingester-3" {
				require.InDelta(t, 768, m.SlotsOwned, 80, "three quarters of all slots have a copy there")
				return m.SlotsHeld > 0
			}
		}
		return false
	})

	leaver := c.nodes["ingester-1"]
	require.Equal(t, http.StatusAccepted, postCode(leaver.url+"/cluster/leave"))
	for left := false; !left; {
		both(1)
		select {
		case <-leaver.done:
			left = true
		case <-time.After(200 * time.Millisecond):
		}
	}
	require.Equal(t, 0, leaver.cmd.ProcessState.ExitCode(), leaver.log)
	both(3)
	c.settled(3)
	// Nobody waits for it: another one may go now.
	waitFor(t, "the querier has read that it left", func() bool {
		s, err := querier.status()
		return err == nil && len(s.Members) == 5
	})
	c.nodes["ingester-0"].kill()
	both(3)
	s, err := querier.status()
	require.NoError(t, err)
	for _, m := range s.Members {
		require.NotEqual(t, "ingester-1", m.Name)
	}
}

func postCode(url string) int {
	resp, err := http.Post(url, "", nil)
	if err != nil {
		return 0
	}
	resp.Body.Close()
	return resp.StatusCode
}

// An ingester whose log was damaged is no copy of what it had, either.
func TestClusterRemembersADamagedLog(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--ingester.visible-after=1h") // as long as that the loss matters
	distributor, querier := c.usual()
	h := newLedger(t, 40)
	damaged, healthy, absent := c.nodes["ingester-0"], c.nodes["ingester-1"], c.nodes["ingester-2"]
	absent.kill()
	for range 3 {
		require.Equal(t, 204, h.write(distributor), "two of three have it")
	}
	damaged.kill()
	flipRecords(t, filepath.Join(damaged.dir(), "ingester", "anonymous", "wal"), 1) // the samples of the first request
	c.start(absent.name, absent.role)
	for range 2 { // the second time there is nothing wrong with the log
		c.start(damaged.name, damaged.role)
		c.settled(3)
		require.NoError(t, h.check(querier), "the healthy one has all")
		h.failsWithout(healthy, querier)
		c.start(healthy.name, healthy.role)
		c.settled(3)
		damaged.interrupt()
	}
}

// Who is told to stop says at once that it is not ready, and serves on until load balancers have noticed.
func TestClusterProcessesServeOnWhileTheyStop(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.start("ingester-0", "ingester", "--replication-factor=1")
	n := c.start("all", "distributor,querier", "--replication-factor=1", "--shutdown-delay=1h")
	c.settled(1)
	h := newLedger(t, 4)
	require.Equal(t, 204, h.write(n))
	n.signal(syscall.SIGTERM)
	waitFor(t, "it is not ready", func() bool { s, err := n.status(); return err == nil && s.NotReady == "it is stopping" })
	require.Equal(t, 204, h.write(n))
	require.NoError(t, h.check(n))
	resp, err := http.Get(n.url + "/api/v1/labels")
	require.NoError(t, err)
	resp.Body.Close()
	require.True(t, resp.Close, "the client is to open its next connection elsewhere")
}

// Two of three disks are lost. The third ingester puts what it has into the bucket at once, and answers are complete
// again by themselves. Soon it is not needed for that any more.
func TestClusterRecoversFromTwoLostDisks(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.usual()
	h := newLedger(t, 40)
	for range 3 {
		require.Equal(t, 204, h.write(distributor))
	}
	lost := []*node{c.nodes["ingester-0"], c.nodes["ingester-1"]}
	for _, n := range lost {
		n.kill()
	}
	for _, n := range lost {
		require.NoError(t, os.RemoveAll(n.dir()))
		c.start(n.name, n.role)
	}
	waitFor(t, "writes are taken", func() bool { return h.write(distributor) == 204 })
	waitFor(t, "answers are complete", func() bool {
		err := h.check(querier)
		if err != nil {
			require.ErrorContains(t, err, "ingester-")
		}
		return err == nil
	})
	waitFor(t, "the losses have an end", func() bool { return metric(t, querier.server, "varve_cluster_ingesters_with_data_loss") == 0 })
	third := c.nodes["ingester-2"]
	third.kill()
	require.Equal(t, 204, h.write(distributor))
	require.NoError(t, h.check(querier), "the bucket has it")
}

// An ingester that comes back with an empty disk is no copy of what it had. As long as that matters a second silent one makes queries
// fail, instead of leaving out what only it and the lost disk had.
func TestClusterRemembersALostDisk(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--ingester.visible-after=1h") // as long as that the loss matters
	distributor, querier := c.usual()
	h := newLedger(t, 40)
	for range 3 {
		require.Equal(t, 204, h.write(distributor))
	}
	lost, healthy, absent := c.nodes["ingester-0"], c.nodes["ingester-1"], c.nodes["ingester-2"]
	absent.kill()
	for range 3 {
		require.Equal(t, 204, h.write(distributor), "two of three have it")
	}
	lost.kill()
	require.NoError(t, os.RemoveAll(lost.dir()))
	c.start(absent.name, absent.role)
	c.start(lost.name, lost.role)
	c.settled(3)
	require.NoError(t, h.check(querier), "the healthy one has all")

	h.failsWithout(healthy, querier)
	querier.kill()
	c.start(querier.name, querier.role)
	c.settled(2)
	require.ErrorContains(t, h.check(querier), "ingester-0 (data loss", "one that never knew is told by the registry")

	// It remembers when it is restarted, and others can come and go.
	c.start(healthy.name, healthy.role)
	c.settled(3)
	lost.interrupt()
	c.start(lost.name, lost.role)
	c.settled(3)
	require.NoError(t, h.check(querier))
	h.failsWithout(healthy, querier)

	// An operator may say that there is nothing to wait for.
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
	waitFor(t, "queries go on", func() bool {
		resp, err := http.Get(querier.url + "/api/v1/query?query=m")
		require.NoError(t, err)
		resp.Body.Close()
		return resp.StatusCode == 200
	})
	c.start(healthy.name, healthy.role)
	c.settled(3)
	require.NoError(t, h.check(querier))
	for k := range 12 { // what one ingester missed, and another one lost, only the third has: it is asked by every query
		got := querier.instant(fmt.Sprintf(`sum(count_over_time(m{also!="%d"}[1h]))`, k), h.at(h.next))
		require.Equal(t, fmt.Sprintf("%q", fmt.Sprint(len(h.acked)*h.series)), string(got[0].Value[1]))
		time.Sleep(300 * time.Millisecond) // until queriers trust what they read of the registry
	}
}

// Two ingesters under one name never both count: the older one ends and says why, and is no whole copy when it is started again. As long as that matters a
// second silent one makes queries fail, instead of leaving out what only it and the other process had.
func TestClusterTwoProcessesWithOneName(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--ingester.visible-after=1h") // as long as that the loss matters
	distributor, querier := c.usual()
	h := newLedger(t, 40)
	for range 3 {
		require.Equal(t, 204, h.write(distributor))
	}
	first, healthy, absent := c.nodes["ingester-0"], c.nodes["ingester-1"], c.nodes["ingester-2"]
	second := c.start("second", "ingester", "--node.name="+first.name)
	waitFor(t, "the first one ends", first.ended)
	require.Equal(t, 1, first.cmd.ProcessState.ExitCode())
	require.Contains(t, first.log.String(), "has the same node name")
	c.settled(3)

	absent.kill()
	for range 3 {
		require.Equal(t, 204, h.write(distributor), "the second one and the healthy one have it")
	}
	second.kill()
	c.start(absent.name, absent.role)
	c.start(first.name, first.role)
	c.settled(3)
	require.NoError(t, h.check(querier), "the healthy one has all")
	h.failsWithout(healthy, querier)
}

// A disk that is an older copy of what the ingester had, as from a snapshot, is no copy of what came after it.
func TestClusterNoticesAnOlderCopyOfADisk(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--ingester.visible-after=1h") // as long as that the loss matters
	distributor, querier := c.usual()
	h := newLedger(t, 40)
	for range 3 {
		require.Equal(t, 204, h.write(distributor))
	}
	restored, healthy, absent := c.nodes["ingester-0"], c.nodes["ingester-1"], c.nodes["ingester-2"]
	restored.interrupt()
	older := filepath.Join(t.TempDir(), "copy")
	require.NoError(t, os.CopyFS(older, os.DirFS(restored.dir())))
	c.start(restored.name, restored.role)
	c.settled(3)
	absent.kill()
	for range 3 {
		require.Equal(t, 204, h.write(distributor), "two of three have it")
	}
	restored.kill()
	require.NoError(t, os.RemoveAll(restored.dir()))
	require.NoError(t, os.CopyFS(restored.dir(), os.DirFS(older)))
	c.start(absent.name, absent.role)
	c.start(restored.name, restored.role)
	c.settled(3)
	require.NoError(t, h.check(querier), "the healthy one has all")
	h.failsWithout(healthy, querier)
}
