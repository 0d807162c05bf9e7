package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

type isolationFlags struct {
	Target   string            `name:"target" default:"benchmarks/targets/varve.yaml" help:"Target file."`
	Bin      map[string]string `name:"bin" help:"Override a target's binary: name=path."`
	Args     []string          `name:"arg" default:"--memory.limit=2GiB" help:"Further arguments for the target."`
	Duration time.Duration     `name:"duration" default:"10s" help:"How long to measure each flood."`
	Run      string            `name:"run" help:"Regular expression that selects floods by name."`
	Flood    string            `name:"flood" hidden:"" help:"Send this floodJob instead of measuring."`
}

// flood is what the noisy tenant does. Each of its connections calls request in a loop.
type flood struct {
	name        string
	connections int
	request     func(context.Context) error
}

// isolationRun drives two tenants with the same hour of data: "noisy" floods, and "quiet" is measured.
type isolationRun struct {
	target *target
	load   *load
	client *http.Client
	ids    atomic.Int64 // Makes series and queries distinct.
}

func newIsolationRun(t *target) *isolationRun {
	return &isolationRun{target: t, client: &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 256}}}
}

// isolation prints the query latency and the failed requests of one tenant during each flood by another.
func isolation(ctx context.Context, f isolationFlags, w io.Writer) (err error) {
	if f.Flood != "" {
		return sendFlood(ctx, f.Flood, w)
	}
	selected, err := regexp.Compile(f.Run)
	if err != nil {
		return err
	}
	t, err := readTarget(f.Target, f.Bin)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "isolation-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	ports, err := freePorts()
	if err != nil {
		return err
	}
	t.Args = append(t.Args, f.Args...)
	p, err := startProcess(ctx, t.expand(dir, ".", ports), dir, "", time.Minute)
	if err != nil {
		return err
	}
	defer p.kill()
	r := newIsolationRun(p.target)
	if err := r.fill(ctx); err != nil {
		return err
	}
	fmt.Fprint(w, "| flood | its requests/s | server cores | p50, ms | p99, ms | p99 ratio | failed queries | ",
		"failed writes |\n| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |\n")
	var baseline time.Duration
	for _, fl := range r.floods() {
		if fl.connections > 0 && !selected.MatchString(fl.name) {
			continue
		}
		m, err := r.measure(ctx, p, fl, f.Duration)
		if err != nil {
			return fmt.Errorf("%s: %w", fl.name, err)
		}
		p99 := quantile(m.queries.latency, .99)
		if baseline == 0 {
			baseline = p99
		}
		fmt.Fprintf(w, "| %s | %.0f | %.1f | %.2f | %.2f | %.1f | %s | %s |\n", fl.name, m.floodRate, m.cores,
			1000*quantile(m.queries.latency, .5).Seconds(), 1000*p99.Seconds(), p99.Seconds()/baseline.Seconds(),
			m.queries, m.writes)
	}
	return nil
}

func (r *isolationRun) fill(ctx context.Context) (err error) {
	f := runFlags{Series: 10_000, Profile: "default-25", Rounds: 240, Interval: 15 * time.Second, Batch: 2000, Seed: 1}
	if r.load, err = newLoad(f, remotewrite.Protocol2, time.Now()); err != nil {
		return err
	}
	for _, name := range []string{"noisy", "quiet"} {
		s := newSender(r.target.WriteURL, r.load.protocol, 2)
		s.headers.Set(tenant.Header, name)
		_, sendErr := s.send(ctx, append([][]request{r.load.firstRound}, r.load.rounds...)...)
		s.close()
		err = errors.Join(err, sendErr)
	}
	r.load.firstRound, r.load.rounds = nil, nil
	return err
}

const smallQuery = `avg by (gpu) (DCGM_FI_DEV_POWER_USAGE{node="{{node}}"})`

func (r *isolationRun) floods() []flood {
	queries := func(expr string) func(context.Context) error {
		return func(ctx context.Context) error { return r.query(ctx, "noisy", expr) }
	}
	const headers = " HTTP/1.1\r\nHost: varve\r\n" + tenant.Header + ": noisy\r\n"
	unread := "GET " + r.path(`{__name__=~"DCGM.+"}`) + headers + "\r\n"
	unfinished := "POST /api/v1/write" + headers + "Content-Length: 16000000\r\n\r\n" + strings.Repeat("x", 15<<20)
	return []flood{
		{name: "none"},
		{"heavy queries", 64, queries(`max(quantile_over_time(0.9, DCGM_FI_DEV_POWER_USAGE[30m]))`)},
		{"small queries", 64, queries(smallQuery)},
		{"unread responses", 64, func(ctx context.Context) error { return r.stall(ctx, unread) }},
		{"unfinished writes", 128, func(ctx context.Context) error { return r.stall(ctx, unfinished) }},
		{"new series", 16, func(ctx context.Context) error { return r.write(ctx, "noisy", 0, 2000) }},
	}
}

// path returns the path and parameters of a range query over all data.
func (r *isolationRun) path(expr string) string {
	q := query{Query: expr, Range: time.Hour, Step: 15 * time.Second}
	path, params := q.urlFor(r.load, int(r.ids.Add(1)))
	return path + "?" + params.Encode()
}

func (r *isolationRun) query(ctx context.Context, name, expr string) error {
	header := http.Header{"Cache-Control": {"no-store"}, "Accept-Encoding": {"identity"}, tenant.Header: {name}}
	resp, err := fetch(ctx, r.client, r.target.QueryURL+r.path(expr), header)
	if err == nil && !bytes.Contains(resp.Body, []byte(`"values"`)) {
		return errors.New("empty result")
	}
	return err
}

// write sends a sample for each of the given numbers of existing and new series. It does not retry.
func (r *isolationRun) write(ctx context.Context, name string, existing, created int) error {
	enc, now := remotewrite.NewEncoder(remotewrite.Protocol1), time.Now().UnixMilli()
	for i := range existing + created {
		id := -int64(i)
		if i >= existing {
			id = r.ids.Add(1)
		}
		enc.Series(series.FromStrings("__name__", "written", "id", strconv.FormatInt(id, 10)))
		enc.Sample(0, now, 1)
	}
	s := newSender(r.target.WriteURL, remotewrite.Protocol1, 0)
	s.headers.Set(tenant.Header, name)
	status, message, err := s.postOnce(ctx, r.client, enc.Snappy())
	if err == nil && status/100 != 2 {
		return fmt.Errorf("status %d: %s", status, message)
	}
	return err
}

// stall sends raw bytes, and then holds the connection for five seconds without reading from it.
func (r *isolationRun) stall(ctx context.Context, text string) error {
	conn, err := net.Dial("tcp", strings.TrimPrefix(r.target.QueryURL, "http://"))
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	_, err = io.Copy(conn, io.LimitReader(strings.NewReader(text), int64(len(text)))) // Avoids a copy of all of text.
	return errors.Join(err, sleep(ctx, 5*time.Second))
}

type isolationResult struct {
	queries, writes  outcomes
	floodRate, cores float64
}

// floodJob tells a child process which flood to send.
type floodJob struct {
	Name               string
	QueryURL, WriteURL string
	From, To           int64
	Nodes              []string
}

// startFlood sends a flood from a process of the lowest priority. In the harness, it would delay the measured requests
// on the client side, which a sender on another machine cannot do. stop returns the requests sent per second.
func (r *isolationRun) startFlood(ctx context.Context, name string) (stop func() (float64, error), err error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	job, err := json.Marshal(floodJob{name, r.target.QueryURL, r.target.WriteURL, r.load.from, r.load.to, r.load.nodes})
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	cmd := exec.CommandContext(ctx, "chrt", "--idle", "0", self, "isolation", "--flood", string(job))
	cmd.Stdout, cmd.Stderr = &out, os.Stderr
	return func() (float64, error) {
		if err := errors.Join(cmd.Process.Signal(os.Interrupt), cmd.Wait()); err != nil {
			return 0, err
		}
		return strconv.ParseFloat(out.String(), 64)
	}, cmd.Start()
}

// sendFlood runs a floodJob until ctx is done, and prints the requests sent per second.
func sendFlood(ctx context.Context, text string, w io.Writer) error {
	var job floodJob
	if err := json.Unmarshal([]byte(text), &job); err != nil {
		return err
	}
	r := newIsolationRun(&target{QueryURL: job.QueryURL, WriteURL: job.WriteURL})
	r.load = &load{from: job.From, to: job.To, nodes: job.Nodes}
	floods := r.floods()
	fl := floods[slices.IndexFunc(floods, func(fl flood) bool { return fl.name == job.Name })]
	var flooders sync.WaitGroup
	var sent atomic.Int64
	start := time.Now()
	for range fl.connections {
		flooders.Go(func() {
			for ; ctx.Err() == nil; sent.Add(1) {
				_ = fl.request(ctx) // The flood is expected to be rejected.
			}
		})
	}
	<-ctx.Done()
	_, err := fmt.Fprint(w, float64(sent.Load())/time.Since(start).Seconds())
	flooders.Wait()
	return err
}

// measure runs a flood for a second, and then measures for the given duration while it continues.
func (r *isolationRun) measure(
	ctx context.Context, p *process, fl flood, duration time.Duration,
) (m isolationResult, err error) {
	stop, err := r.startFlood(ctx, fl.name)
	if err != nil {
		return m, err
	}
	defer func() {
		rate, stopErr := stop()
		m.floodRate, err = rate, errors.Join(err, stopErr)
	}()
	small := func() error { return r.query(ctx, "quiet", smallQuery) }
	repeat(time.Second, 10*time.Millisecond, small)
	before, err := p.usage()
	if err != nil {
		return m, err
	}
	start := time.Now()
	var writer sync.WaitGroup
	writer.Go(func() {
		m.writes = repeat(duration, 100*time.Millisecond, func() error { return r.write(ctx, "quiet", 490, 10) })
	})
	m.queries = repeat(duration, 10*time.Millisecond, small)
	writer.Wait()
	after, err := p.usage()
	m.cores = (after.CPU - before.CPU).Seconds() / time.Since(start).Seconds()
	return m, errors.Join(err, ctx.Err())
}

type outcomes struct {
	latency []time.Duration // Of all requests.
	failed  int
}

func (o outcomes) String() string { return fmt.Sprintf("%d of %d", o.failed, len(o.latency)) }

// repeat calls f at a fixed interval, without waiting for earlier calls, so that a stall affects all that it should.
func repeat(duration, interval time.Duration, f func() error) (o outcomes) {
	var wg sync.WaitGroup
	var mu sync.Mutex
	for i, first := time.Duration(0), time.Now(); i < duration; i += interval {
		time.Sleep(time.Until(first.Add(i)))
		wg.Go(func() {
			start := time.Now()
			err := f()
			elapsed := time.Since(start)
			mu.Lock()
			defer mu.Unlock()
			if o.latency = append(o.latency, elapsed); err != nil {
				o.failed++
			}
		})
	}
	wg.Wait()
	return o
}
