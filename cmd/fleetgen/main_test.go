package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/textparse"
	"github.com/prometheus/prometheus/prompb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/leaks"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// store is an in-memory remote write receiver with error injection.
type store struct {
	mu         sync.Mutex // guards the fields below
	timestamps map[string][]int64
	samples    int
	metadata   map[string]string // type by family
	sizes      []int             // samples in each accepted request
	requests   int
	newest     int64 // timestamp
	maxLag     int64 // of a sample behind newest
	// failures maps the number of a request, counted from 1, to the status with which it fails.
	failures func(request int) (status int)
	err      error
}

// newStore returns a store and its URL. It accepts a request if failures is nil or returns 0.
func newStore(t *testing.T, failures func(request int) int) (*store, string) {
	s := &store{
		timestamps: map[string][]int64{}, metadata: map[string]string{}, failures: failures,
	}
	srv := httptest.NewServer(s)
	t.Cleanup(srv.Close)
	return s, srv.URL
}

func readSnappy(r io.Reader) ([]byte, error) {
	compressed, err := io.ReadAll(r)
	if err != nil {
		return nil, err
	}
	return snappy.Decode(nil, compressed)
}

func (s *store) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	body, err := readSnappy(r.Body)
	if err != nil {
		s.err = err
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}

	s.requests++
	if s.failures != nil {
		if status := s.failures(s.requests); status != 0 {
			http.Error(w, "injected error", status)
			return
		}
	}

	before := s.samples
	if s.err = s.appendV1(body); s.err != nil {
		http.Error(w, s.err.Error(), http.StatusBadRequest)
		return
	}
	s.sizes = append(s.sizes, s.samples-before)
	w.WriteHeader(http.StatusNoContent)
}

func (s *store) appendV1(body []byte) error {
	var req prompb.WriteRequest
	if err := req.Unmarshal(body); err != nil {
		return err
	}
	b := labels.NewScratchBuilder(0)
	for i := range req.Timeseries {
		ts := &req.Timeseries[i]
		ls := ts.ToLabels(&b, nil)
		for _, x := range ts.Samples {
			s.add(ls, x.Timestamp)
		}
		for _, x := range ts.Histograms {
			s.add(ls, x.Timestamp)
		}
	}
	for _, m := range req.Metadata {
		s.metadata[m.MetricFamilyName] = m.Type.String()
	}
	return nil
}

func (s *store) add(ls labels.Labels, t int64) {
	k := ls.String()
	s.timestamps[k] = append(s.timestamps[k], t)
	s.samples++
	s.newest = max(s.newest, t)
	s.maxLag = max(s.maxLag, s.newest-t)
}

// checkOrder checks that every series has strictly increasing timestamps.
func (s *store) checkOrder(t *testing.T) {
	t.Helper()
	if s.err != nil {
		t.Fatal(s.err)
	}
	for k, ts := range s.timestamps {
		for i := 1; i < len(ts); i++ {
			if ts[i] <= ts[i-1] {
				t.Fatalf("%s: sample at %d follows one at %d", k, ts[i], ts[i-1])
			}
		}
	}
}

type report struct{ accepted, rejected, retries int }

// runLoad runs the command on two nodes and returns its report.
func runLoad(ctx context.Context, t *testing.T, url string, args ...string) (r report) {
	t.Helper()
	var out bytes.Buffer
	require.NoError(t, run(ctx, append([]string{"load", "--nodes=2", "--url", url}, args...), &out))
	_, err := fmt.Sscanf(out.String(), "%d samples accepted and %d rejected in %f s, with %d retries",
		&r.accepted, &r.rejected, new(float64), &r.retries)
	require.NoError(t, err, out.String())
	return r
}

// The range is soon after the simulation's epoch, where counters are cheap to compute.
const testFrom, testTo = "--from=2024-01-03T09:00:00Z", "--to=2024-01-03T09:01:00Z"

func TestLoadOrdering(t *testing.T) {
	totals := map[int]bool{}
	for _, arg := range []string{"--concurrency=4", "--concurrency=1"} {
		s, url := newStore(t, nil)
		r := runLoad(t.Context(), t, url, testFrom, testTo, "--ha-pairs", "--samples-per-send=500", arg)
		s.checkOrder(t)
		require.Equal(t, report{accepted: s.samples}, r, arg)
		require.Equal(t, 500, slices.Max(s.sizes), arg)
		require.Equal(t, "GAUGE", s.metadata["DCGM_FI_DEV_GPU_TEMP"], arg)
		totals[s.samples] = true
	}
	require.Len(t, totals, 1, "every configuration must send the same samples")
}

// The failed request makes one sender back off. The other must wait for it at the end of the window, which spans
// maxSkew of sample time.
func TestLoadWaitsForSlowSender(t *testing.T) {
	s, url := newStore(t, failRequests(map[int]int{3: 503}))
	r := runLoad(t.Context(), t, url, "--from", "-1h", "--to", "now", "--interval=1m", "--only-gpus", "--concurrency=2")
	s.checkOrder(t)
	require.Equal(t, report{accepted: s.samples, retries: 1}, r)
	require.LessOrEqual(t, s.maxLag, (maxSkew + time.Second).Milliseconds()) // Jitter can precede the first window.
}

func TestLoadRetries(t *testing.T) {
	s, url := newStore(t, failRequests(map[int]int{1: 503, 3: 429, 4: 500}))
	r := runLoad(t.Context(), t, url, testFrom, testTo, "--samples-per-send=500", "--concurrency=2")
	s.checkOrder(t)
	require.Equal(t, report{accepted: s.samples, retries: 3}, r)
}

func failRequests(statusByRequest map[int]int) func(int) int {
	return func(request int) int { return statusByRequest[request] }
}

func TestLoadRejection(t *testing.T) {
	s, url := newStore(t, failRequests(map[int]int{2: 400}))
	r := runLoad(t.Context(), t, url, testFrom, testTo, "--concurrency=1", "--samples-per-send=500")
	// The first request after the metadata is rejected.
	require.Equal(t, report{accepted: s.samples, rejected: 500}, r)
}

// Live samples must not wait for a full request, and a retry must not outlast the run.
func TestLoadLiveUntilCanceled(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	_, url := newStore(t, func(int) int {
		cancel()
		return http.StatusServiceUnavailable
	})
	r := runLoad(ctx, t, url, "--interval=1s", "--samples-per-send=1000000000")
	require.Zero(t, r.accepted+r.rejected)
}

func TestInvalidArguments(t *testing.T) {
	for _, c := range []struct {
		name string
		args []string
		want string
	}{
		{"remote URL", []string{"load", "--url", "http://192.0.2.1/api/v1/write"}, "not a loopback address"},
		{"URL without host", []string{"load", "--url", "api/v1/write"}, "must be http://"},
		{"remote listen address", []string{"serve", "--listen", "0.0.0.0:0"}, "not a loopback address"},
		{"malformed time", []string{"load", "--from", "yesterday"}, "invalid time"},
		{"time before epoch", []string{"load", "--from", "2020-01-01T00:00:00Z"}, "after the simulation epoch"},
		{"zero nodes", []string{"load", "--nodes", "0"}, "invalid node count 0"},
		{"unknown flag", []string{"load", "--frob"}, "unknown flag"},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.ErrorContains(t, run(t.Context(), c.args, io.Discard), c.want)
		})
	}
}

func TestHelp(t *testing.T) {
	for _, args := range [][]string{{}, {"--help"}, {"load", "--help"}} {
		var out bytes.Buffer
		if err := run(t.Context(), args, &out); err != nil {
			t.Errorf("%v: %v", args, err)
		}
		if !strings.Contains(out.String(), "Usage: fleetgen") {
			t.Errorf("%v: printed %q", args, out.String())
		}
	}
}

// startServe runs the serve command on a free port.
func startServe(t *testing.T, args ...string) (base string) {
	t.Helper()
	r, w := io.Pipe()
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() {
		err := run(ctx, append([]string{"serve", "--listen", "127.0.0.1:0"}, args...), w)
		w.CloseWithError(io.EOF)
		done <- err
	}()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Errorf("serve: %v", err)
		}
	})
	line := make([]byte, 200)
	n, err := r.Read(line)
	if err != nil {
		t.Fatal(err)
	}
	_, rest, _ := strings.Cut(string(line[:n]), "http://")
	address, _, _ := strings.Cut(rest, " ")
	return "http://" + address
}

type pageResponse struct {
	StatusCode int
	Header     http.Header
}

func get(t *testing.T, url string, header ...string) (pageResponse, []byte) {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	for i := 0; i+1 < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	transport := &http.Transport{DisableKeepAlives: true}
	resp, err := transport.RoundTrip(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return pageResponse{resp.StatusCode, resp.Header}, body
}

// discover returns the target groups served at url.
func discover(t *testing.T, url string) (groups []targetGroup) {
	t.Helper()
	_, doc := get(t, url)
	if err := json.Unmarshal(doc, &groups); err != nil {
		t.Fatal(err)
	}
	return groups
}

func TestServeDiscovery(t *testing.T) {
	// Without failures, rollouts and churn, every target is up whenever the test runs.
	base := startServe(t, "--nodes", "20", "--failures", "0", "--rollouts", "0", "--churn=0", "--host-series", "20")
	jobs := map[string]int{}
	for _, g := range discover(t, base+"/sd") {
		const accept = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5"
		resp, page := get(t, "http://"+g.Targets[0]+g.Labels["__metrics_path__"], "Accept", accept)
		if resp.StatusCode != 200 {
			t.Fatalf("%s: status %d: %s", g.Labels["__metrics_path__"], resp.StatusCode, page)
		}
		p, err := textparse.New(page, resp.Header.Get("Content-Type"), labels.NewSymbolTable(), textparse.ParserOptions{})
		if err != nil {
			t.Fatal(err)
		}
		for {
			entry, err := p.Next()
			if errors.Is(err, io.EOF) {
				break
			}
			if err != nil {
				t.Fatalf("%s: %v", g.Labels["__metrics_path__"], err)
			}
			if entry == textparse.EntrySeries {
				jobs[g.Labels["job"]]++
			}
		}
		for _, want := range []string{"cluster", "rack", "instance", "job"} {
			if g.Labels[want] == "" {
				t.Errorf("%s: no label %s", g.Labels["__metrics_path__"], want)
			}
		}
	}
	for _, want := range []string{"dcgm-exporter", "node-exporter", "bms"} {
		if jobs[want] == 0 {
			t.Errorf("job %s has no series, got %v", want, jobs)
		}
	}
	if resp, _ := get(t, base+"/node/unknown/metrics"); resp.StatusCode != 404 {
		t.Errorf("unknown node: got status %d, want 404", resp.StatusCode)
	}
}

func TestServeNodeDown(t *testing.T) {
	base := startServe(t, "--nodes=2", "--inject=node_down@-1h:node-00002")
	resp, _ := get(t, base+"/node/gpu-eu-01-node-00002/metrics")
	require.Equal(t, http.StatusServiceUnavailable, resp.StatusCode)
}

func TestLoopback(t *testing.T) {
	for host, want := range map[string]bool{
		"127.0.0.1": true, "127.1.2.3": true, "::1": true, "localhost": true, "10.0.0.1": false, "": false,
		"example.org": false,
	} {
		if got := checkHost(host, false) == nil; got != want {
			t.Errorf("%q: got %v, want %v", host, got, want)
		}
	}
}
