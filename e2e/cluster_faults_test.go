package e2e

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket"
)

// faultCount returns the number of faults to inject: VARVE_FAULTS if set (make faults), otherwise 20.
func faultCount(t *testing.T) int {
	if text := os.Getenv("VARVE_FAULTS"); text != "" {
		n, err := strconv.Atoi(text)
		require.NoError(t, err)
		return n
	}
	return 20
}

// chaos injects random faults into a cluster and records their effects.
type chaos struct {
	t *testing.T
	*cluster
	rng          *rand.Rand // Chooses faults.
	routingRNG   *rand.Rand // Chooses the node for each request, independently of the fault sequence.
	ledgers      []*ledger  // One per tenant.
	events       []string
	nextIngester int
	tmpfs        bool // Whether ingesters have size-limited disks that can be filled.
	bucketDown   atomic.Bool
	s3           bool // Whether the bucket is S3 rather than a directory.

	stats   map[string]*faultStats // Keyed by fault kind.
	current *faultStats            // Statistics of the active fault.
}

// faultStats summarizes the writes and queries during all faults of one kind, including recovery.
type faultStats struct {
	faults                            int
	writes, rejected, queries, failed int
	slowestWrite, slowestQuery        time.Duration
}

// guarantee specifies which requests must succeed during a fault. Successful queries must always be correct.
type guarantee struct{ writes, queries bool }

var (
	fullyAvailable  = guarantee{writes: true, queries: true}
	writesAvailable = guarantee{writes: true}
	noGuarantee     = guarantee{}
)

// fault is a kind of failure that the test can inject.
type fault struct {
	kind   string
	weight int // Relative probability.
	guarantee
	inject func() (heal func())
}

func (c *chaos) faults() []fault {
	return []fault{
		{"ingester killed", 2, fullyAvailable, c.kill},
		{"ingester hangs", 2, fullyAvailable, c.hang("ingester")},
		{"ingester restarted", 2, fullyAvailable, c.restart},
		{"ingester isolated", 2, fullyAvailable, c.isolate},
		{"ingester cut off from one distributor or querier", 2, fullyAvailable, c.cutLink},
		{"ingester packet loss", 2, fullyAvailable, c.dropPackets},
		{"ingester link throttled", 1, fullyAvailable, c.slowLink},
		{"ingester disk lost", 1, fullyAvailable, c.loseDisk},
		{"ingester disk full", 2, fullyAvailable, c.fillDisk},
		{"clock skew of 2m", 1, fullyAvailable, c.skewClock(0)},
		{"clock jump of 2m", 2, fullyAvailable, c.skewClock(2 * time.Second)},
		{"ingester replaced", 1, fullyAvailable, c.replace},
		{"distributor killed", 1, fullyAvailable, c.killRole("distributor")},
		{"querier killed", 1, fullyAvailable, c.killRole("querier")},
		{"compactor killed", 1, fullyAvailable, c.killRole("compactor")},
		{"querier hangs", 1, fullyAvailable, c.hang("querier")},
		{"bucket unavailable", 2, writesAvailable, c.breakBucket},
		{"two ingesters killed", 2, noGuarantee, c.killTwo},
		{"network partition", 3, noGuarantee, c.partition},
		{"all processes killed", 1, noGuarantee, c.killAll},
	}
}

// nextFault picks a random fault. If VARVE_FAULT is set, only kinds that contain its value are eligible.
func (c *chaos) nextFault() fault {
	faults := c.faults()
	sum := 0
	if filter := os.Getenv("VARVE_FAULT"); filter != "" {
		faults = slices.DeleteFunc(faults, func(f fault) bool { return !strings.Contains(f.kind, filter) })
	}
	for _, f := range faults {
		sum += f.weight
	}
	k := c.rng.IntN(sum)
	for _, f := range faults {
		k -= f.weight
		if k < 0 {
			return f
		}
	}
	panic("unreachable")
}

func (c *chaos) logf(format string, args ...any) {
	prefix := fmt.Sprintf("%s, request %d: ", time.Now().Format(time.TimeOnly), c.ledgers[0].next)
	event := prefix + fmt.Sprintf(format, args...)
	c.events = append(c.events, event)
	c.t.Log(event)
}

// beginStats attributes subsequent requests to the given fault kind.
func (c *chaos) beginStats(kind string) {
	if c.stats[kind] == nil {
		c.stats[kind] = &faultStats{}
	}
	c.current = c.stats[kind]
	c.current.faults++
}

// statsTable formats the statistics as a Markdown table.
func (c *chaos) statsTable() string {
	var b strings.Builder
	b.WriteString("| fault | count | writes | rejected | slowest | queries | failed | slowest |\n")
	b.WriteString("| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |\n")
	for _, kind := range slices.Sorted(maps.Keys(c.stats)) {
		s := c.stats[kind]
		fmt.Fprintf(&b, "| %s | %d | %d | %d | %s | %d | %d | %s |\n", kind, s.faults,
			s.writes, s.rejected, s.slowestWrite.Round(time.Millisecond),
			s.queries, s.failed, s.slowestQuery.Round(time.Millisecond))
	}
	return b.String()
}

// running returns the running nodes of a role, sorted by name.
func (c *chaos) running(role string) (nodes []*node) {
	for _, name := range slices.Sorted(maps.Keys(c.nodes)) {
		if n := c.nodes[name]; n.role == role && !n.exited() {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

func (c *chaos) pick(role string) *node {
	nodes := c.running(role)
	return nodes[c.rng.IntN(len(nodes))]
}

// probeClient performs readiness checks with a load balancer's timeout.
var probeClient = http.Client{Timeout: time.Second}

// pickReady returns a random ready node of a role, or nil if there is none. It retries after timeouts, which may be
// caused by a stall of the whole test machine.
func (c *chaos) pickReady(role string) *node {
	nodes := c.running(role)
	c.routingRNG.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })
	for range 5 {
		timedOut := false
		for _, n := range nodes {
			resp, err := probeClient.Get(n.url + "/-/ready")
			if err != nil {
				timedOut = timedOut || os.IsTimeout(err)
				continue
			}
			resp.Body.Close()
			if resp.StatusCode == http.StatusOK {
				return n
			}
		}
		if !timedOut {
			break
		}
	}
	return nil
}

// exercise writes and queries for a number of rounds. It fails the test if a request that g guarantees fails.
func (c *chaos) exercise(rounds int, g guarantee) {
	c.t.Helper()
	for range rounds {
		for _, l := range c.ledgers {
			// Each request advances the ledger's timestamps by one step. They must not run ahead of the clock.
			if l.at(l.next).Before(time.Now()) {
				c.write(l, g.writes)
			}
			c.query(l, g.queries)
		}
	}
}

func (c *chaos) write(l *ledger, mustSucceed bool) {
	c.t.Helper()
	code := 0
	to := c.pickReady("distributor")
	start := time.Now()
	if to != nil {
		code = l.write(to)
		c.current.slowestWrite = max(c.current.slowestWrite, time.Since(start))
	}
	c.current.writes++
	if code == 204 {
		l.resend(to) // Also retry the oldest failed request, if any.
		return
	}
	c.current.rejected++
	require.False(c.t, mustSucceed, "write failed with status %d", code)
}

func (c *chaos) query(l *ledger, mustSucceed bool) {
	c.t.Helper()
	err := errors.New("no querier is ready")
	from := c.pickReady("querier")
	start := time.Now()
	if from != nil {
		err = l.check(from)
		c.current.slowestQuery = max(c.current.slowestQuery, time.Since(start))
	}
	c.current.queries++
	if err != nil {
		c.current.failed++
		require.False(c.t, mustSucceed, "query failed: %v", err)
	}
}

// sustain writes and queries for a few rounds while a fault is active. One time in four, it continues long enough for
// all members to detect the fault and reassign the affected series to other ingesters. Those 12s outlast only the
// shorter of the two restart timeouts that startCluster chooses from.
func (c *chaos) sustain(g guarantee) {
	c.t.Helper()
	c.exercise(2+c.rng.IntN(6), g)
	if c.rng.IntN(4) == 0 {
		for start := time.Now(); time.Since(start) < 12*time.Second; time.Sleep(300 * time.Millisecond) {
			c.exercise(1, g)
		}
	}
}

func (c *chaos) kill() (heal func()) {
	n := c.pick("ingester")
	c.logf("killing %s", n.name)
	n.kill()
	return func() { c.start(n.name, n.role) }
}

func (c *chaos) hang(role string) func() (heal func()) {
	return func() (heal func()) {
		n := c.pick(role)
		c.logf("suspending %s", n.name)
		n.signal(syscall.SIGSTOP)
		return func() { n.signal(syscall.SIGCONT) }
	}
}

func (c *chaos) restart() (heal func()) {
	n := c.pick("ingester")
	c.logf("restarting %s", n.name)
	n.interrupt()
	return func() { c.start(n.name, n.role) }
}

func (c *chaos) isolate() (heal func()) {
	n := c.pick("ingester")
	c.logf("isolating %s", n.name)
	return c.cutOff(n, func(*node) bool { return true })
}

func (c *chaos) cutLink() (heal func()) {
	n := c.pick("ingester")
	other := c.pick([]string{"distributor", "querier"}[c.rng.IntN(2)])
	c.logf("cutting the link between %s and %s", n.name, other.name)
	return c.cutOff(n, func(o *node) bool { return o == other })
}

func (c *chaos) dropPackets() (heal func()) {
	n := c.pick("ingester")
	percent := 5 + c.rng.IntN(26)
	heal, err := n.host.dropPackets(percent)
	if err != nil {
		c.logf("skipping packet loss: %v", err)
		return func() {}
	}
	c.logf("dropping %d%% of the packets to %s", percent, n.name)
	return heal
}

func (c *chaos) slowLink() (heal func()) {
	n := c.pick("ingester")
	heal, err := n.host.throttle()
	if err != nil {
		c.logf("skipping throttling: %v", err)
		return func() {}
	}
	c.logf("throttling %s to 1 Mbit/s", n.name)
	return heal
}

func (c *chaos) loseDisk() (heal func()) {
	n := c.pick("ingester")
	c.logf("wiping the disk of %s", n.name)
	n.kill()
	entries, err := os.ReadDir(n.dir())
	require.NoError(c.t, err)
	for _, e := range entries {
		require.NoError(c.t, os.RemoveAll(filepath.Join(n.dir(), e.Name())))
	}
	return func() {
		c.start(n.name, n.role)
		c.waitSettled(c.ingesters())
		// The wiped samples have at most two replicas left. Upload them before the next fault destroys another.
		c.logf("uploading the remaining replicas of the data that %s lost", n.name)
		c.flush(n)
	}
}

func (c *chaos) fillDisk() (heal func()) {
	n := c.pick("ingester")
	if !c.tmpfs {
		c.logf("skipping full disk: cannot mount tmpfs")
		return func() {}
	}
	c.logf("filling the disk of %s", n.name)
	ballast := filepath.Join(n.dir(), "ballast")
	require.NoError(c.t, exec.Command("fallocate", "-l", fmt.Sprint(diskSize-minFreeDisk/2), ballast).Run())
	diskFull := func() float64 { return metricValue(c.t, n.server, "varve_ingester_disk_full") }
	waitFor(c.t, n.name+" detects the full disk", func() bool { return diskFull() == 1 })
	return func() {
		require.NoError(c.t, os.Remove(ballast))
		waitFor(c.t, n.name+" detects free disk space", func() bool { return diskFull() == 0 })
	}
}

// skewClock restarts a node with a clock offset that takes effect after the given delay.
func (c *chaos) skewClock(after time.Duration) func() (heal func()) {
	return func() (heal func()) {
		n := c.pick([]string{"ingester", "distributor", "querier"}[c.rng.IntN(3)])
		offsets := []time.Duration{-2 * time.Minute, 2 * time.Minute}
		n.skew = offsets[c.rng.IntN(len(offsets))]
		n.skewDelay = after
		c.logf("restarting %s with a clock skew of %s after %s", n.name, n.skew, n.skewDelay)
		n.interrupt()
		c.start(n.name, n.role)
		c.waitSettled(c.ingesters())
		for start := time.Now(); time.Since(start) < after; time.Sleep(200 * time.Millisecond) {
			c.exercise(1, fullyAvailable)
		}
		return func() {
			n.skew = 0
			n.skewDelay = 0
			n.interrupt()
			c.start(n.name, n.role)
		}
	}
}

// join starts an additional ingester.
func (c *chaos) join() {
	name := fmt.Sprintf("ingester-%d", c.nextIngester)
	c.nextIngester++
	c.logf("adding %s", name)
	c.start(name, "ingester")
}

// replace adds an ingester and removes another.
func (c *chaos) replace() (heal func()) {
	c.join()
	c.exercise(5, fullyAvailable)
	c.waitSettled(c.ingesters())
	leaver := c.pick("ingester")
	c.logf("removing %s", leaver.name)
	c.leave(leaver)
	return func() {}
}

// breakBucket makes the bucket unavailable: S3 returns errors, and a filesystem bucket's directory disappears.
func (c *chaos) breakBucket() (heal func()) {
	if c.s3 {
		c.logf("failing all bucket requests")
		c.bucketDown.Store(true)
		return func() {
			c.bucketDown.Store(false)
			c.waitReconnect(writesAvailable) // Varve waits 5s before it retries a failed bucket.
		}
	}
	c.logf("unmounting the bucket directory")
	dir := filepath.Join(c.dir, "bucket")
	require.NoError(c.t, os.Rename(dir, dir+".unmounted"))
	return func() {
		if err := os.Remove(dir); err != nil {
			require.ErrorIs(c.t, err, os.ErrNotExist, "a process wrote to the empty mount point")
		}
		require.NoError(c.t, os.Rename(dir+".unmounted", dir))
		c.waitReconnect(writesAvailable)
	}
}

// partition splits the nodes randomly into two groups that cannot reach each other. Both can reach the bucket.
func (c *chaos) partition() (heal func()) {
	var left, right []*node
	for _, role := range []string{"ingester", "distributor", "querier", "compactor"} {
		for _, n := range c.running(role) {
			if c.rng.IntN(2) == 0 {
				left = append(left, n)
			} else {
				right = append(right, n)
			}
		}
	}
	c.logf("partitioning %s from %s", nodeNames(left), nodeNames(right))
	for _, a := range left {
		for _, b := range right {
			a.host.cut(b.host)
		}
	}
	return func() {
		for _, a := range left {
			for _, b := range right {
				a.host.heal(b.host)
			}
		}
		c.waitReconnect(noGuarantee)
	}
}

func nodeNames(nodes []*node) string {
	var names []string
	for _, n := range nodes {
		names = append(names, n.name)
	}
	return "{" + strings.Join(names, " ") + "}"
}

// leave removes an ingester from the cluster while writes and queries continue.
func (c *chaos) leave(n *node) {
	c.t.Helper()
	n.requestLeave()
	for {
		c.exercise(1, fullyAvailable)
		if n.exitsWithin(100 * time.Millisecond) {
			break
		}
	}
}

// killTwo exceeds the cluster's fault tolerance. Requests may fail, but results must still be correct.
func (c *chaos) killTwo() (heal func()) {
	a := c.pick("ingester")
	b := a
	for b == a {
		b = c.pick("ingester")
	}
	c.logf("killing %s and %s", a.name, b.name)
	a.kill()
	b.kill()
	return func() {
		c.start(a.name, a.role)
		c.start(b.name, b.role)
	}
}

func (c *chaos) killRole(role string) func() (heal func()) {
	return func() (heal func()) {
		n := c.pick(role)
		c.logf("killing and restarting %s", n.name)
		n.kill()
		c.start(n.name, n.role)
		return func() {}
	}
}

func (c *chaos) killAll() (heal func()) {
	c.logf("killing and restarting all processes")
	nodes := slices.Concat(c.running("ingester"), c.running("distributor"), c.running("querier"), c.running("compactor"))
	for _, n := range nodes {
		n.kill()
	}
	for _, n := range nodes {
		c.start(n.name, n.role)
	}
	return func() {}
}

// cutOff cuts the links between n and the nodes for which others returns true.
func (c *chaos) cutOff(n *node, others func(*node) bool) (heal func()) {
	var cut []*node
	for _, o := range c.nodes {
		if o != n && others(o) {
			n.host.cut(o.host)
			cut = append(cut, o)
		}
	}
	return func() {
		for _, o := range cut {
			n.host.heal(o.host)
		}
		c.waitReconnect(fullyAvailable)
	}
}

// waitReconnect keeps writing and querying after a link or the bucket is restored. Broken connections take a few
// seconds to be detected and reestablished, and a fault injected before then would overlap with this one.
func (c *chaos) waitReconnect(g guarantee) {
	for healed := time.Now(); time.Since(healed) < 6*time.Second; time.Sleep(200 * time.Millisecond) {
		c.exercise(1, g)
	}
}

// waitSlotsHealthy waits until all distributors can write every replica of every slot, so that the next fault
// does not overlap with this one. An ingester whose disk was full takes 10s to announce that it accepts writes again.
func (c *chaos) waitSlotsHealthy() {
	c.t.Helper()
	for _, n := range c.running("distributor") {
		n.waitStatus("sees healthy slots", func(s clusterStatus) bool { return s.Slots.Healthy == s.Slots.Total })
	}
}

func (c *chaos) ingesters() int { return len(c.running("ingester")) }

// flush uploads all ingester data to the bucket by making each ingester leave the cluster and rejoin in turn. The
// ingesters in last leave after all others. An ingester that has lost data must be among them, because it cannot leave
// until the others have uploaded their replicas of that data.
func (c *chaos) flush(last ...*node) {
	c.t.Helper()
	first := slices.DeleteFunc(c.running("ingester"), func(n *node) bool { return slices.Contains(last, n) })
	for _, n := range append(first, last...) {
		c.leave(n)
		c.start(n.name, n.role)
		c.waitSettled(c.ingesters())
		c.exercise(1, fullyAvailable)
	}
}

// Size of each ingester's tmpfs, and the free space below which it rejects writes.
const (
	diskSize    = 512 << 20
	minFreeDisk = 64 << 20
)

// mountDisks gives each ingester its own tmpfs, if mounting is permitted.
func (c *chaos) mountDisks() {
	c.args = append(c.args, fmt.Sprintf("--ingester.min-free-disk=%dMiB", minFreeDisk>>20))
	c.tmpfs = true
	c.beforeStart = func(n *node) {
		if n.role != "ingester" || !c.tmpfs {
			return
		}
		require.NoError(c.t, os.MkdirAll(n.dir(), 0o777))
		mount := exec.Command("mount", "-t", "tmpfs", "-o", fmt.Sprintf("size=%d", diskSize), "varve-test", n.dir())
		if out, err := mount.CombinedOutput(); err != nil {
			c.t.Logf("cannot mount tmpfs: %v: %s", err, out)
			c.tmpfs = false
			return
		}
		c.t.Cleanup(func() { _ = exec.Command("umount", "-l", n.dir()).Run() })
	}
}

// startCluster starts three to five ingesters, and two of each other role, with a random configuration.
func (c *chaos) startCluster() {
	restartTimeout := []time.Duration{10 * time.Minute, 8 * time.Second}[c.rng.IntN(2)]
	c.args = append(c.args, "--cluster.restart-timeout="+restartTimeout.String())
	c.args = append(c.args, "--compactor.min-shards=4", "--compactor.interval=2s", "--compactor.wait-period=5s")
	c.s3 = c.rng.IntN(2) == 0
	if c.s3 {
		c.useS3(func(s3 http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if c.bucketDown.Load() {
					http.Error(w, "unavailable", http.StatusServiceUnavailable)
					return
				}
				s3.ServeHTTP(w, r)
			})
		})
	}
	c.mountDisks()
	for range 3 + c.rng.IntN(3) {
		c.join()
	}
	for _, role := range []string{"distributor", "querier", "compactor"} {
		c.start(role, role)
		c.start(role+"-2", role)
	}
	c.logf("restart timeout: %s, S3 bucket: %t", restartTimeout, c.s3)
	c.waitSettled(c.ingesters())
}

// countSharded returns the number of a tenant's raw blocks that have several shards.
func (c *chaos) countSharded(tenant string) (n int) {
	config, err := os.ReadFile(c.bucketConfig)
	require.NoError(c.t, err)
	bkt, err := bucket.Open(c.t.Context(), config)
	require.NoError(c.t, err)
	blocks, err := catalogtest.Raw(c.t.Context(), bkt, tenant)
	require.NoError(c.t, err)
	for _, m := range blocks {
		if m.NumShards() > 1 {
			n++
		}
	}
	return n
}

// TestClusterFaults injects random faults into a cluster running in network namespaces, while two tenants continuously
// write samples and verify everything that was acknowledged. The second one's samples are minutes apart, so that its
// blocks are cut, uploaded and compacted into shards throughout.
func TestClusterFaults(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	seed := testSeed(t)
	c := &chaos{
		t:          t,
		cluster:    newCluster(t),
		rng:        rand.New(rand.NewPCG(seed, 0)),
		routingRNG: rand.New(rand.NewPCG(seed, 1)),
		stats:      map[string]*faultStats{},
	}
	// A ledger writes the given number of series, and checks query results against the acknowledged writes.
	c.ledgers = []*ledger{newLedger(t, 40), newLedger(t, 20)}
	c.ledgers[1].tenant = "another"
	// 30 requests fill a block range of two hours, and six days leave room for 2160 before they reach the present.
	c.ledgers[1].step = 4 * time.Minute
	c.ledgers[1].start = c.ledgers[1].start.Add(-6 * 24 * time.Hour)
	c.net = newNetwork(t)
	t.Cleanup(func() {
		t.Logf("VARVE_SEED=%d\n%s", seed, c.statsTable())
		if t.Failed() {
			t.Logf("events:\n%s", strings.Join(c.events, "\n"))
		}
	})
	c.beginStats("no fault")
	c.startCluster()
	c.exercise(3, fullyAvailable)
	for k := range faultCount(t) {
		f := c.nextFault()
		c.beginStats(f.kind)
		heal := f.inject()
		c.sustain(f.guarantee)
		heal()
		c.waitSettled(c.ingesters())
		c.waitSlotsHealthy()
		c.exercise(2, fullyAvailable)
		c.logf("recovered from fault %d", k+1)
	}
	c.beginStats("final flush")
	c.flush()
	waitFor(t, "a block is compacted", func() bool { return c.countSharded("another") > 0 })
	t.Logf("the bucket has %d sharded blocks", c.countSharded("another"))
	c.exercise(2, fullyAvailable)
}
