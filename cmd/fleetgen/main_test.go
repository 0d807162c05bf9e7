package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"math"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/config"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/textparse"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/pkg/leaks"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// store is an in-memory remote write receiver with error injection.
type store struct {
	mu         sync.Mutex // guards the fields below
	timestamps map[string][]int64
	values     map[string][]uint64
	samples    int
	metadata   map[string]string // type by family
	sizes      []int             // samples in each accepted request
	requests   int
	// respond returns the status for request n, or 0 to accept it.
	respond func(n int) (status int, header http.Header)
	err     error
}

func newStore(t *testing.T, respond func(n int) (int, http.Header)) (*store, string) {
	s := &store{
		timestamps: map[string][]int64{}, values: map[string][]uint64{}, metadata: map[string]string{}, respond: respond,
	}
	srv := httptest.NewServer(s)
	t.Cleanup(srv.Close)
	return s, srv.URL
}

func (s *store) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	body, err := io.ReadAll(r.Body)
	if err == nil {
		body, err = snappy.Decode(nil, body)
	}
	if err != nil {
		s.err = err
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	s.requests++
	if s.respond != nil {
		if status, header := s.respond(s.requests); status != 0 {
			for k, v := range header {
				w.Header()[k] = v
			}
			http.Error(w, "injected error", status)
			return
		}
	}
	before := s.samples
	if strings.Contains(r.Header.Get("Content-Type"), "v2") {
		s.err = s.appendV2(body)
	} else {
		s.err = s.appendV1(body)
	}
	if s.err != nil {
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
			s.add(ls, x.Timestamp, x.Value)
		}
		for _, x := range ts.Histograms {
			s.add(ls, x.Timestamp, x.Sum)
		}
	}
	for _, m := range req.Metadata {
		s.metadata[m.MetricFamilyName] = m.Type.String()
	}
	return nil
}

func (s *store) appendV2(body []byte) error {
	var req writev2.Request
	if err := req.Unmarshal(body); err != nil {
		return err
	}
	b := labels.NewScratchBuilder(0)
	for i := range req.Timeseries {
		ts := &req.Timeseries[i]
		ls, err := ts.ToLabels(&b, req.Symbols)
		if err != nil {
			return err
		}
		for _, x := range ts.Samples {
			s.add(ls, x.Timestamp, x.Value)
		}
		for _, x := range ts.Histograms {
			s.add(ls, x.Timestamp, x.Sum)
		}
		if m, err := ts.ToMetadata(req.Symbols); err == nil && m.Help != "" {
			s.metadata[ls.Get("__name__")] = strings.ToUpper(string(m.Type))
		}
	}
	return nil
}

func (s *store) add(ls labels.Labels, t int64, v float64) {
	k := ls.String()
	s.timestamps[k] = append(s.timestamps[k], t)
	s.values[k] = append(s.values[k], math.Float64bits(v))
	s.samples++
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

// runLoad runs the command and returns its JSON report.
func runLoad(ctx context.Context, t *testing.T, args ...string) report {
	t.Helper()
	var out bytes.Buffer
	args = append([]string{"load", "--json", "--progress", "0"}, args...)
	if err := run(ctx, args, &out); err != nil {
		t.Fatal(err)
	}
	var r report
	if err := json.Unmarshal(out.Bytes(), &r); err != nil {
		t.Fatalf("%v in %s", err, out.String())
	}
	return r
}

const testFrom = "2026-03-10T09:00:00Z"

// testTo returns the end of the range that the load tests send.
func testTo() string {
	if testing.Short() {
		return "2026-03-10T09:01:00Z"
	}
	return "2026-03-10T09:10:00Z"
}

func TestLoadOrdering(t *testing.T) {
	args := []string{
		"--nodes", "4", "--from", testFrom, "--to", testTo(), "--ha-pairs",
		"--concurrency", "3", "--samples-per-send", "500",
	}
	totals := map[int]bool{}
	for name, extraArgs := range map[string][]string{
		"protocol 1.0":   {"--protocol", "1.0"},
		"protocol 2.0":   {"--protocol", "2.0"},
		"one sender":     {"--concurrency", "1"},
		"low skew":       {"--skew", "1ms"},
		"large requests": {"--samples-per-send", "20000"},
	} {
		t.Run(name, func(t *testing.T) {
			s, url := newStore(t, nil)
			r := runLoad(t.Context(), t, slices.Concat(args, []string{"--url", url}, extraArgs)...)
			s.checkOrder(t)
			if r.Accepted != r.Sent || r.Rejected != 0 || r.Unknown != 0 || int(r.Sent) != s.samples || s.samples == 0 {
				t.Errorf("got %d sent, %d accepted, %d rejected, %d unknown; %d stored",
					r.Sent, r.Accepted, r.Rejected, r.Unknown, s.samples)
			}
			totals[s.samples] = true
			for _, n := range s.sizes {
				if n > 500 && name != "large requests" {
					t.Errorf("request has %d samples, want at most 500", n)
				}
			}
			if got := s.metadata["DCGM_FI_DEV_GPU_TEMP"]; got != "GAUGE" {
				t.Errorf("type of DCGM_FI_DEV_GPU_TEMP is %q, want GAUGE", got)
			}
			if got := r.Statuses["204"]; got != s.requests {
				t.Errorf("got %d responses with status 204, want %d", got, s.requests)
			}
		})
	}
	if len(totals) != 1 {
		t.Errorf("got sample totals %v, want the same in every configuration", totals)
	}
}

func TestLoadRetries(t *testing.T) {
	for name, respond := range map[string]func(n int) (int, http.Header){
		"intermittent 503": func(n int) (int, http.Header) { return valueIf(n%3 == 0, 503), nil },
		"intermittent 429": func(n int) (int, http.Header) { return valueIf(n%2 == 0, 429), nil },
		"initial 500s":     func(n int) (int, http.Header) { return valueIf(n <= 5, 500), nil },
	} {
		t.Run(name, func(t *testing.T) {
			s, url := newStore(t, respond)
			r := runLoad(t.Context(), t, "--url", url, "--nodes", "4", "--from", testFrom, "--to", testTo(),
				"--samples-per-send", "5000", "--concurrency", "2")
			s.checkOrder(t)
			if r.Retries == 0 || r.Accepted != r.Sent || int(r.Sent) != s.samples {
				t.Errorf("got %d retries, %d sent, %d accepted; %d stored", r.Retries, r.Sent, r.Accepted, s.samples)
			}
		})
	}
}

func valueIf(cond bool, status int) int {
	if cond {
		return status
	}
	return 0
}

func TestLoadPartialRejection(t *testing.T) {
	s, url := newStore(t, func(n int) (int, http.Header) {
		return valueIf(n == 2, 400), http.Header{"X-Prometheus-Remote-Write-Samples-Written": {"7"}}
	})
	r := runLoad(t.Context(), t, "--url", url, "--nodes", "2", "--from", testFrom, "--to", testTo(),
		"--concurrency", "1", "--samples-per-send", "1000", "--no-metadata")
	// The second request is rejected, but the response reports that 7 of its 1000 samples were written.
	if r.Rejected != 993 || r.Accepted != r.Sent-993 || int(r.Sent) != s.samples+1000 {
		t.Errorf("got %d rejected, %d accepted, %d sent; %d stored", r.Rejected, r.Accepted, r.Sent, s.samples)
	}
	if r.FirstRejection != "400 injected error" {
		t.Errorf("unexpected first rejection %q", r.FirstRejection)
	}
}

func TestLoadStopConditions(t *testing.T) {
	t.Run("sample limit", func(t *testing.T) {
		s, url := newStore(t, nil)
		r := runLoad(t.Context(), t, "--url", url, "--nodes", "4", "--from", testFrom, "--samples", "20000")
		if r.Sent < 20000 || r.Sent > 60000 || int(r.Sent) != s.samples {
			t.Errorf("%d samples were sent, %d stored, want a little more than 20000", r.Sent, s.samples)
		}
	})
	t.Run("duration limit", func(t *testing.T) {
		s, url := newStore(t, nil)
		r := runLoad(t.Context(), t, "--url", url, "--nodes", "4",
			"--duration", "1500ms", "--interval", "1s", "--deadline", "100ms")
		if r.Sent == 0 || r.Accepted+r.Unknown != r.Sent || int(r.Accepted) != s.samples {
			t.Errorf("got %d sent, %d accepted, %d unknown; %d stored", r.Sent, r.Accepted, r.Unknown, s.samples)
		}
		s.checkOrder(t)
	})
	t.Run("canceled during retries", func(t *testing.T) {
		var calls sync.Once
		ctx, cancel := context.WithCancel(t.Context())
		_, url := newStore(t, func(int) (int, http.Header) { calls.Do(cancel); return 503, nil })
		r := runLoad(ctx, t, "--url", url, "--nodes", "4", "--from", testFrom, "--no-metadata")
		if r.Accepted != 0 || r.Unknown != r.Sent || r.Sent == 0 {
			t.Errorf("got %d sent, %d accepted, %d unknown", r.Sent, r.Accepted, r.Unknown)
		}
	})
}

func TestInvalidArguments(t *testing.T) {
	for name, c := range map[string]struct {
		args []string
		want string
	}{
		"remote URL":            {[]string{"load", "--url", "http://192.0.2.1/api/v1/write"}, "not a loopback address"},
		"URL without host":      {[]string{"load", "--url", "api/v1/write"}, "must be http://"},
		"remote listen address": {[]string{"serve", "--listen", "0.0.0.0:0"}, "not a loopback address"},
		"malformed time":        {[]string{"load", "--from", "yesterday"}, "parse time"},
		"time before epoch":     {[]string{"load", "--from", "2020-01-01T00:00:00Z"}, "after the simulation epoch"},
		"zero nodes":            {[]string{"load", "--nodes", "0"}, "invalid node count 0"},
		"unknown flag":          {[]string{"load", "--frob"}, "unknown flag"},
		"unknown protocol":      {[]string{"load", "--protocol", "3.0"}, "must be one of"},
	} {
		err := run(t.Context(), c.args, io.Discard)
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got error %v, want one with %q", name, err, c.want)
		}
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
	file := filepath.Join(t.TempDir(), "sd.json")
	base := startServe(t, "--nodes", "20", "--failures", "0", "--rollouts", "0",
		"--host-series", "20", "--file-sd", file)
	jobs := map[string]int{}
	exemplars := 0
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
				if p.Exemplar(&exemplar.Exemplar{}) {
					exemplars++
				}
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
	if exemplars == 0 {
		t.Error("no page has an exemplar")
	}
	_, doc := get(t, base+"/sd")
	written, err := os.ReadFile(file)
	if err != nil || !bytes.Equal(written, doc) {
		t.Errorf("the file_sd file differs from /sd (%v)", err)
	}
	if groups := discover(t, base+"/sd?kind=node"); len(groups) != 20 {
		t.Errorf("/sd?kind=node has %d groups, want 20", len(groups))
	}
	if resp, _ := get(t, base+"/node/unknown/metrics"); resp.StatusCode != 404 {
		t.Errorf("unknown node: got status %d, want 404", resp.StatusCode)
	}
}

// stableFleet holds the flags of a fleet whose targets are always up.
var stableFleet = []string{"--nodes", "10", "--failures", "0", "--rollouts", "0"}

// optInMetrics maps each opt-in flag to a metric and job that it enables.
var optInMetrics = map[string]struct{ metric, job string }{
	"--exp":                  {"DCGM_EXP_P2P_STATUS", "dcgm-exporter"},
	"--vllm-created":         {"vllm:prompt_tokens_created", "vllm"},
	"--nvlink":               {"DCGM_FI_DEV_NVLINK_COUNT_TX_BYTES", "dcgm-exporter"},
	"--nvswitch":             {"DCGM_FI_DEV_NVSWITCH_LINK_THROUGHPUT_TX", "dcgm-exporter"},
	"--grace=1":              {"DCGM_FI_DEV_CPU_UTIL_TOTAL", "dcgm-exporter"},
	"--nccl-inspector":       {"nccl_collective_exec_time_microseconds", "nccl-inspector"},
	"--triton":               {"nv_inference_request_success", "triton"},
	"--triton-summaries":     {"nv_inference_request_summary_us", "triton"},
	"--exporter-version=1.7": {"dcgm_gpu_utilization", "dcgm-exporter"},
}

func TestServeOptionalMetrics(t *testing.T) {
	if testing.Short() {
		t.Skip("starts two servers per flag")
	}
	for flag, want := range optInMetrics {
		t.Run(flag, func(t *testing.T) {
			exposed := func(args ...string) map[string]bool {
				base := startServe(t, slices.Concat(stableFleet, args)...)
				jobs := map[string]bool{}
				for _, g := range discover(t, base+"/sd") {
					_, page := get(t, base+g.Labels["__metrics_path__"])
					if bytes.Contains(page, []byte("\n# TYPE "+want.metric+" ")) {
						jobs[g.Labels["job"]] = true
					}
				}
				return jobs
			}
			if got := exposed(); len(got) > 0 {
				t.Errorf("jobs %v expose %s without the flag", got, want.metric)
			}
			if got := exposed(flag); len(got) != 1 || !got[want.job] {
				t.Errorf("jobs %v expose %s, want only %s", got, want.metric, want.job)
			}
		})
	}
}

func TestServeOptionalLabels(t *testing.T) {
	for flag, want := range map[string]*regexp.Regexp{
		"--pod-uid":          regexp.MustCompile(`DCGM_FI_DEV_GPU_TEMP{.*pod_uid="[0-9a-f]`),
		"--dra":              regexp.MustCompile(`DCGM_FI_DEV_GPU_TEMP{.*dra_claim_name="`),
		"--bms-timestamps=1": regexp.MustCompile(`coolant_flow_liters_per_minute{.*} [0-9.]+ [0-9]{13}\n`),
	} {
		exposed := func(args ...string) bool {
			base := startServe(t, slices.Concat(stableFleet, args)...)
			return slices.ContainsFunc(discover(t, base+"/sd"), func(g targetGroup) bool {
				_, page := get(t, base+g.Labels["__metrics_path__"])
				return want.Match(page)
			})
		}
		if without, with := exposed(), exposed(flag); without || !with {
			t.Errorf("pattern %s, flag %s: matched %v without the flag, %v with it", want, flag, without, with)
		}
	}
	flags := fleetFlags{
		PowerCaps: true, Seed: 1, Clusters: 1, Nodes: 1, GPUs: 8, Profile: "default-25", ExporterVersion: "4.8.3",
		Interval: time.Second, Collect: time.Second, ReplicaLabel: "replica",
	}
	f, err := flags.build(time.Now())
	if err != nil || !f.Config().PowerCaps {
		t.Errorf("--power-caps was not applied (err: %v)", err)
	}
}

func TestLoadOptionalMetrics(t *testing.T) {
	if testing.Short() {
		t.Skip("sends a load for every flag and protocol")
	}
	args := slices.Concat(stableFleet, []string{"--from", testFrom, "--to", "2026-03-10T09:00:31Z", "--concurrency", "1"})
	for flag, want := range optInMetrics {
		for _, protocol := range []string{"1.0", "2.0"} {
			s, url := newStore(t, nil)
			r := runLoad(t.Context(), t, append(args, "--url", url, "--protocol", protocol, flag)...)
			s.checkOrder(t)
			n := 0
			for k := range s.timestamps {
				if strings.Contains(k, `__name__="`+want.metric+`"`) && strings.Contains(k, `job="`+want.job+`"`) {
					n++
				}
			}
			if n == 0 || int(r.Sent) != s.samples || s.metadata[want.metric] == "" {
				t.Errorf("%s, protocol %s: got %d series of %s with type %q; %d samples sent, %d stored",
					flag, protocol, n, want.metric, s.metadata[want.metric], r.Sent, s.samples)
			}
		}
	}
}

func TestServeNodeDown(t *testing.T) {
	cfg := fleet.DefaultConfig()
	cfg.Nodes, cfg.Failures = 100, 5
	f, err := fleet.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	from := time.Date(2026, 3, 10, 0, 0, 0, 0, time.UTC)
	for _, failure := range f.Failures(from.UnixMilli(), from.AddDate(0, 1, 0).UnixMilli()) {
		if failure.Kind.String() != "node_down" {
			continue
		}
		s := newServer(f, "127.0.0.1:1", func() time.Time { return time.UnixMilli(failure.At + 60_000) })
		w := httptest.NewRecorder()
		s.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/node/"+failure.Node+"/metrics", nil))
		if w.Code != http.StatusServiceUnavailable {
			t.Errorf("got status %d, want 503", w.Code)
		}
		return
	}
	t.Fatal("no node_down failure found")
}

// sdConfigPattern matches the service discovery section of a Prometheus configuration.
var sdConfigPattern = regexp.MustCompile(
	`(?m)^    (http|file)_sd_configs:\n      - (url|files): .+\n        refresh_interval: 30s\n`)

func TestPrometheusConfig(t *testing.T) {
	for name, args := range map[string][]string{
		"replica a":      {"--ha-replica", "a"},
		"replica b, 2.0": {"--ha-replica", "b", "--protocol", "2.0", "--tenant", "team-a"},
		"file_sd":        {"--file-sd", "sd.json"},
		"no write URL":   {"--write-url", ""},
	} {
		var out bytes.Buffer
		if err := run(t.Context(), append([]string{"prometheus-config"}, args...), &out); err != nil {
			t.Fatal(err)
		}
		// The discovery packages are not linked into this test, so strip their configuration. The e2e tests cover it.
		text := sdConfigPattern.ReplaceAllString(out.String(), "    static_configs: []\n")
		if text == out.String() {
			t.Errorf("%s: no service discovery in\n%s", name, text)
		}
		cfg, err := config.Load(text, nil)
		if err != nil {
			t.Errorf("%s: %v in\n%s", name, err, out.String())
			continue
		}
		want := "prometheus-k8s-" + strconv.Itoa(valueIf(strings.Contains(name, "replica b"), 1))
		if got := cfg.GlobalConfig.ExternalLabels.Get("prometheus_replica"); got != want {
			t.Errorf("%s: replica is %q, want %q", name, got, want)
		}
	}
}

func TestFailuresCommand(t *testing.T) {
	var out bytes.Buffer
	args := []string{"failures", "--nodes", "200", "--from", testFrom, "--to", "2026-04-10T09:00:00Z"}
	if err := run(t.Context(), args, &out); err != nil {
		t.Fatal(err)
	}
	if n := strings.Count(out.String(), "\n"); n < 10 || n > 50 {
		t.Errorf("got %d failures for 200 nodes in a month, want about 25:\n%s", n, out.String())
	}
}

func TestSkewBarrier(t *testing.T) {
	b := newSkewBarrier(2, 100)
	if b.tryAdvance(0, 1000) {
		t.Error("sender was not blocked by one that has not started")
	}
	if !b.tryAdvance(1, 950) || !b.tryAdvance(0, 1000) {
		t.Error("sender within the skew limit was blocked")
	}
	if b.tryAdvance(0, 1051) {
		t.Error("sender beyond the skew limit was not blocked")
	}
	done := make(chan struct{})
	go func() { b.wait(0, 1051); close(done) }()
	b.finish(1)
	<-done
	if got := b.slowest(); got != 1051 {
		t.Errorf("slowest() = %d, want 1051", got)
	}
	b.stop()
	b.wait(0, 1<<40)
}

func TestLoopback(t *testing.T) {
	for host, want := range map[string]bool{
		"127.0.0.1": true, "127.1.2.3": true, "::1": true, "localhost": true, "10.0.0.1": false, "": false,
		"example.org": false,
	} {
		if got := checkLoopback(host) == nil; got != want {
			t.Errorf("%q: got %v, want %v", host, got, want)
		}
	}
}
