package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// measurement holds the results of one run of one target (a store under test) with one remote write version.
type measurement struct {
	Target     string
	Protocol   int
	Repetition int

	CreateNanos  float64 // CPU time per new series, including its first sample
	SamplesPerS  float64 // wall-clock throughput of all senders
	SampleNanos  float64 // CPU time per sample in the steady state
	WriteP50     time.Duration
	WriteP99     time.Duration
	Retries      int
	PeakRSSWrite int64 // bytes, after the write phase
	PeakRSS      int64 // bytes, after the query phase

	Disk    int64 // bytes after a clean stop
	DiskWAL int64 // WAL bytes, included in Disk

	QueryP50   time.Duration
	QueryP99   time.Duration
	QueryNanos float64 // CPU time per query
	Queries    []queryResult

	Burst burstResult
	Kill  killResult
}

type queryResult struct {
	Name     string
	P50, P99 time.Duration
	Rows     int
	Bytes    int
}

// run measures ingestion and recent-data queries on each target.
func run(ctx context.Context, f runFlags, stdout, stderr io.Writer) error {
	if err := pinSelf(f.LoadCPUs); err != nil {
		return err
	}
	targets, queries, err := readInputs(f)
	if err != nil {
		return err
	}
	rep := report{Machine: machine(), Flags: f, Started: time.Now()}
	for _, t := range targets {
		rep.Targets = append(rep.Targets, targetInfo{Name: t.Name, Binary: t.Binary, Version: t.version()})
	}
	for _, p := range f.Protocols {
		l, err := newLoad(f, remotewrite.Protocol(p), time.Now())
		if err != nil {
			return fmt.Errorf("generate load: %w", err)
		}
		info := newLoadInfo(l)
		rep.Loads = append(rep.Loads, info)
		fmt.Fprintf(stderr, "load: %d series (%d added while timing), %d samples, %.1f B/sample on the wire\n",
			info.Series, info.AddedSeries, info.Samples, info.BytesPerSample)
		for r := range f.Repetitions {
			for _, t := range targets {
				if !slices.Contains(t.Protocols, p) {
					continue
				}
				m, err := measure(ctx, f, t, l, queries)
				if err != nil {
					return fmt.Errorf("%s, remote write %d, repetition %d: %w", t.Name, p, r+1, err)
				}
				m.Protocol, m.Repetition = p, r+1
				fmt.Fprintf(stderr, "%-20s rw%d #%d: %s\n", t.Name, p, r+1, m)
				rep.Runs = append(rep.Runs, m)
			}
		}
	}
	return rep.write(f.Out, stdout)
}

func readInputs(f runFlags) ([]*target, []query, error) {
	var targets []*target
	for _, path := range f.Targets {
		t, err := readTarget(path, f.Bin)
		if err != nil {
			return nil, nil, err
		}
		targets = append(targets, t)
	}
	b := builtinQueries
	if f.Queries != "" {
		var err error
		if b, err = os.ReadFile(f.Queries); err != nil {
			return nil, nil, fmt.Errorf("read queries: %w", err)
		}
	}
	queries, err := parseQueries(b)
	return targets, queries, err
}

// measure runs t once in a new directory.
func measure(ctx context.Context, f runFlags, t *target, l *load, queries []query) (m measurement, err error) {
	dir, err := os.MkdirTemp(f.WorkDir, "bench-"+t.Name+"-")
	if err != nil {
		return m, fmt.Errorf("create work directory: %w", err)
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	ports, err := freePorts()
	if err != nil {
		return m, err
	}
	cwd, err := os.Getwd()
	if err != nil {
		return m, fmt.Errorf("get working directory: %w", err)
	}
	t = t.expand(dir, cwd, ports)
	p, err := startProcess(ctx, t, dir, f.TargetCPUs, f.ReadyTimeout)
	if err != nil {
		return m, err
	}
	stopped := false
	defer func() {
		if !stopped {
			err = errors.Join(err, p.stop(time.Minute))
		}
	}()
	m.Target = t.Name
	if err := m.write(ctx, f, p, l); err != nil {
		return m, err
	}
	if err := m.query(ctx, f, p, l, queries); err != nil {
		return m, err
	}
	if f.Burst > 0 {
		if err := m.burst(ctx, f, p, l); err != nil {
			return m, err
		}
	}
	if f.Kill {
		if p, err = m.kill(ctx, f, p, dir, l); err != nil {
			return m, err
		}
	}
	if err := p.checkAlive(); err != nil {
		return m, err
	}
	stopped = true
	if err := p.stop(2 * time.Minute); err != nil {
		return m, err
	}
	m.Disk, m.DiskWAL, err = diskUsage(t.Data, t.WALDirs)
	return m, err
}

// write sends the load and records its cost.
func (m *measurement) write(ctx context.Context, f runFlags, p *process, l *load) error {
	s := newSender(p.target.WriteURL, l.protocol, f.Senders)
	defer s.close()
	idle, err := p.usage()
	if err != nil {
		return err
	}
	if _, err := s.send(ctx, l.firstRound); err != nil {
		return fmt.Errorf("create series: %w", err)
	}
	if err := sleep(ctx, f.Settle); err != nil {
		return err
	}
	created, err := p.usage()
	if err != nil {
		return err
	}
	profiled := startProfile(ctx, f, p.target, l)
	stats, err := s.send(ctx, l.rounds...)
	if err := errors.Join(err, <-profiled); err != nil {
		return err
	}
	if err := sleep(ctx, f.Settle); err != nil {
		return err
	}
	done, err := p.usage()
	if err != nil {
		return err
	}
	if err := checkStored(ctx, p.target, l, l.gpus*(f.Rounds+1), f.VisibleWithin); err != nil {
		return err
	}
	m.CreateNanos = perUnit(created.CPU-idle.CPU, l.series)
	m.SampleNanos = perUnit(done.CPU-created.CPU, stats.Samples)
	m.SamplesPerS = float64(stats.Samples) / stats.Wall.Seconds()
	m.WriteP50, m.WriteP99 = quantile(stats.Latency, 0.5), quantile(stats.Latency, 0.99)
	m.Retries, m.PeakRSSWrite = stats.Retries, done.PeakRSS
	return nil
}

// startProfile captures a CPU profile of t in the background, if requested. The channel receives the outcome.
func startProfile(ctx context.Context, f runFlags, t *target, l *load) <-chan error {
	done := make(chan error, 1)
	if f.CPUProfile == "" || t.ProfileURL == "" {
		done <- nil
		return done
	}
	go func() {
		file := filepath.Join(f.CPUProfile, fmt.Sprintf("%s-rw%d.pprof", t.Name, l.protocol))
		done <- download(ctx, fmt.Sprintf("%s?seconds=%d", t.ProfileURL, int(f.ProfileDuration.Seconds())), file)
	}()
	return done
}

func download(ctx context.Context, url, file string) error {
	b, err := get(ctx, url)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(file), 0o777); err != nil {
		return err
	}
	return os.WriteFile(file, b, 0o666)
}

func get(ctx context.Context, url string) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("status %d: %.200s", resp.StatusCode, b)
	}
	if err != nil {
		return nil, fmt.Errorf("get %s: %w", url, err)
	}
	return b, nil
}

// checkStored checks for data loss by waiting until the target returns exactly want GPU temperature samples.
func checkStored(ctx context.Context, t *target, l *load, want int, timeout time.Duration) error {
	client := &http.Client{Timeout: time.Minute}
	defer client.CloseIdleConnections()
	var got float64
	for deadline := time.Now().Add(timeout); time.Now().Before(deadline); {
		var err error
		if got, err = countSamples(ctx, client, t, "DCGM_FI_DEV_GPU_TEMP", l.from, l.to); err != nil {
			return fmt.Errorf("count stored samples: %w", err)
		}
		if got == float64(want) {
			return nil
		}
		if err := sleep(ctx, 500*time.Millisecond); err != nil {
			return err
		}
	}
	return fmt.Errorf("%s holds %.0f samples of DCGM_FI_DEV_GPU_TEMP, but acknowledged %d", t.Name, got, want)
}

// query runs the query set round-robin, so that no query runs twice in a row.
func (m *measurement) query(ctx context.Context, f runFlags, p *process, l *load, queries []query) error {
	client := &http.Client{Timeout: 2 * time.Minute}
	defer client.CloseIdleConnections()
	for i, start := 0, time.Now(); time.Since(start) < f.QueryWarmup; i++ {
		if _, err := runQueries(ctx, client, p.target, l, queries, i); err != nil {
			return err
		}
	}
	before, err := p.usage()
	if err != nil {
		return err
	}
	latencies := make([][]time.Duration, len(queries))
	m.Queries = make([]queryResult, len(queries))
	for i := range f.QueryRounds {
		results, err := runQueries(ctx, client, p.target, l, queries, i)
		if err != nil {
			return err
		}
		for j, resp := range results {
			latencies[j] = append(latencies[j], resp.Latency)
			m.Queries[j].Rows, m.Queries[j].Bytes = resp.Rows, resp.Bytes
		}
	}
	after, err := p.usage()
	if err != nil {
		return err
	}
	for j := range queries {
		m.Queries[j].Name = queries[j].Name
		m.Queries[j].P50, m.Queries[j].P99 = quantile(latencies[j], 0.5), quantile(latencies[j], 0.99)
	}
	combined := slices.Concat(latencies...)
	m.QueryP50, m.QueryP99 = quantile(combined, 0.5), quantile(combined, 0.99)
	m.QueryNanos = perUnit(after.CPU-before.CPU, len(combined))
	m.PeakRSS = after.PeakRSS
	return nil
}

// runQueries runs repetition i of each query in qs.
func runQueries(ctx context.Context, client *http.Client, t *target, l *load, qs []query, i int) ([]response, error) {
	results := make([]response, len(qs))
	for j := range qs {
		path, v := qs[j].urlFor(l, i)
		t.addQueryParams(v)
		var err error
		if results[j], err = doQuery(ctx, client, t.QueryURL, path, v); err != nil {
			return nil, fmt.Errorf("query %q: %w", qs[j].Name, err)
		}
	}
	return results, nil
}

func (m measurement) String() string {
	s := fmt.Sprintf("%.0f samples/s, %.0f ns CPU/sample, %.1f µs/new series, write p99 %.1f ms",
		m.SamplesPerS, m.SampleNanos, m.CreateNanos/1000, ms(m.WriteP99))
	s += fmt.Sprintf(", RSS %d MiB, disk %d MiB, query p50 %.1f ms, p99 %.1f ms",
		m.PeakRSS>>20, m.Disk>>20, ms(m.QueryP50), ms(m.QueryP99))
	if b := m.Burst; b.Series > 0 {
		s += fmt.Sprintf(", burst of %d series: %.1f µs each, %.0f/s, background p99 %.1f ms before, %.1f ms during",
			b.Series, b.CreateNanos/1000, b.SeriesPerS, ms(b.BaselineP99), ms(b.P99))
	}
	if k := m.Kill; k.Series > 0 {
		s += fmt.Sprintf(", kill -9: ready after %.1f s and %.1f CPU s for %d series, %.1f %% of the last round lost",
			k.ReadySeconds, k.CPUSeconds, k.Series, 100*k.Lost)
	}
	return s
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return nil
	}
}

func perUnit(d time.Duration, n int) float64 {
	if n == 0 {
		return 0
	}
	return float64(d.Nanoseconds()) / float64(n)
}

// quantile returns the nearest-rank q-quantile of d, or 0 if d is empty.
func quantile(d []time.Duration, q float64) time.Duration {
	if len(d) == 0 {
		return 0
	}
	s := slices.Sorted(slices.Values(d))
	i := int(q*float64(len(s)) + 0.999999) // Round up, but tolerate floating-point error.
	return s[min(max(i-1, 0), len(s)-1)]
}

// pinSelf moves all threads of this process to the given CPUs.
func pinSelf(cpus string) error {
	if cpus == "" {
		return nil
	}
	out, err := exec.Command("taskset", "-a", "-c", "-p", cpus, fmt.Sprint(os.Getpid())).CombinedOutput()
	if err != nil {
		return fmt.Errorf("pin to CPUs %s: %w: %s", cpus, err, out)
	}
	return nil
}

type machineInfo struct {
	CPU, Kernel, Go string
	CPUs            int
	MemoryGiB       int
}

func machine() machineInfo {
	m := machineInfo{CPUs: runtime.NumCPU(), Go: runtime.Version()}
	if b, err := os.ReadFile("/proc/cpuinfo"); err == nil {
		for line := range strings.Lines(string(b)) {
			if name, ok := strings.CutPrefix(line, "model name"); ok {
				m.CPU = strings.TrimSpace(strings.TrimLeft(name, " \t:"))
				break
			}
		}
	}
	if b, err := os.ReadFile("/proc/sys/kernel/osrelease"); err == nil {
		m.Kernel = strings.TrimSpace(string(b))
	}
	if b, err := os.ReadFile("/proc/meminfo"); err == nil {
		var kb int
		if _, err := fmt.Sscanf(string(b), "MemTotal: %d kB", &kb); err == nil {
			m.MemoryGiB = (kb + 1<<19) >> 20
		}
	}
	return m
}

func newLoadInfo(l *load) loadInfo {
	return loadInfo{
		Protocol: int(l.protocol), Series: l.series, AddedSeries: l.addedSeries, Samples: l.samples,
		GPUs: l.gpus, Nodes: len(l.nodes), BytesPerSample: float64(l.bytes) / float64(l.samples+l.series),
	}
}

// jsonPath returns the path of the raw results that accompany the Markdown file out.
func jsonPath(out string) string { return strings.TrimSuffix(out, filepath.Ext(out)) + ".json" }
