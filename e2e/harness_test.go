package e2e

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/remotewrite"
)

// binDir is the directory that contains the binaries under test.
var binDir string

func TestMain(m *testing.M) {
	os.Exit(buildAndRun(m))
}

// buildAndRun returns the exit code. It is separate from TestMain because os.Exit skips deferred calls.
func buildAndRun(m *testing.M) int {
	dir, err := os.MkdirTemp("", "varve-e2e-*")
	if err != nil {
		panic(err)
	}
	defer os.RemoveAll(dir)
	binDir = dir
	http.DefaultClient.Transport = withClusterToken{}
	// With the race detector, fleetgen would miss the timeouts of scrapes on a busy machine.
	err = errors.Join(buildBinary("varve", os.Getenv("VARVE_RACE") != ""), buildBinary("fleetgen", false))
	if err != nil {
		fmt.Fprintln(os.Stderr, "build the binaries under test:", err)
		return 1
	}
	if err := setDefaultParallelism(); err != nil {
		panic(err)
	}
	return m.Run()
}

func buildBinary(name string, race bool) error {
	// Debug information doubles the time to link.
	cmd := exec.Command("go", "build", "-ldflags=-s -w", fmt.Sprint("-race=", race), "-o", binDir, "../cmd/"+name)
	if !race {
		cmd.Env = append(os.Environ(), "CGO_ENABLED=0") // As in the Makefile, so that the build cache has the packages.
	}
	cmd.Stderr = os.Stderr
	return cmd.Run()
}

// clusterToken has all scopes in the clusters that require credentials. Servers without a credentials file ignore it.
const clusterToken = "cluster-token"

// withClusterToken sends clusterToken with every request that has no other credential.
type withClusterToken struct{}

func (withClusterToken) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.Header.Get("Authorization") == "" {
		r = r.Clone(r.Context())
		r.Header.Set("Authorization", "Bearer "+clusterToken)
	}
	return http.DefaultTransport.RoundTrip(r)
}

// setDefaultParallelism defaults -parallel to 6 regardless of the number of CPUs, because most tests spend their time
// waiting. Tests that measure memory or timing do not call t.Parallel.
func setDefaultParallelism() error {
	flag.Parse()
	explicit := false
	flag.Visit(func(f *flag.Flag) { explicit = explicit || f.Name == "test.parallel" })
	if explicit {
		return nil
	}
	return flag.Set("test.parallel", "6")
}

// statSources stats every Go source file so that go test invalidates cached results when the binaries' sources change.
var statSources = sync.OnceValue(func() error {
	return filepath.WalkDir("..", func(path string, e fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case e.IsDir() && strings.HasPrefix(e.Name(), ".") && path != "..":
			return filepath.SkipDir
		case strings.HasSuffix(path, ".go") || e.Name() == "go.mod":
			_, err = os.Stat(path)
		}
		return err
	})
})

// skipIfShort leaves a slow test to make test-long.
func skipIfShort(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("runs in make test-long")
	}
}

// testSeed returns the seed of a randomized test: VARVE_SEED, which make test-long sets, or else a constant, so that a
// new failure points to the change under test.
func testSeed(t *testing.T) uint64 {
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv("VARVE_SEED"), "1"), 10, 64)
	require.NoError(t, err)
	return seed
}

// toolPath returns the path of a program in .tools. If the program is missing, it skips the test, or fails it
// if VARVE_TOOLS_REQUIRED is set.
func toolPath(t *testing.T, name string) string {
	t.Helper()
	path, err := filepath.Abs(filepath.Join("..", ".tools", name))
	require.NoError(t, err)
	if _, err := os.Stat(path); err != nil {
		if os.Getenv("VARVE_TOOLS_REQUIRED") != "" {
			t.Fatalf("%s is missing: see CONTRIBUTING.md", path)
		}
		t.Skipf("%s is missing: see CONTRIBUTING.md", path)
	}
	return path
}

// freeAddress returns a loopback address that is free for TCP and UDP. Until the test ends, an abstract socket reserves
// it against all other tests on the host, because the caller listens only later, and not while it restarts.
func freeAddress(t *testing.T) string {
	t.Helper()
	for range 1000 {
		// Stay below the ephemeral port range, so that an outgoing connection cannot take the port during a restart.
		// The ports from 27000 on are for the tests of the benchmarks, which do not reserve theirs.
		address := fmt.Sprintf("127.0.0.1:%d", 10000+rand.IntN(17000))
		reservation, err := net.Listen("unix", "@varve-e2e-"+address)
		if err != nil {
			continue
		}
		t.Cleanup(func() { reservation.Close() })
		l, err := net.Listen("tcp", address)
		if err != nil {
			continue
		}
		p, err := net.ListenPacket("udp", address)
		l.Close()
		if err != nil {
			continue
		}
		p.Close()
		return address
	}
	t.Fatal("no free port")
	return ""
}

// process is a child process of a test.
type process struct {
	t    *testing.T
	name string
	cmd  *exec.Cmd
	log  *logTail
	done chan struct{} // Closed when the process exits.
}

// logTail keeps the most recent output of a process for failure messages.
type logTail struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (l *logTail) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.buf.Len() > 1<<20 {
		l.buf.Next(1 << 19)
	}
	return l.buf.Write(p)
}

func (l *logTail) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.String()
}

// startProcess starts a program and kills it when the test ends.
func startProcess(t *testing.T, name string, args ...string) *process {
	t.Helper()
	require.NoError(t, statSources())
	p := &process{
		t:    t,
		name: filepath.Base(name),
		cmd:  exec.Command(name, args...),
		log:  &logTail{},
		done: make(chan struct{}),
	}
	p.cmd.Stdout, p.cmd.Stderr = p.log, p.log
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL} // Do not outlive a crashed test binary.
	require.NoError(t, p.cmd.Start())
	go func() {
		_ = p.cmd.Wait()
		close(p.done)
	}()
	t.Cleanup(func() {
		p.signal(syscall.SIGKILL)
		<-p.done
		// A test may not notice either of these, because a cluster tolerates the loss of a member.
		for _, report := range []string{"WARNING: DATA RACE", invariants.Prefix} {
			if start := strings.Index(p.log.String(), report); start >= 0 {
				t.Errorf("%s: %.5000s", p.name, p.log.String()[start:])
			}
		}
		if t.Failed() {
			log := p.log.String()
			t.Logf("log tail of %s:\n%s", p.name, log[max(0, len(log)-2500):])
		}
	})
	return p
}

func (p *process) signal(s os.Signal) { _ = p.cmd.Process.Signal(s) }

// exited reports whether the process has exited.
func (p *process) exited() bool {
	select {
	case <-p.done:
		return true
	default:
		return false
	}
}

// exitsWithin waits up to timeout and reports whether the process has exited.
func (p *process) exitsWithin(timeout time.Duration) bool {
	select {
	case <-p.done:
		return true
	case <-time.After(timeout):
		return false
	}
}

// requireRunning fails the test if the process has exited.
func (p *process) requireRunning() {
	p.t.Helper()
	if p.exited() {
		p.t.Fatalf("%s exited unexpectedly:\n%s", p.name, p.log)
	}
}

// requireSuccess checks that the process, which must have exited, did so with status 0.
func (p *process) requireSuccess() {
	p.t.Helper()
	require.Equal(p.t, 0, p.cmd.ProcessState.ExitCode(), "%s: %s", p.name, p.log)
}

// waitLog waits until the process's output contains text.
func (p *process) waitLog(text string) {
	p.t.Helper()
	waitFor(p.t, fmt.Sprintf("%s logs %q", p.name, text), func() bool { return strings.Contains(p.log.String(), text) })
}

// kill sends SIGKILL and waits for the process to exit.
func (p *process) kill() {
	p.signal(syscall.SIGKILL)
	<-p.done
}

// interrupt sends SIGINT and waits for a successful exit.
func (p *process) interrupt() {
	p.t.Helper()
	p.signal(os.Interrupt)
	waitFor(p.t, p.name+" exits", p.exited)
	p.requireSuccess()
}

// waitFor polls f until it returns true, and fails the test if that takes too long. The failure message
// includes condition.
func waitFor(t *testing.T, condition string, f func() bool) {
	t.Helper()
	start := time.Now()
	for !f() {
		waited := time.Since(start)
		if waited > 4*time.Minute {
			t.Fatalf("timed out waiting until %s", condition)
		}
		// Back off, so that polling does not starve the processes on a busy machine.
		time.Sleep(min(20*time.Millisecond+waited/8, 250*time.Millisecond))
	}
}

// server is a process that serves the Prometheus HTTP API.
type server struct {
	*process
	url    string
	tenant string
}

// withTenant returns a copy of s that sends requests as the given tenant.
func (s *server) withTenant(tenant string) *server {
	return &server{process: s.process, url: s.url, tenant: tenant}
}

func (s *server) waitReady() {
	s.t.Helper()
	waitFor(s.t, s.name+" is ready", func() bool {
		s.requireRunning()
		resp, err := http.Get(s.url + "/-/ready")
		if err != nil {
			return false
		}
		resp.Body.Close()
		return resp.StatusCode == http.StatusOK
	})
}

// startVarve starts Varve with the data directory dir and waits until it is ready.
func startVarve(t *testing.T, dir string, args ...string) *server {
	t.Helper()
	return startVarveAt(t, freeAddress(t), dir, args...)
}

func startVarveAt(t *testing.T, addr, dir string, args ...string) *server {
	t.Helper()
	s := &server{url: "http://" + addr}
	// The GPU model would add series at unpredictable times. A test that wants it passes --gpu.model.
	args = append([]string{"--web.listen-address=" + addr, "--storage.path=" + dir, "--no-gpu.model"}, args...)
	s.process = startProcess(t, filepath.Join(binDir, "varve"), args...)
	s.waitReady()
	return s
}

// apiResponse is the response envelope of the Prometheus HTTP API.
type apiResponse struct {
	Status    string          `json:"status"`
	Data      json.RawMessage `json:"data"`
	ErrorType string          `json:"errorType"`
	Error     string          `json:"error"`
	Warnings  []string        `json:"warnings"`
	Infos     []string        `json:"infos"`
	code      int
	header    http.Header
}

// result decodes the series of a vector or matrix response.
func (resp apiResponse) result(t *testing.T) []resultSeries {
	t.Helper()
	var data struct{ Result []resultSeries }
	mustUnmarshal(t, resp.Data, &data)
	return data.Result
}

// get sends an API request and decodes the response without checking its status.
func (s *server) get(path string, params url.Values) apiResponse {
	s.t.Helper()
	req, err := http.NewRequest(http.MethodGet, s.url+path+"?"+params.Encode(), nil)
	require.NoError(s.t, err)
	if s.tenant != "" {
		req.Header.Set("X-Scope-OrgID", s.tenant)
	}
	resp, err := http.DefaultClient.Do(req)
	require.NoError(s.t, err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	require.NoError(s.t, err)
	decoded := apiResponse{code: resp.StatusCode, header: resp.Header}
	require.NoError(s.t, json.Unmarshal(body, &decoded), "%s returned %d: %.300s", path, resp.StatusCode, body)
	return decoded
}

// query runs an instant query without checking the response status.
func (s *server) query(query string, at time.Time) apiResponse {
	s.t.Helper()
	return s.get("/api/v1/query", url.Values{"query": {query}, "time": {formatTime(at)}})
}

// instant runs an instant query that must succeed and returns its result.
func (s *server) instant(query string, at time.Time) []resultSeries {
	s.t.Helper()
	resp := s.query(query, at)
	require.Equal(s.t, "success", resp.Status, "%s: %s", query, resp.Error)
	return resp.result(s.t)
}

// resultSeries is one series of an instant vector or a matrix.
type resultSeries struct {
	Metric     map[string]string    `json:"metric"`
	Value      [2]json.RawMessage   `json:"value"`
	Values     [][2]json.RawMessage `json:"values"`
	Histograms []json.RawMessage    `json:"histograms"`
}

// post sends a remote write request and returns the response status and body, or 0 and the error text if the request
// failed.
func (s *server) post(p remotewrite.Protocol, body []byte) (int, string) {
	req, err := http.NewRequest(http.MethodPost, s.url+"/api/v1/write", bytes.NewReader(body))
	if err != nil {
		return 0, err.Error()
	}
	remotewrite.SetRequestHeaders(req.Header, p)
	if s.tenant != "" {
		req.Header.Set("X-Scope-OrgID", s.tenant)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, err.Error()
	}
	defer resp.Body.Close()
	text, _ := io.ReadAll(resp.Body)
	return resp.StatusCode, strings.TrimSpace(string(text))
}

// writeWithRetry sends a remote write request that must succeed. Like a real sender, it retries on 503, which a slow
// machine can cause.
func (s *server) writeWithRetry(p remotewrite.Protocol, body []byte) {
	s.t.Helper()
	waitFor(s.t, "the write succeeds", func() bool {
		code, text := s.post(p, body)
		if code != http.StatusServiceUnavailable {
			require.Equal(s.t, 204, code, text)
		}
		return code == 204
	})
}

func mustUnmarshal(t *testing.T, data []byte, v any) {
	t.Helper()
	require.NoError(t, json.Unmarshal(data, v))
}

// metricValue scrapes s and returns the sum of the series that match name, or 0 if there are none. The name may include
// labels, as in m{a="1"}. It is matched as a text prefix, so they must be the first labels of the series.
func metricValue(t *testing.T, s *server, name string) float64 {
	t.Helper()
	req, err := http.NewRequest(http.MethodGet, s.url+"/metrics", nil)
	require.NoError(t, err)
	req.Header.Set("Accept-Encoding", "identity") // Tests poll the page, and compression adds half to its cost.
	resp, err := http.DefaultClient.Do(req)
	require.NoError(t, err)
	defer resp.Body.Close()
	sum := 0.0
	lines := bufio.NewScanner(resp.Body)
	for lines.Scan() {
		rest, ok := strings.CutPrefix(lines.Text(), strings.TrimSuffix(name, "}"))
		// The name must end here, so that m does not match m_total.
		if !ok || rest == "" || !strings.ContainsRune("{ ,}", rune(rest[0])) {
			continue
		}
		v, err := strconv.ParseFloat(rest[strings.LastIndexByte(rest, ' ')+1:], 64)
		require.NoError(t, err, lines.Text())
		sum += v
	}
	require.NoError(t, lines.Err())
	return sum
}
