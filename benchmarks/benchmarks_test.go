package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/prompb"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// If this environment variable is set, the test binary runs as a fake target on the given address.
const fakeAddressEnv = "VARVE_BENCH_FAKE"

func TestMain(m *testing.M) {
	if address := os.Getenv(fakeAddressEnv); address != "" {
		dir, lossy := os.Getenv("VARVE_BENCH_FAKE_DIR"), os.Getenv("VARVE_BENCH_FAKE_LOSSY") != ""
		if err := fakeTarget(address, dir, lossy); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		return
	}
	os.Exit(m.Run())
}

// fakeTarget is a minimal metrics store. It logs the timestamps of GPU temperature samples to disk and answers every
// query with their count in the query's range. It rejects the first write with 503 to exercise retries. If lossy is
// set, it drops one sample and does not replay its log.
func fakeTarget(address, dir string, lossy bool) error {
	l, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Join(dir, "wal"), 0o777); err != nil {
		return err
	}
	log, err := os.OpenFile(filepath.Join(dir, "wal", "0"), os.O_RDWR|os.O_CREATE|os.O_APPEND, 0o666)
	if err != nil {
		return err
	}
	var mu sync.Mutex // guards log and the variables below
	rejected := false
	var timestamps []int64
	if !lossy {
		for lines := bufio.NewScanner(log); lines.Scan(); {
			at, err := strconv.ParseInt(lines.Text(), 10, 64)
			if err != nil {
				return err
			}
			timestamps = append(timestamps, at)
		}
	}
	mux := http.NewServeMux()
	mux.HandleFunc("/ready", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("/write", func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		if !rejected {
			rejected = true
			http.Error(w, "busy", http.StatusServiceUnavailable)
			return
		}
		added, err := readTimestamps(r.Body)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		if lossy && len(added) > 0 {
			added = added[1:]
			lossy = false
		}
		for _, at := range added {
			fmt.Fprintln(log, at)
		}
		timestamps = append(timestamps, added...)
		w.WriteHeader(http.StatusNoContent)
	})
	mux.HandleFunc("/api/v1/", func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		if strings.Contains(r.URL.Path, "/query") {
			n := 0
			for _, at := range timestamps {
				if inRange(at, r.FormValue("query"), r.FormValue("time")) {
					n++
				}
			}
			const format = `{"status":"success","data":{"resultType":"vector","result":[{"metric":{},"value":[1,"%d"]}]}}`
			fmt.Fprintf(w, format, n)
			return
		}
		fmt.Fprint(w, `{"status":"success","data":["a","b"]}`)
	})
	return http.Serve(l, mux)
}

// inRange reports whether at (milliseconds) is within the range selector of a query evaluated at time (seconds).
func inRange(at int64, query, time string) bool {
	seconds, err := strconv.ParseFloat(time, 64)
	_, rest, _ := strings.Cut(query, "[")
	ms, ok := strings.CutSuffix(rest, "ms]))")
	width, err2 := strconv.ParseInt(ms, 10, 64)
	if err != nil || !ok || err2 != nil {
		return true
	}
	end := int64(seconds*1000 + 0.5)
	return end-width < at && at <= end
}

// readTimestamps returns the timestamps of the GPU temperature samples in a write request.
func readTimestamps(body io.Reader) ([]int64, error) {
	b, err := io.ReadAll(body)
	if err != nil {
		return nil, err
	}
	if b, err = snappy.Decode(nil, b); err != nil {
		return nil, err
	}
	var req prompb.WriteRequest
	if err := req.Unmarshal(b); err != nil {
		return nil, err
	}
	var timestamps []int64
	for _, ts := range req.Timeseries {
		for _, l := range ts.Labels {
			if l.Name == "__name__" && l.Value == "DCGM_FI_DEV_GPU_TEMP" {
				for _, s := range ts.Samples {
					if !value.IsStaleNaN(s.Value) {
						timestamps = append(timestamps, s.Timestamp)
					}
				}
			}
		}
	}
	return timestamps, nil
}

// fakeTargetFile writes a target file that runs fakeTarget, which loses data unless lossy is empty.
func fakeTargetFile(t *testing.T, lossy string) string {
	t.Helper()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	text := fmt.Sprintf(`
name: fake
binary: %s
args: []
env:
  %s: 127.0.0.1:{{port}}
  VARVE_BENCH_FAKE_DIR: "{{dir}}/data"
  VARVE_BENCH_FAKE_LOSSY: "%s"
writeURL: http://127.0.0.1:{{port}}/write
queryURL: http://127.0.0.1:{{port}}
readyURL: http://127.0.0.1:{{port}}/ready
data: "{{dir}}/data"
walDirs: [wal]
protocols: [1]
`, self, fakeAddressEnv, lossy)
	path := filepath.Join(t.TempDir(), "fake.yaml")
	if err := os.WriteFile(path, []byte(text), 0o666); err != nil {
		t.Fatal(err)
	}
	return path
}

func smallRun(t *testing.T, targets ...string) runFlags {
	return runFlags{
		Targets: targets, Series: 2000, Profile: "h100-147", Rounds: 3, Interval: 15 * time.Second,
		Batch: 500, Protocols: []int{1}, Senders: 2, Seed: 1, Repetitions: 2, QueryRounds: 2,
		WorkDir: t.TempDir(), Out: filepath.Join(t.TempDir(), "result.md"),
		ReadyTimeout: 2 * time.Minute, VisibleWithin: time.Second,
	}
}

func TestRun(t *testing.T) {
	f := smallRun(t, fakeTargetFile(t, ""))
	var out strings.Builder
	if err := run(t.Context(), f, &out, io.Discard); err != nil {
		t.Fatal(err)
	}
	b, err := os.ReadFile(jsonPath(f.Out))
	if err != nil {
		t.Fatal(err)
	}
	var r report
	if err := json.Unmarshal(b, &r); err != nil {
		t.Fatal(err)
	}
	if len(r.Runs) != 2 || len(r.Loads) != 1 {
		t.Fatalf("got %d runs and %d loads, want 2 and 1", len(r.Runs), len(r.Loads))
	}
	for _, m := range r.Runs {
		if m.PeakRSS == 0 || m.SamplesPerS == 0 || m.Disk == 0 || m.DiskWAL != m.Disk || m.WriteP99 == 0 {
			t.Errorf("incomplete measurement: %+v", m)
		}
		if len(m.Queries) == 0 || m.Queries[0].Rows != 1 {
			t.Errorf("queries = %+v; want one row for the first query", m.Queries)
		}
	}
	if r.Loads[0].Series < 2000 || r.Loads[0].Samples != 3*r.Loads[0].Series {
		t.Errorf("load = %+v; want at least 2000 series with 3 samples each", r.Loads[0])
	}
	if !strings.Contains(out.String(), "| fake | 1.0 |") {
		t.Errorf("target missing from table:\n%s", out.String())
	}
	left, err := os.ReadDir(f.WorkDir)
	if err != nil || len(left) != 0 {
		t.Errorf("run left %v behind (%v)", left, err)
	}
}

func TestRunDetectsDataLoss(t *testing.T) {
	f := smallRun(t, fakeTargetFile(t, "1"))
	f.Repetitions = 1
	err := run(t.Context(), f, io.Discard, io.Discard)
	if err == nil || !strings.Contains(err.Error(), "but acknowledged") {
		t.Fatalf("run: %v; want a missing samples error", err)
	}
}

// The fake target replays its log on startup, so it must lose no samples.
func TestBurstAndKill(t *testing.T) {
	if testing.Short() {
		t.Skip("runs the background load for 10 s")
	}
	f := smallRun(t, fakeTargetFile(t, ""))
	f.Repetitions, f.Burst, f.BackgroundRate, f.Kill = 1, 3000, 2000, true
	var out strings.Builder
	if err := run(t.Context(), f, &out, io.Discard); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"burst: CPU µs/new series", "kill -9: s until ready"} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("table does not contain %q:\n%s", want, out.String())
		}
	}
	b, err := os.ReadFile(jsonPath(f.Out))
	if err != nil {
		t.Fatal(err)
	}
	var r report
	if err := json.Unmarshal(b, &r); err != nil {
		t.Fatal(err)
	}
	m := r.Runs[0]
	if b := m.Burst; b.Series < 3000 || b.SeriesPerS == 0 || b.BaselineP99 == 0 || b.P99 == 0 {
		t.Errorf("incomplete burst result: %+v", b)
	}
	if k := m.Kill; k.ReadySeconds <= 0 || k.Series != r.Loads[0].Series+m.Burst.Series || k.Lost != 0 {
		t.Errorf("kill = %+v; want a recovery time, the full series count and no lost samples", k)
	}
}

// Latency must include the time that a request spends queued behind others.
func TestSendAtRate(t *testing.T) {
	const slow = 50 * time.Millisecond
	server := httptest.NewServer(http.HandlerFunc(func(stats http.ResponseWriter, _ *http.Request) {
		time.Sleep(slow)
		stats.WriteHeader(http.StatusNoContent)
	}))
	defer server.Close()
	s := newSender(server.URL, remotewrite.Protocol1, 1)
	defer s.close()
	start := time.Now()
	rounds := [][]request{{{samples: 10}, {samples: 10}}, {{samples: 10}, {samples: 10}}}
	stats, err := s.sendAtRate(t.Context(), 1000, rounds) // one request per 10 ms overloads the server
	if err != nil {
		t.Fatal(err)
	}
	if stats.Samples != 40 || len(stats.Latency) != 4 || stats.Latency[3] < 4*slow-30*time.Millisecond {
		t.Errorf("stats = %+v; want 40 samples and a final latency of at least 170 ms", stats)
	}
	stats, err = s.sendAtRate(t.Context(), 100, rounds)
	if err != nil || time.Since(start) < 4*slow+300*time.Millisecond {
		t.Errorf("sendAtRate took %v (%v); want at least 300 ms", stats.Wall, err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	// The first request is due immediately, so it may still be sent.
	if stats, err := s.sendAtRate(ctx, 1, rounds); err != nil || stats.Samples > 10 {
		t.Errorf("sendAtRate = %+v, %v; want a clean stop on cancellation", stats, err)
	}
	server.Config.Handler = http.NotFoundHandler()
	if stats, err := s.sendAtRate(t.Context(), 1000, rounds); err == nil {
		t.Errorf("sendAtRate = %+v; want an error", stats)
	}
}

func TestRunStartupFailure(t *testing.T) {
	path := fakeTargetFile(t, "")
	f := smallRun(t, path)
	f.Bin = map[string]string{"fake": "/bin/false"}
	err := run(t.Context(), f, io.Discard, io.Discard)
	if err == nil || !strings.Contains(err.Error(), "exited before it was ready") {
		t.Fatalf("run: %v; want an early exit error", err)
	}
}

func TestTargetFiles(t *testing.T) {
	paths, err := filepath.Glob("targets/*.yaml")
	if err != nil || len(paths) < 3 {
		t.Fatalf("got %d target files (%v), want at least 3", len(paths), err)
	}
	for _, path := range paths {
		b, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		tg, err := parseTarget(b)
		if err != nil {
			t.Errorf("%s: %v", path, err)
			continue
		}
		ports := [16]int{}
		for i := range ports {
			ports[i] = 1234
		}
		ex := tg.expand("/d", "/c", ports)
		text := fmt.Sprint(ex.Args, ex.WriteURL, ex.QueryURL, ex.ReadyURL, ex.Data)
		if strings.Contains(text, "{{") || !strings.Contains(text, "1234") {
			t.Errorf("%s: placeholders missing or not expanded: %s", path, text)
		}
		if tg.Name+".yaml" != filepath.Base(path) {
			t.Errorf("%s: target name %s does not match the file name", path, tg.Name)
		}
	}
}

func TestParseTargetInvalid(t *testing.T) {
	good := "name: a\nbinary: b\nwriteURL: w\nqueryURL: q\nreadyURL: r\ndata: d\nprotocols: [1]\n"
	if _, err := parseTarget([]byte(good)); err != nil {
		t.Fatal(err)
	}
	tests := map[string]string{
		"unknown key":      good + "unknown: 1\n",
		"missing URL":      strings.Replace(good, "writeURL: w\n", "", 1),
		"no protocol":      strings.Replace(good, "[1]", "[]", 1),
		"unknown protocol": strings.Replace(good, "[1]", "[3]", 1),
	}
	for name, text := range tests {
		if _, err := parseTarget([]byte(text)); err == nil {
			t.Errorf("%s: expected an error", name)
		}
	}
}

func TestParseStat(t *testing.T) {
	// pid (comm) state ppid pgrp session tty tpgid flags minflt cminflt majflt cmajflt utime stime cutime cstime ...
	s, err := parseStat("42 (a ) b) S 7 1 1 0 -1 0 1 2 3 4 100 20 3 1 20 0 9")
	if err != nil || s.parent != 7 || s.cpu != 1240*time.Millisecond {
		t.Fatalf("parseStat = %+v, %v; want parent 7 and 1.24s", s, err)
	}
	for _, bad := range []string{
		"", "1 (x) S 1", "1 x S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15", "1 (x) S p 1 1 0 -1 0 1 2 3 4 100 20 3 1 20",
	} {
		if _, err := parseStat(bad); err == nil {
			t.Errorf("parseStat(%q): expected an error", bad)
		}
	}
}

func TestDescendants(t *testing.T) {
	procs := map[int]procStat{1: {}, 10: {parent: 1}, 11: {parent: 10}, 12: {parent: 11}, 20: {parent: 1}}
	got := descendants(procs, 10)
	slices.Sort(got)
	if !slices.Equal(got, []int{10, 11, 12}) {
		t.Fatalf("descendants(10) = %v, want 10 11 12", got)
	}
}

func TestQuantileAndMedian(t *testing.T) {
	d := []time.Duration{5, 1, 4, 2, 3}
	for q, want := range map[float64]time.Duration{0: 1, 0.2: 1, 0.5: 3, 0.99: 5, 1: 5} {
		if got := quantile(d, q); got != want {
			t.Errorf("quantile %v of 1..5 = %d, want %d", q, got, want)
		}
	}
	if got := quantile(nil, 0.5); got != 0 {
		t.Errorf("quantile(nil) = %d, want 0", got)
	}
	if got := median([]float64{4, 1, 3, 2}); got != 2.5 {
		t.Errorf("median of 1..4 = %v, want 2.5", got)
	}
	if d[0] != 5 {
		t.Error("quantile sorted its argument")
	}
}

func TestBuiltinQueries(t *testing.T) {
	qs, err := parseQueries(builtinQueries)
	if err != nil || len(qs) < 10 {
		t.Fatalf("%d built-in queries, %v; want at least 10", len(qs), err)
	}
	l := &load{nodes: []string{"n1", "n2"}, uuids: []string{"GPU-1"}, from: 1_000_000, to: 1_900_000}
	for _, q := range qs {
		path, v := q.urlFor(l, 3)
		if text := path + v.Encode(); strings.Contains(text, "%7B%7B") || strings.Contains(v.Get("query"), "[all") {
			t.Errorf("query %q has an unexpanded placeholder: %s", q.Name, text)
		}
		if q.Range > 0 && v.Get("end") != "1900.000" {
			t.Errorf("query %q ends at %s, want 1900.000", q.Name, v.Get("end"))
		}
	}
}

func TestParseQueriesInvalid(t *testing.T) {
	for name, text := range map[string]string{
		"missing name":            "- {query: up}",
		"both query and match":    "- {name: a, query: up, match: up}",
		"neither query nor match": "- {name: a}",
		"range without step":      "- {name: a, query: up, range: 1m}",
		"unknown key":             "- {name: a, query: up, steps: 1m}",
	} {
		if _, err := parseQueries([]byte(text)); err == nil {
			t.Errorf("%s: expected an error", name)
		}
	}
}

func TestCountRows(t *testing.T) {
	for body, want := range map[string]int{
		`{"status":"success","data":{"resultType":"vector","result":[{},{}]}}`: 2,
		`{"status":"success","data":["a","b","c"]}`:                            3,
		`{"status":"success","data":[]}`:                                       0,
	} {
		if got, err := countRows([]byte(body)); err != nil || got != want {
			t.Errorf("countRows(%s) = %d, %v; want %d", body, got, err, want)
		}
	}
	for _, bad := range []string{``, `{"status":"error","error":"x"}`, `{"status":"success","data":7}`} {
		if _, err := countRows([]byte(bad)); err == nil {
			t.Errorf("countRows(%s): expected an error", bad)
		}
	}
}

func TestLoadSteadyState(t *testing.T) {
	for _, p := range []remotewrite.Protocol{remotewrite.Protocol1, remotewrite.Protocol2} {
		f := smallRun(t)
		now := time.Now()
		l, err := newLoad(f, p, now)
		if err != nil {
			t.Fatal(err)
		}
		if l.addedSeries != 0 || l.series != l.gpus*147 || len(l.uuids) != l.gpus {
			t.Errorf("protocol %d: got %d series (%d added) for %d GPUs (%d by UUID), want 147 each and none added",
				p, l.series, l.addedSeries, l.gpus, len(l.uuids))
		}
		if l.to > now.UnixMilli() || now.UnixMilli()-l.to > 60_000 {
			t.Errorf("protocol %d: last sample is %d ms before now, want at most a minute", p, now.UnixMilli()-l.to)
		}
		n := 0
		for _, reqs := range l.rounds {
			if len(reqs) != len(l.firstRound) {
				t.Errorf("protocol %d: a round has %d requests, the first has %d", p, len(reqs), len(l.firstRound))
			}
			for _, req := range reqs {
				n += req.samples
				if req.samples > f.Batch {
					t.Errorf("protocol %d: request has %d samples, want at most %d", p, req.samples, f.Batch)
				}
			}
		}
		if n != l.samples || n != 3*l.series {
			t.Errorf("protocol %d: %d samples, want %d", p, n, 3*l.series)
		}
	}
}

// Sample ordering relies on each series having the same request index in every round, regardless of jitter.
func TestSeriesSenderAffinity(t *testing.T) {
	f := smallRun(t)
	f.Series, f.Rounds = 30_000, 8
	if testing.Short() {
		f.Series, f.Rounds = 10_000, 3
	}
	l, err := newLoad(f, remotewrite.Protocol1, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	requestIndex := map[string]int{}
	newest := map[string]int64{}
	for r, reqs := range append([][]request{l.firstRound}, l.rounds...) {
		for i, q := range reqs {
			b, err := snappy.Decode(nil, q.body)
			if err != nil {
				t.Fatal(err)
			}
			var req prompb.WriteRequest
			if err := req.Unmarshal(b); err != nil {
				t.Fatal(err)
			}
			for _, ts := range req.Timeseries {
				name := fmt.Sprint(ts.Labels)
				if prev, ok := requestIndex[name]; ok && prev != i {
					t.Fatalf("round %d: series moved from request %d to %d: %s", r, prev, i, name)
				}
				requestIndex[name] = i
				if ts.Samples[0].Timestamp <= newest[name] {
					t.Fatalf("round %d: timestamp of %s did not advance", r, name)
				}
				newest[name] = ts.Samples[0].Timestamp
			}
		}
	}
}

func TestMerge(t *testing.T) {
	dir := t.TempDir()
	one := report{
		Flags:   runFlags{Series: 10, Protocols: []int{1}, Repetitions: 1, Out: "x"},
		Targets: []targetInfo{{Name: "a"}},
		Loads:   []loadInfo{{Protocol: 1, Series: 10, Samples: 90}},
	}
	two, other := one, one
	one.Runs = []measurement{{Target: "a", Protocol: 1, Repetition: 1, SampleNanos: 1000}}
	two.Runs = []measurement{{Target: "a", Protocol: 1, Repetition: 1, SampleNanos: 3000}}
	other.Flags.Series = 11
	var paths []string
	for i, r := range []report{one, two, other} {
		path := filepath.Join(dir, fmt.Sprintf("%d.md", i))
		if err := r.write(path, io.Discard); err != nil {
			t.Fatal(err)
		}
		paths = append(paths, jsonPath(path))
	}
	var out strings.Builder
	if err := merge(mergeFlags{Files: paths[:2]}, &out); err != nil {
		t.Fatal(err)
	}
	got := out.String()
	if !strings.Contains(got, "| a | 1.0 | 2.000 (-50/+50 %) |") || !strings.Contains(got, "medians of 2 ") {
		t.Errorf("merged table does not reflect both runs:\n%s", got)
	}
	err := merge(mergeFlags{Files: paths}, io.Discard)
	if err == nil || !strings.Contains(err.Error(), "flags differ") {
		t.Errorf("merge with different flags: %v; want an error", err)
	}
}

func TestMarkdown(t *testing.T) {
	r := report{
		Flags:   runFlags{Base: "a", Protocols: []int{1}, Repetitions: 3},
		Targets: []targetInfo{{Name: "a"}, {Name: "b"}},
		Loads:   []loadInfo{{Protocol: 1, Series: 10, Samples: 90}},
	}
	for i, nanos := range []float64{100, 300, 200} {
		a := measurement{Target: "a", Protocol: 1, Repetition: i, SampleNanos: nanos, Disk: 200}
		b := measurement{Target: "b", Protocol: 1, Repetition: i, SampleNanos: 4 * nanos, Disk: 100}
		a.Queries, b.Queries = []queryResult{{Name: "q", Rows: 3}}, []queryResult{{Name: "q", Rows: 2}}
		r.Runs = append(r.Runs, a, b)
	}
	got := r.markdown()
	for _, want := range []string{
		"| a | 1.0 | 0.200 (-50/+50 %) |", "| b | 1.0 | 0.800 (×4.00) |", " 2.00 (+0/+0 %) ", " 1.00 (×0.50) ",
		"**3 / 2**",
	} {
		if !strings.Contains(got, want) {
			t.Errorf("table does not contain %q:\n%s", want, got)
		}
	}
}
