package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"time"
)

type corpusFlags struct {
	Dir      string            `name:"dir" required:"" help:"Directory of the data sets. Existing ones are reused and never modified."`
	Target   string            `name:"target" default:"benchmarks/targets/varve.yaml" help:"Varve target file."`
	Peer     string            `name:"peer" default:"benchmarks/targets/victoria-metrics.yaml" help:"VictoriaMetrics target file."`
	Bin      map[string]string `name:"bin" help:"Override a target's binary: name=path."`
	Baseline string            `name:"baseline" type:"existingfile" help:"Another Varve binary to compare costs and results with."`
	NoPeer   bool              `name:"no-peer" help:"Do not load or query VictoriaMetrics."`

	MonthNodes   int           `name:"month-nodes" default:"6" help:"Nodes of 8 GPUs in a new 30d data set."`
	YearInterval time.Duration `name:"year-interval" default:"4m" help:"Scrape interval before the last day of a new 1y data set."`
	YearPeer     bool          `name:"year-peer" help:"Also load a new 1y data set into VictoriaMetrics."`

	Sets   []string `name:"sets" default:"tuned" help:"Query sets: tuned, held-out or files."`
	Run    string   `name:"run" help:"Run only the queries whose names match this regular expression."`
	Ranges []string `name:"ranges" enum:"rules,1h,6h,24h,7d,30d,1y" default:"rules,1h,6h,24h,7d,30d,1y" help:"Ranges to query: ${enum}."`

	MinCPU     time.Duration `name:"min-cpu" default:"30ms" help:"Repeat each query until it has used this much CPU time. 0 runs it once, without warm-up."`
	Timeout    time.Duration `name:"timeout" default:"20s" help:"Maximum duration of a query."`
	IdlePeriod time.Duration `name:"idle-period" default:"6s" help:"How long the peer must be idle after loading to count as finished."`

	CPUProfile      string        `name:"cpu-profile" help:"Instead of measuring, repeat the queries and save Varve's CPU profile to this file."`
	ProfileDuration time.Duration `name:"profile-duration" default:"10s" help:"CPU profile duration."`
	Serve           bool          `name:"serve" help:"Instead of measuring, serve a copy of the data until interrupted."`
}

// The roles of the stores in the corpus benchmark.
const (
	varveStore = iota
	peerStore
	baselineStore
	numStores
)

var storeNames = [numStores]string{"Varve", "peer", "baseline"}

// cost is what a query took on one store. If it failed, the times are lower bounds.
type cost struct {
	ran       bool
	cpu, wall time.Duration
	err       error
}

// outcome is the result of running one request on all stores.
type outcome struct {
	corpusRequest
	costs    [numStores]cost
	points   int   // in Varve's result
	memory   int64 // growth of Varve's RSS in bytes, measured for yearRange only
	fallback bool
	refresh  [2]time.Duration // Varve's CPU time for the first load and for a refresh, with its cache on
	notes    []string         // failures and suspicious results
}

// corpus runs the corpus on every data set that serves one of the requested ranges, and prints a report.
func corpus(ctx context.Context, f corpusFlags, sets []corpusData, stdout, stderr io.Writer) (err error) {
	queries, err := readCorpus(f.Sets, f.Run)
	if err != nil {
		return err
	}
	if f.Dir, err = filepath.Abs(f.Dir); err != nil {
		return err
	}
	report := corpusReport{flags: f}
	for _, d := range sets {
		ranges := slices.DeleteFunc(slices.Clone(d.Ranges), func(r string) bool { return !slices.Contains(f.Ranges, r) })
		if len(ranges) == 0 {
			continue
		}
		if err := d.open(ctx, f, filepath.Join(f.Dir, d.Name), stderr); err != nil {
			return err
		}
		s := &corpusSession{flags: f, data: d, report: &report, log: stderr}
		if err := s.run(ctx, queries, ranges); err != nil {
			return fmt.Errorf("data set %s: %w", d.Name, err)
		}
	}
	if len(report.outcomes) > 0 {
		_, err = io.WriteString(stdout, report.markdown())
	}
	return err
}

// corpusSession runs the stores on a temporary copy of one data set.
type corpusSession struct {
	flags  corpusFlags
	data   corpusData
	report *corpusReport
	log    io.Writer

	dir    string
	stores [numStores]*instance // nil if not compared
	client *http.Client
}

func (s *corpusSession) run(ctx context.Context, queries []corpusQuery, ranges []string) (err error) {
	var requests []corpusRequest
	for _, name := range ranges {
		bound, err := s.data.requests(queries, name, s.data.End)
		if err != nil {
			return err
		}
		requests = append(requests, bound...)
	}
	if len(requests) == 0 {
		return nil
	}
	if s.dir, err = os.MkdirTemp(s.flags.Dir, "run-"); err != nil {
		return err
	}
	s.client = &http.Client{Transport: &http.Transport{DisableCompression: true}}
	defer func() { err = errors.Join(err, s.close()) }()
	if err := s.startAll(ctx); err != nil {
		return err
	}
	switch {
	case s.flags.Serve:
		<-ctx.Done()
		return nil
	case s.flags.CPUProfile != "":
		return s.profile(ctx, requests)
	}
	var outcomes []outcome
	for _, req := range requests {
		o, err := s.compare(ctx, req)
		if err != nil {
			return fmt.Errorf("query %q over %s: %w", req.Name, req.rangeName, err)
		}
		fmt.Fprintln(s.log, o.row())
		outcomes = append(outcomes, o)
	}
	err = s.measureRefresh(ctx, queries, outcomes)
	s.report.add(&s.data, s.stores, outcomes)
	return err
}

func (s *corpusSession) startAll(ctx context.Context) error {
	profiling := s.flags.CPUProfile != ""
	for role, enabled := range [numStores]bool{
		varveStore: true, peerStore: !s.flags.NoPeer && !s.data.NoPeer && !profiling,
		baselineStore: s.flags.Baseline != "" && !profiling,
	} {
		if !enabled {
			continue
		}
		source := filepath.Join(s.flags.Dir, s.data.Name, "varve")
		if role == peerStore {
			source = filepath.Join(s.flags.Dir, s.data.Name, "peer")
		}
		if err := copyData(filepath.Join(s.dir, storeNames[role]), source); err != nil {
			return err
		}
		if err := s.start(ctx, role); err != nil {
			return err
		}
		p := s.stores[role]
		fmt.Fprintf(s.log, "%s (PID %d) serves %s at %s; the data ends at %d\n",
			storeNames[role], p.cmd.Process.Pid, s.data.Name, p.target.QueryURL, s.data.End.Unix())
	}
	return nil
}

// start starts a store, replacing its process if it has one, and waits for its startup work to end.
func (s *corpusSession) start(ctx context.Context, role int) (err error) {
	if p := s.stores[role]; p != nil {
		p.kill()
	}
	dir, binary := filepath.Join(s.dir, storeNames[role]), s.flags.Bin["varve"]
	if role == baselineStore {
		binary = s.flags.Baseline
	}
	if role == peerStore {
		s.stores[role], err = s.data.startPeer(ctx, s.flags, dir)
	} else {
		s.stores[role], err = s.data.startVarve(ctx, s.flags, binary, dir, "--compactor.interval=24h")
	}
	for last := time.Duration(0); err == nil; {
		const poll = 100 * time.Millisecond
		var used time.Duration
		if used, err = s.stores[role].cpu(); err != nil || used-last < poll/10 {
			break
		}
		last, err = used, sleep(ctx, poll)
	}
	return err
}

func (s *corpusSession) close() error {
	s.client.CloseIdleConnections()
	for _, p := range s.stores {
		if p != nil {
			p.kill()
		}
	}
	return os.RemoveAll(s.dir)
}

// compare measures req on every store and compares the results with Varve's.
func (s *corpusSession) compare(ctx context.Context, req corpusRequest) (o outcome, err error) {
	o.corpusRequest = req
	var results [numStores]*queryData
	for role, p := range s.stores {
		if p == nil {
			continue
		}
		var body []byte
		if role == varveStore {
			body, err = s.measureVarve(ctx, &o)
		} else {
			o.costs[role], body = s.measure(ctx, p, req)
		}
		if err = errors.Join(err, ctx.Err()); err != nil {
			return o, err
		}
		if failure := o.costs[role].err; failure != nil {
			o.notes = append(o.notes, fmt.Sprintf("%s failed: %.200v", storeNames[role], failure))
			err = s.start(ctx, role) // It may have crashed, or still be working on the query.
		} else {
			results[role], err = parseResult(body)
		}
		if err != nil {
			return o, fmt.Errorf("%s: %w", storeNames[role], err)
		}
	}
	if r := results[varveStore]; r != nil {
		o.points, _ = r.summary()
		o.notes = append(o.notes, checkResults(results, req.exact)...)
	}
	return o, nil
}

// measureVarve measures a request like measure, and also records Varve's fallbacks and memory in o.
func (s *corpusSession) measureVarve(ctx context.Context, o *outcome) (body []byte, err error) {
	if o.rangeName == yearRange { // A used process would hide the query's memory in the heap that it has retained.
		if err := s.start(ctx, varveStore); err != nil {
			return nil, err
		}
	}
	p := s.stores[varveStore]
	proc := fmt.Sprintf("/proc/%d/", p.cmd.Process.Pid)
	if err := os.WriteFile(proc+"clear_refs", []byte("5"), 0); err != nil { // resets the peak to the current RSS
		return nil, err
	}
	idle, fallbacks := peakRSS(proc+"status"), s.fallbacks(ctx)
	o.costs[varveStore], body = s.measure(ctx, p, o.corpusRequest)
	if o.fallback = s.fallbacks(ctx) > fallbacks; o.rangeName == yearRange {
		o.memory = max(0, peakRSS(proc+"status")-idle)
	}
	return body, nil
}

// fallbacks returns Varve's count of fallbacks to the Prometheus engine. The report notes if the metric is missing.
func (s *corpusSession) fallbacks(ctx context.Context) float64 {
	n, err := sumMetrics(ctx, s.stores[varveStore].target.History.MetricsURL, []string{"varve_query_fallbacks_total"})
	s.report.countsFallbacks = s.report.countsFallbacks || err == nil
	return n
}

// measure returns the mean cost of req on warm caches, except the results cache, and the last response.
func (s *corpusSession) measure(ctx context.Context, p *instance, req corpusRequest) (cost, []byte) {
	first, body := s.send(ctx, p, req, false)
	// A long query gains little from a warm-up, except that the process has just been restarted for a year.
	if first.err != nil || s.flags.MinCPU == 0 || first.cpu > 500*time.Millisecond && req.rangeName != yearRange {
		return first, body
	}
	total, n := cost{ran: true}, time.Duration(0)
	for ; total.cpu < s.flags.MinCPU && n < 20; n++ {
		var c cost
		if c, body = s.send(ctx, p, req, false); c.err != nil {
			return c, nil
		}
		total.cpu, total.wall = total.cpu+c.cpu, total.wall+c.wall
	}
	total.cpu, total.wall = total.cpu/n, total.wall/n
	return total, body
}

// send runs req once.
func (s *corpusSession) send(ctx context.Context, p *instance, req corpusRequest, useCache bool) (cost, []byte) {
	ctx, cancel := context.WithTimeout(ctx, s.flags.Timeout)
	defer cancel()
	header := http.Header{}
	if !useCache {
		header.Set("Cache-Control", "no-store")
	}
	params := maps.Clone(req.params)
	p.target.addQueryParams(params)
	before, err := p.cpu()
	resp, err2 := fetch(ctx, s.client, p.target.QueryURL+req.path+"?"+params.Encode(), header)
	after, err3 := p.cpu()
	if errors.Is(err2, context.DeadlineExceeded) {
		err2 = fmt.Errorf("timeout after %v", s.flags.Timeout)
	}
	return cost{ran: true, cpu: max(0, after-before), wall: resp.Latency, err: cmp.Or(err, err2, err3)}, resp.Body
}

// measureRefresh loads the panels of refreshRange with the cache on, writes one step of new samples, and loads them
// again one step later.
func (s *corpusSession) measureRefresh(ctx context.Context, queries []corpusQuery, outcomes []outcome) error {
	d, step := &s.data, dashboardRanges[refreshRange].step
	for load, end := range []time.Time{d.End, d.End.Add(step)} {
		requests, err := d.requests(queries, refreshRange, end)
		if err != nil {
			return err
		}
		for _, req := range requests {
			i := slices.IndexFunc(outcomes, func(o outcome) bool {
				return o.rangeName == refreshRange && o.set == req.set && o.Name == req.Name
			})
			if i < 0 {
				return nil // refreshRange was not requested.
			}
			if req.Kind != "panel" || outcomes[i].costs[varveStore].err != nil {
				continue
			}
			c, _ := s.send(ctx, s.stores[varveStore], req, true)
			if c.err != nil {
				return fmt.Errorf("refresh %q: %w", req.Name, c.err)
			}
			outcomes[i].refresh[load] = c.cpu
		}
		for replica := 0; load == 0 && replica < 2; replica++ {
			set, err := d.generate(replica, end.UnixMilli(), end.Add(step).UnixMilli())
			if err == nil {
				err = sendSeries(ctx, s.stores[varveStore], withReplica(set, replicaNames[replica]))
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// profile repeats the requests while Varve records a CPU profile. A first pass warms the caches.
func (s *corpusSession) profile(ctx context.Context, requests []corpusRequest) error {
	p, done := s.stores[varveStore], make(chan error, 1)
	for _, req := range requests {
		s.send(ctx, p, req, false)
	}
	go func() {
		url := fmt.Sprintf("%s?seconds=%.0f", p.target.ProfileURL, s.flags.ProfileDuration.Seconds())
		done <- download(ctx, url, s.flags.CPUProfile)
	}()
	n := 0
	for ; len(done) == 0; n++ {
		req := requests[n%len(requests)]
		if c, _ := s.send(ctx, p, req, false); c.err != nil {
			return fmt.Errorf("query %q over %s: %w", req.Name, req.rangeName, c.err)
		}
	}
	fmt.Fprintf(s.log, "profiled %d runs of %d queries\n", n, len(requests))
	return <-done
}
