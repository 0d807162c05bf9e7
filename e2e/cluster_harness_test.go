package e2e

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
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
	binary       string   // Path of the program that start runs.
	args         []string // Flags for every node.
	seeds        []string // Gossip addresses of all nodes.
	nodes        map[string]*node
	bucketConfig string   // Path of the objstore configuration file.
	secretFile   string   // Path of the cluster secret.
	net          *network // If nil, nodes listen on loopback.

	beforeStart func(*node) // If set, called before each node's first start.
}

// node is a cluster member: a Varve process, as opposed to a GPU server in the "node" label of a series. It keeps its
// addresses and data directory across restarts.
type node struct {
	*server
	c         *cluster
	name      string
	role      string
	http      string // Listen address, as are gossip and grpc.
	gossip    string
	grpc      string
	args      []string
	skew      time.Duration // Offset of the node's clock.
	skewDelay time.Duration // Time after startup at which skew takes effect.
	startedAt time.Time     // Start time of the current process, according to its skewed clock.
	host      *netHost      // Nil on loopback.
}

func newCluster(t *testing.T, args ...string) *cluster {
	c := &cluster{t: t, dir: t.TempDir(), nodes: map[string]*node{}, args: args}
	c.binary = filepath.Join(binDir, "varve")
	c.bucketConfig = filepath.Join(c.dir, "bucket.yaml")
	writeBucketConfig(t, c.bucketConfig, filepath.Join(c.dir, "bucket"))
	c.secretFile = c.writeFile("secret", newSecret())
	return c
}

// writeFile writes a file in the cluster's directory and returns its path.
func (c *cluster) writeFile(name, text string) string {
	path := filepath.Join(c.dir, name)
	require.NoError(c.t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// newSecret returns a line for --cluster.secret-file.
func newSecret() string {
	secret := make([]byte, 32)
	_, _ = rand.Read(secret) // Never fails.
	return base64.StdEncoding.EncodeToString(secret) + "\n"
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
		n = c.addNode(name, role, args)
	}

	argv := slices.Concat([]string{
		c.binary,
		"--target=" + n.role, "--node.name=" + n.name, "--node.host=host-of-" + n.name,
		"--web.listen-address=" + n.http, "--gossip.listen-address=" + n.gossip, "--grpc.listen-address=" + n.grpc,
		"--cluster.join=" + strings.Join(c.seeds, ","), "--cluster.secret-file=" + c.secretFile, "--gossip.fast",
		"--storage.path=" + n.dir(), "--objstore.config-file=" + c.bucketConfig, "--memory.limit=512MiB",
		"--no-gpu.model", // See startVarveAt.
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

// addNode gives a new node its addresses and registers it, without starting it.
func (c *cluster) addNode(name, role string, args []string) *node {
	c.t.Helper()
	n := &node{c: c, name: name, role: role, args: args}
	if c.net == nil {
		n.http = freeAddress(c.t)
		n.gossip = freeAddress(c.t)
		n.grpc = freeAddress(c.t)
	} else {
		n.host = c.net.host(name)
		n.http = n.host.ip + ":9433"
		n.gossip = n.host.ip + ":9435"
		n.grpc = n.host.ip + ":9434"
		credentials := filepath.Join(c.t.TempDir(), "credentials.yaml")
		require.NoError(c.t, os.WriteFile(credentials, fmt.Appendf(nil,
			"- {name: test, tenants: ['*'], scopes: [read, write, admin, metrics], token_sha256: %x}",
			sha256.Sum256([]byte(clusterToken))), 0o600))
		n.args = append(slices.Clone(n.args), "--auth.credentials-file="+credentials)
	}
	c.nodes[name] = n
	c.seeds = append(c.seeds, n.gossip)
	if c.beforeStart != nil {
		c.beforeStart(n)
	}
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
	distributor = c.start("distributor", "distributor")
	querier = c.start("querier", "querier")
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
	err = json.NewDecoder(resp.Body).Decode(&s)
	return s, err
}

// waitStatus waits until the node's cluster status satisfies cond. The description is a verb phrase, such as "is
// ready", for the timeout message.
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

// waitSettled waits until every running node is ready and sees exactly the given number of active ingesters. A
// restarted ingester only counts once the node sees its new process, rather than stale gossip about the previous one.
func (c *cluster) waitSettled(ingesters int) {
	c.t.Helper()
	for _, n := range c.nodes {
		if n.exited() {
			continue
		}
		n.waitStatus(fmt.Sprintf("is ready and sees %d ingesters", ingesters), func(s clusterStatus) bool {
			active := 0
			for _, m := range s.Members {
				isActiveIngester := strings.Contains(m.Roles, "ingester") && m.State == "active" && m.Alive
				if isActiveIngester && !m.Started.Before(c.nodes[m.Name].startedAt) {
					active++
				}
			}
			return s.NotReady == "" && active == ingesters
		})
	}
}

// requestLeave asks an ingester to leave the cluster permanently. It does not wait until the ingester has left.
func (n *node) requestLeave() {
	n.t.Helper()
	require.Equal(n.t, http.StatusAccepted, postStatus(n.url+"/cluster/leave"))
}

// postStatus sends an empty POST request and returns the status code, or 0 if the request failed.
func postStatus(url string) int {
	resp, err := http.Post(url, "", nil)
	if err != nil {
		return 0
	}
	resp.Body.Close()
	return resp.StatusCode
}

// ledger writes deterministic samples and records which were acknowledged, so that query results can be verified.
// Request k has one sample per series, k steps after start. It has nothing to do with the GPU ledger.
type ledger struct {
	t        *testing.T
	tenant   string // Empty for the default tenant.
	start    time.Time
	step     time.Duration // A whole number of seconds.
	series   int           // Number of series in each request.
	encoder  *remotewrite.Encoder
	acked    []int // Numbers of the acknowledged requests.
	rejected []int // Numbers of the failed requests, which resend will retry.
	next     int   // Number of the next request.
	warnings int   // Number of warnings that check expects.
}

// newLedger returns a ledger that writes the given number of series in each request, starting 30 minutes ago.
func newLedger(t *testing.T, series int) *ledger {
	start := time.Now().Add(-30 * time.Minute).Truncate(time.Second)
	encoder := remotewrite.NewEncoder(remotewrite.Protocol2)
	return &ledger{t: t, start: start, step: time.Second, series: series, encoder: encoder}
}

func (l *ledger) at(k int) time.Time { return l.start.Add(time.Duration(k) * l.step) }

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
		node := fmt.Sprintf("node-%d", i/4)
		gpu := fmt.Sprint(i % 4)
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
	l.t.Logf("request %d: %d %.300s", k, code, text)
	return code
}

// check queries all samples and fails the test unless each acknowledged sample appears exactly once and every value is
// correct. If the query itself fails, check returns the error instead.
func (l *ledger) check(from *node) error {
	l.t.Helper()
	step := int(l.step.Seconds())
	// The range starts one step before request 0, because it excludes its start.
	params := url.Values{"query": {fmt.Sprintf(`m[%ds]`, (l.next+2)*step)}, "time": {formatTime(l.at(l.next + 1))}}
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
	var decoded apiResponse
	require.NoError(l.t, json.NewDecoder(resp.Body).Decode(&decoded))
	if decoded.Status != "success" {
		return fmt.Errorf("%d: %s", resp.StatusCode, decoded.Error)
	}
	require.Len(l.t, decoded.Warnings, l.warnings)

	got := map[string]map[int]string{} // Values by series and request number.
	for _, p := range decoded.result(l.t) {
		values := map[int]string{}
		for _, v := range p.Values {
			at, err := strconv.ParseFloat(string(v[0]), 64) // This loop is hot, so it avoids testify.
			if err != nil {
				l.t.Fatal(err)
			}
			k := (int(math.Round(at)) - int(l.start.Unix())) / step
			if _, dup := values[k]; dup {
				l.t.Fatalf("series %v: duplicate sample of request %d", p.Metric, k)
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
				missing++
				if missing < 5 {
					l.t.Errorf("series %s, request %d: got %q, want %s", name, k, v, l.valueJSON(i, k))
				}
			}
		}
		for k, v := range got[name] {
			if v != l.valueJSON(i, k) {
				l.t.Fatalf("series %s, request %d: got %s, which was never written", name, k, v)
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
