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
)

// faultCount is how many faults a run has: a few, or VARVE_FAULTS of them (make faults).
func faultCount(t *testing.T) int {
	if text := os.Getenv("VARVE_FAULTS"); text != "" {
		n, err := strconv.Atoi(text)
		require.NoError(t, err)
		return n
	}
	return 4
}

// faultSeed decides what happens: VARVE_SEED repeats a run. A short run is always the same one: what it finds has to do with
// the change that is tested.
func faultSeed(t *testing.T) uint64 {
	if text := os.Getenv("VARVE_SEED"); text != "" {
		n, err := strconv.ParseUint(text, 10, 64)
		require.NoError(t, err)
		return n
	}
	if os.Getenv("VARVE_FAULTS") == "" {
		return 1
	}
	return uint64(time.Now().UnixNano())
}

// chaos is a cluster to which things happen, and what has happened.
type chaos struct {
	t *testing.T
	*cluster
	rng     *rand.Rand // decides what happens
	luck    *rand.Rand // decides who is asked
	ledgers []*ledger  // one for each tenant
	history []string
	started int  // ingesters so far, by their numbers
	disks   bool // can be filled
	away    atomic.Bool
	s3      bool

	seen map[string]*seen // by kind of fault
	now  *seen            // of the fault at hand
}

// seen is how writes and queries fared during faults of one kind, until they were over.
type seen struct {
	kind                             string
	faults                           int
	writes, refused, queries, failed int
	slowestWrite, slowestQuery       time.Duration
}

// promise is what goes on: no write is refused, no query fails. An answer is never wrong.
type promise struct{ writes, queries bool }

var (
	all     = promise{true, true}
	writes  = promise{writes: true}
	nothing = promise{}
)

// fault is something that happens.
type fault struct {
	kind   string
	weight int
	promise
	begin func() (heal func())
}

func (c *chaos) faults() []fault {
	return []fault{
		{"kill -9 of an ingester", 2, all, c.kill},
		{"an ingester hangs", 2, all, c.hang("ingester")},
		{"an ingester is restarted", 2, all, c.restart},
		{"an ingester is cut off from all", 2, all, c.isolate},
		{"an ingester is cut off from a distributor or a querier", 2, all, c.separate},
		{"a link of an ingester loses packets", 2, all, c.losePackets},
		{"a link of an ingester is slow", 1, all, c.slowLink},
		{"an ingester loses its disk", 1, all, c.loseDisk},
		{"an ingester's disk is full", 2, all, c.fillDisk},
		{"a clock is wrong by two minutes", 1, all, c.skewClock(0)},
		{"a clock jumps by two minutes", 2, all, c.skewClock(2 * time.Second)},
		{"an ingester joins, another leaves", 1, all, c.replace},
		{"a distributor is killed", 1, all, c.killRole("distributor")},
		{"a querier is killed", 1, all, c.killRole("querier")},
		{"a querier hangs", 1, all, c.hang("querier")},
		{"the bucket is away", 2, writes, c.loseBucket},
		{"two ingesters are killed", 2, nothing, c.killTwo},
		{"the network falls into two", 3, nothing, c.split},
		{"all are killed", 1, nothing, c.killAll},
	}
}

// next picks what happens now: anything, or what VARVE_FAULT names a part of.
func (c *chaos) next() fault {
	all, sum := c.faults(), 0
	if part := os.Getenv("VARVE_FAULT"); part != "" {
		all = slices.DeleteFunc(all, func(f fault) bool { return !strings.Contains(f.kind, part) })
	}
	for _, f := range all {
		sum += f.weight
	}
	k := c.rng.IntN(sum)
	for _, f := range all {
		if k -= f.weight; k < 0 {
			return f
		}
	}
	panic("unreachable")
}

func (c *chaos) note(format string, args ...any) {
	c.history = append(c.history, fmt.Sprintf("%s, second %d: ", time.Now().Format("15:04:05"), c.ledgers[0].next)+fmt.Sprintf(format, args...))
	c.t.Log(c.history[len(c.history)-1])
}

// account lets what follows count for a kind of fault.
func (c *chaos) account(kind string) {
	if c.seen[kind] == nil {
		c.seen[kind] = &seen{kind: kind}
	}
	c.now = c.seen[kind]
	c.now.faults++
}

// table is what was seen, as it stands in docs/reliability.md.
func (c *chaos) table() string {
	var b strings.Builder
	b.WriteString("| fault | times | writes | refused | slowest | queries | failed | slowest |\n| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |\n")
	for _, kind := range slices.Sorted(maps.Keys(c.seen)) {
		s := c.seen[kind]
		fmt.Fprintf(&b, "| %s | %d | %d | %d | %s | %d | %d | %s |\n", kind, s.faults, s.writes, s.refused, s.slowestWrite.Round(time.Millisecond), s.queries, s.failed, s.slowestQuery.Round(time.Millisecond))
	}
	return b.String()
}

// running returns the nodes of a role that have not ended, by name.
func (c *chaos) running(role string) (nodes []*node) {
	for _, name := range slices.Sorted(maps.Keys(c.nodes)) {
		n := c.nodes[name]
		select {
		case <-n.done:
		default:
			if n.role == role {
				nodes = append(nodes, n)
			}
		}
	}
	return nodes
}

func (c *chaos) pick(role string) *node {
	nodes := c.running(role)
	return nodes[c.rng.IntN(len(nodes))]
}

// probe is how a load balancer looks who is ready.
var probe = http.Client{Timeout: time.Second}

// serving returns a process of a role that says that it is ready, nil if there is none. Where one says nothing in time the machine may have stood
// still, for all of them: they are asked again.
func (c *chaos) serving(role string) *node {
	nodes := c.running(role)
	c.luck.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })
	for late, tries := true, 0; late && tries < 5; tries++ {
		late = false
		for _, n := range nodes {
			resp, err := probe.Get(n.url + "/-/ready")
			if err != nil {
				late = late || os.IsTimeout(err)
				continue
			}
			resp.Body.Close()
			if resp.StatusCode == http.StatusOK {
				return n
			}
		}
	}
	return nil
}

// work writes and reads for a number of rounds, and tells whether what is promised is kept.
func (c *chaos) work(rounds int, p promise) {
	c.t.Helper()
	for range rounds {
		for _, h := range c.ledgers {
			c.write(h, p.writes)
			c.query(h, p.queries)
		}
	}
}

func (c *chaos) write(h *ledger, sure bool) {
	c.t.Helper()
	code, to := 0, c.serving("distributor")
	began := time.Now()
	if to != nil {
		code = h.write(to)
		c.now.slowestWrite = max(c.now.slowestWrite, time.Since(began))
	}
	c.now.writes++
	if code == 204 {
		h.resend(to)
		return
	}
	c.now.refused++
	require.False(c.t, sure, "a write is answered %d", code)
}

func (c *chaos) query(h *ledger, sure bool) {
	c.t.Helper()
	err, from := errors.New("no querier is ready"), c.serving("querier")
	began := time.Now()
	if from != nil {
		err = h.check(from)
		c.now.slowestQuery = max(c.now.slowestQuery, time.Since(began))
	}
	c.now.queries++
	if err != nil {
		c.now.failed++
		require.False(c.t, sure, "a query fails: %v", err)
	}
}

// last lets a fault last for some rounds, or until it has been noticed by all and others have taken the place of who is away.
func (c *chaos) last(p promise) {
	c.t.Helper()
	c.work(2+c.rng.IntN(6), p)
	if c.rng.IntN(4) == 0 {
		for began := time.Now(); time.Since(began) < 12*time.Second; time.Sleep(300 * time.Millisecond) {
			c.work(1, p)
		}
	}
}

func (c *chaos) kill() (heal func()) {
	n := c.pick("ingester")
	c.note("kill -9 of %s", n.name)
	n.kill()
	return func() { c.start(n.name, n.role) }
}

func (c *chaos) hang(role string) func() (heal func()) {
	return func() (heal func()) {
		n := c.pick(role)
		c.note("%s hangs", n.name)
		n.signal(syscall.SIGSTOP)
		return func() { n.signal(syscall.SIGCONT) }
	}
}

func (c *chaos) restart() (heal func()) {
	n := c.pick("ingester")
	c.note("%s is restarted", n.name)
	n.interrupt()
	return func() { c.start(n.name, n.role) }
}

func (c *chaos) isolate() (heal func()) {
	n := c.pick("ingester")
	c.note("%s is cut off from all others", n.name)
	return c.cutOff(n, func(*node) bool { return true })
}

func (c *chaos) separate() (heal func()) {
	n := c.pick("ingester")
	other := c.pick([]string{"distributor", "querier"}[c.rng.IntN(2)])
	c.note("%s and %s do not reach each other", n.name, other.name)
	return c.cutOff(n, func(o *node) bool { return o == other })
}

func (c *chaos) losePackets() (heal func()) {
	n, percent := c.pick("ingester"), 5+c.rng.IntN(26)
	heal, err := n.host.lose(percent)
	if err != nil {
		c.note("no packets can be lost here: %v", err)
		return func() {}
	}
	c.note("%s loses %d %% of the packets that it is sent", n.name, percent)
	return heal
}

func (c *chaos) slowLink() (heal func()) {
	n := c.pick("ingester")
	heal, err := n.host.slow()
	if err != nil {
		c.note("no link can be made slow here: %v", err)
		return func() {}
	}
	c.note("%s sends no more than a megabit a second", n.name)
	return heal
}

func (c *chaos) loseDisk() (heal func()) {
	n := c.pick("ingester")
	c.note("%s loses its disk", n.name)
	n.kill()
	entries, err := os.ReadDir(n.dir())
	require.NoError(c.t, err)
	for _, e := range entries {
		require.NoError(c.t, os.RemoveAll(filepath.Join(n.dir(), e.Name())))
	}
	return func() {
		c.start(n.name, n.role)
		c.settled(c.ingesters())
		// What it lost two others have. Until that is in the bucket nobody else may lose theirs.
		c.note("two others have what %s lost; it is put into the bucket", n.name)
		c.flush(n)
	}
}

func (c *chaos) fillDisk() (heal func()) {
	n := c.pick("ingester")
	if !c.disks {
		c.note("no disk can be filled, as none can be mounted here")
		return func() {}
	}
	c.note("%s's disk is full", n.name)
	ballast := filepath.Join(n.dir(), "ballast")
	require.NoError(c.t, exec.Command("fallocate", "-l", fmt.Sprint(diskSize-diskFree/2), ballast).Run())
	waitFor(c.t, "it is noticed", func() bool { return metric(c.t, n.server, "varve_ingester_disk_full") == 1 })
	return func() {
		require.NoError(c.t, os.Remove(ballast))
		waitFor(c.t, "there is room again", func() bool { return metric(c.t, n.server, "varve_ingester_disk_full") == 0 })
	}
}

// skewClock restarts a process with a clock that is wrong, or becomes so some time later.
func (c *chaos) skewClock(after time.Duration) func() (heal func()) {
	return func() (heal func()) {
		n := c.pick([]string{"ingester", "distributor", "querier"}[c.rng.IntN(3)])
		n.skew, n.jumps = []time.Duration{-2 * time.Minute, 2 * time.Minute}[c.rng.IntN(2)], after
		c.note("%s comes back with a clock that is wrong by %s after %s", n.name, n.skew, n.jumps)
		n.interrupt()
		c.start(n.name, n.role)
		c.settled(c.ingesters())
		for began := time.Now(); time.Since(began) < after; time.Sleep(200 * time.Millisecond) {
			c.work(1, all)
		}
		return func() {
			n.skew, n.jumps = 0, 0
			n.interrupt()
			c.start(n.name, n.role)
		}
	}
}

// join starts one more ingester.
func (c *chaos) join() {
	name := fmt.Sprintf("ingester-%d", c.started)
	c.started++
	c.note("%s joins", name)
	c.start(name, "ingester")
}

// replace lets an ingester join and another one leave for good.
func (c *chaos) replace() (heal func()) {
	c.join()
	c.work(5, all)
	c.settled(c.ingesters())
	leaver := c.pick("ingester")
	c.note("%s leaves", leaver.name)
	c.leave(leaver)
	return func() {}
}

// loseBucket lets the object storage be away: it hangs, refuses, or is an empty folder's place.
func (c *chaos) loseBucket() (heal func()) {
	if c.s3 {
		c.note("the bucket answers with errors")
		c.away.Store(true)
		return func() {
			c.away.Store(false)
			c.recover(writes) // a bucket that failed is asked again after five seconds
		}
	}
	c.note("the bucket's folder is not mounted")
	folder := filepath.Join(c.dir, "bucket")
	require.NoError(c.t, os.Rename(folder, folder+" away"))
	return func() {
		if err := os.Remove(folder); err != nil {
			require.ErrorIs(c.t, err, os.ErrNotExist, "somebody has written into the folder where the bucket is not")
		}
		require.NoError(c.t, os.Rename(folder+" away", folder))
		c.recover(writes)
	}
}

// split puts each host on one of two sides, which do not reach each other. Both reach the bucket.
func (c *chaos) split() (heal func()) {
	side := map[bool][]*node{}
	for _, role := range []string{"ingester", "distributor", "querier"} {
		for _, n := range c.running(role) {
			left := c.rng.IntN(2) == 0
			side[left] = append(side[left], n)
		}
	}
	c.note("%s do not reach %s", names(side[true]), names(side[false]))
	for _, a := range side[true] {
		for _, b := range side[false] {
			a.host.cut(b.host)
		}
	}
	return func() {
		for _, a := range side[true] {
			for _, b := range side[false] {
				a.host.heal(b.host)
			}
		}
		c.recover(nothing)
	}
}

func names(nodes []*node) string {
	var names []string
	for _, n := range nodes {
		names = append(names, n.name)
	}
	return "{" + strings.Join(names, " ") + "}"
}

// leave lets an ingester leave, while all goes on.
func (c *chaos) leave(n *node) {
	c.t.Helper()
	require.Equal(c.t, 202, postCode(n.url+"/cluster/leave"))
	for left := false; !left; {
		c.work(1, all)
		select {
		case <-n.done:
			left = true
		case <-time.After(100 * time.Millisecond):
		}
	}
}

// killTwo is beyond what is promised: answers may be missing, never wrong.
func (c *chaos) killTwo() (heal func()) {
	a := c.pick("ingester")
	b := a
	for b == a {
		b = c.pick("ingester")
	}
	c.note("%s and %s are both killed", a.name, b.name)
	a.kill()
	b.kill()
	return func() { c.start(a.name, a.role); c.start(b.name, b.role) }
}

func (c *chaos) killRole(role string) func() (heal func()) {
	return func() (heal func()) {
		n := c.pick(role)
		c.note("%s is killed and started again", n.name)
		n.kill()
		c.start(n.name, n.role)
		return func() {}
	}
}

func (c *chaos) killAll() (heal func()) {
	c.note("all are killed at once and started again")
	var all []*node
	for _, role := range []string{"ingester", "distributor", "querier"} {
		all = append(all, c.running(role)...)
	}
	for _, n := range all {
		n.kill()
	}
	for _, n := range all {
		c.start(n.name, n.role)
	}
	return func() {}
}

// cutOff cuts a node off from those whom others picks.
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
		c.recover(all)
	}
}

// recover waits after a link or the bucket has come back. A connection over which something was lost is noticed and made anew within
// seconds. Until then the next fault would be a second one.
func (c *chaos) recover(p promise) {
	for healed := time.Now(); time.Since(healed) < 6*time.Second; time.Sleep(200 * time.Millisecond) {
		c.work(1, p)
	}
}

// whole waits until distributors count on all ingesters again: one whose disk was full says only after ten seconds that it takes writes. Until then the next fault would
// be a second one.
func (c *chaos) whole() {
	c.t.Helper()
	for _, n := range c.running("distributor") {
		waitFor(c.t, n.name+" sees all owners of all slots at work", func() bool {
			s, err := n.status()
			return err == nil && s.Slots.Healthy == s.Slots.Total
		})
	}
}

func (c *chaos) ingesters() int { return len(c.running("ingester")) }

// flush brings all that the ingesters have into the bucket: each is restarted as its own successor, one
// after the other, having left. Last comes the one that has lost something, if there is one: it waits for the others.
func (c *chaos) flush(last ...*node) {
	c.t.Helper()
	first := slices.DeleteFunc(c.running("ingester"), func(n *node) bool { return slices.Contains(last, n) })
	for _, n := range append(first, last...) {
		c.leave(n)
		c.start(n.name, n.role)
		c.settled(c.ingesters())
		c.work(1, all)
	}
}

// The disk of an ingester that can be filled, and what has to be free of it.
const (
	diskSize = 512 << 20
	diskFree = 64 << 20
)

// mountDisks gives each ingester a disk of its own, in memory, where that is permitted.
func (c *chaos) mountDisks() {
	c.args = append(c.args, fmt.Sprintf("--ingester.min-free-disk=%dMiB", diskFree>>20))
	c.disks = true
	c.beforeStart = func(n *node) {
		if n.role != "ingester" || !c.disks {
			return
		}
		require.NoError(c.t, os.MkdirAll(n.dir(), 0o777))
		if out, err := exec.Command("mount", "-t", "tmpfs", "-o", fmt.Sprintf("size=%d", diskSize), "varve-test", n.dir()).CombinedOutput(); err != nil {
			c.t.Logf("no disk can be mounted here: %v: %s", err, out)
			c.disks = false
			return
		}
		c.t.Cleanup(func() { _ = exec.Command("umount", "-l", n.dir()).Run() })
	}
}

// build makes a cluster of three to five ingesters, two distributors and two queriers, as the seed has it.
func (c *chaos) build() {
	patience := []time.Duration{10 * time.Minute, 8 * time.Second}[c.rng.IntN(2)]
	c.args = append(c.args, "--cluster.restart-timeout="+patience.String())
	if c.s3 = c.rng.IntN(2) == 0; c.s3 {
		c.onS3(func(s3 http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if c.away.Load() {
					http.Error(w, "away", http.StatusServiceUnavailable)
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
	for _, role := range []string{"distributor", "querier"} {
		c.start(role, role)
		c.start(role+"-2", role)
	}
	c.note("others take the place of an ingester after %s; the bucket is on S3: %t", patience, c.s3)
	c.settled(c.ingesters())
}

// TestClusterFaults lets things happen to a cluster in network namespaces, at random from a seed, while samples of two tenants
// are written and all that was acknowledged is read again and again.
func TestClusterFaults(t *testing.T) {
	t.Parallel()
	seed := faultSeed(t)
	c := &chaos{t: t, cluster: newCluster(t), rng: rand.New(rand.NewPCG(seed, 0)), luck: rand.New(rand.NewPCG(seed, 1)), seen: map[string]*seen{}}
	c.ledgers = []*ledger{newLedger(t, 40), newLedger(t, 20)}
	c.ledgers[1].tenant = "another"
	c.net = newNetwork(t)
	t.Cleanup(func() {
		t.Logf("VARVE_SEED=%d\n%s", seed, c.table())
		if t.Failed() {
			t.Logf("what happened:\n%s", strings.Join(c.history, "\n"))
		}
	})
	c.account("nothing")
	c.build()
	c.work(3, all)
	for k := range faultCount(t) {
		f := c.next()
		c.account(f.kind)
		heal := f.begin()
		c.last(f.promise)
		heal()
		c.settled(c.ingesters())
		c.whole()
		c.work(2, all)
		c.note("fault %d is over", k+1)
	}
	c.account("all is brought into the bucket")
	c.flush()
	c.work(2, all)
}
