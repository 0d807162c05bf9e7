package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

const (
	// floodEnv holds a floodJob. It makes the harness send that flood instead of running a command.
	floodEnv = "VARVE_BENCH_FLOOD"

	// noisyTenant floods the store. The default tenant, which has the same data, is measured.
	noisyTenant = "noisy"

	smallQuery    = `avg by (gpu) (DCGM_FI_DEV_POWER_USAGE{node="$node"})`
	heavyQuery    = `max(quantile_over_time(0.9, DCGM_FI_DEV_POWER_USAGE[30m]))`
	writtenMetric = "written"
)

// flood is what the noisy tenant does. Each of its connections calls request in a loop.
type flood struct {
	name        string
	connections int
	request     func(context.Context, *tenantClient) error
}

func allFloods() []flood {
	const headers = " HTTP/1.1\r\nHost: varve\r\n" + tenant.Header + ": " + noisyTenant + "\r\n"
	// The body stops short of its Content-Length, so the server keeps waiting for the rest.
	// That length is just below the default body limit of 16 MiB, so the request is not rejected as too large.
	unfinished := "POST /api/v1/write" + headers + "Content-Length: 16000000\r\n\r\n" + strings.Repeat("x", 15<<20)
	return []flood{
		{name: "none"},
		{name: "heavy queries", connections: 64, request: func(ctx context.Context, c *tenantClient) error {
			return c.panel(ctx, heavyQuery)
		}},
		{name: "small queries", connections: 64, request: func(ctx context.Context, c *tenantClient) error {
			return c.panel(ctx, smallQuery)
		}},
		{name: "unread responses", connections: 64, request: func(ctx context.Context, c *tenantClient) error {
			req := c.bind(`{__name__=~"DCGM.+"}`)
			return c.stall(ctx, "GET "+req.path+"?"+req.params.Encode()+headers+"\r\n")
		}},
		{name: "unfinished writes", connections: 128, request: func(ctx context.Context, c *tenantClient) error {
			return c.stall(ctx, unfinished)
		}},
		{name: "new series", connections: 16, request: func(ctx context.Context, c *tenantClient) error {
			const existing, created = 0, 2000
			return c.push(ctx, existing, created)
		}},
	}
}

// tenantClient sends the requests of one tenant. It is safe for concurrent use.
type tenantClient struct {
	endpoint
	dashboard dashboard
	nodes     int
	// sequence spreads queries over the nodes, and makes new series and timestamps distinct.
	sequence atomic.Int64
	start    int64 // Unix milliseconds; the timestamp of a write is start plus its number
	writes   atomic.Int64
}

func newTenantClient(e endpoint, d dashboard, nodes int) *tenantClient {
	c := &tenantClient{endpoint: e, dashboard: d, nodes: nodes, start: time.Now().UnixMilli()}
	c.sequence.Store(time.Now().UnixNano())
	return c
}

func (c *tenantClient) bind(expr string) request {
	d := c.dashboard
	d.node = nodeName(int(c.sequence.Add(1) % int64(c.nodes)))
	return query{Kind: "panel", Query: expr}.bind(d)
}

// panel runs a range query over all data.
func (c *tenantClient) panel(ctx context.Context, expr string) error {
	body, err := c.query(ctx, c.bind(expr))
	if err != nil {
		return err
	}
	if !bytes.Contains(body, []byte(`"values"`)) {
		return errors.New("empty result")
	}
	return nil
}

// push writes a sample for each of the given numbers of existing and new series. It does not retry.
func (c *tenantClient) push(ctx context.Context, existing, created int) error {
	enc := remotewrite.NewEncoder(c.protocol)
	t := c.start + c.writes.Add(1)
	for i := range existing + created {
		id := int64(i)
		if i >= existing {
			id = c.sequence.Add(1)
		}
		enc.Series(series.FromStrings("__name__", writtenMetric, "id", strconv.FormatInt(id, 10)))
		enc.Sample(0, t, 1)
	}
	return c.post(ctx, enc.Snappy())
}

// stall sends raw bytes, and then holds the connection for five seconds without reading from it.
func (c *tenantClient) stall(ctx context.Context, text string) error {
	conn, err := net.Dial("tcp", strings.TrimPrefix(c.queryURL, "http://"))
	if err != nil {
		return err
	}
	defer conn.Close()
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	defer stop()
	_, err = io.Copy(conn, io.LimitReader(strings.NewReader(text), int64(len(text)))) // Avoids a copy of all of text.
	return errors.Join(err, loop.Sleep(ctx, 5*time.Second))
}

func newFloodTable() table {
	return newTable("Store", "Flood", "Its requests/s", "Server cores", "Query p50, ms", "p99, ms", "Failed queries",
		"Failed writes", "Lost samples")
}

// measureFloods gives the noisy tenant its data, and adds one row for each flood.
func (r *runner) measureFloods(ctx context.Context) error {
	s := r.store
	if err := requireKinds([]*target{s.target}, varveKind); err != nil {
		return err
	}
	if err := r.stream.newStream(s.as(noisyTenant)).sendUntil(ctx, r.stream.round); err != nil {
		return err
	}
	for _, f := range allFloods() {
		if err := r.measureFlood(ctx, s, f.name); err != nil {
			return fmt.Errorf("flood %q: %w", f.name, err)
		}
	}
	return nil
}

// measureFlood sends 100 small queries and 10 writes per second during a flood, and then counts the written samples.
func (r *runner) measureFlood(ctx context.Context, s *store, name string) error {
	const existing, created = 490, 10
	d := r.stream.dashboard(r.stream.round)
	job := floodJob{
		Name: name, WriteURL: s.writeURL, QueryURL: s.queryURL, Protocol: s.protocol,
		End: d.end, Length: d.length, Step: d.step, Nodes: r.stream.nodes,
	}
	stop, err := startFlood(ctx, job)
	if err != nil {
		return err
	}
	quiet := newTenantClient(s.endpoint, d, r.stream.nodes)
	small := func() error { return quiet.panel(ctx, smallQuery) }
	repeat(r.FloodDuration/10, 10*time.Millisecond, small) // Let the flood build up.

	var queries, writes attempts
	start := time.Now()
	u, err := s.during(func() error {
		var writer sync.WaitGroup
		writer.Go(func() {
			writes = repeat(r.FloodDuration, 100*time.Millisecond, func() error { return quiet.push(ctx, existing, created) })
		})
		queries = repeat(r.FloodDuration, 10*time.Millisecond, small)
		writer.Wait()
		return ctx.Err()
	})
	cores := u.cpu.Seconds() / time.Since(start).Seconds()
	rate, stopErr := stop()
	if err := errors.Join(err, stopErr); err != nil {
		return err
	}

	stored, err := quiet.countSamples(ctx, writtenMetric, quiet.start+1, quiet.start+quiet.writes.Load())
	if err != nil {
		return err
	}
	// This includes failed writes, so their samples count as lost unless they were stored.
	sent := len(writes.latencies) * (existing + created)
	r.report.floods.add(s.name, name, rate, cores, milliseconds(quantile(queries.latencies, 0.5)),
		milliseconds(quantile(queries.latencies, 0.99)), queries, writes, sent-stored)
	return nil
}

// floodJob tells a child process which flood to send.
type floodJob struct {
	Name               string
	WriteURL, QueryURL string
	Protocol           remotewrite.Protocol
	End                time.Time
	Length, Step       time.Duration
	Nodes              int
}

// startFlood sends a flood from a child process of the lowest priority. Sent from this process, the flood would delay
// the measured requests on the client side, which a sender on another machine cannot do. stop returns the requests sent
// per second.
func startFlood(ctx context.Context, job floodJob) (stop func() (float64, error), err error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	text, err := json.Marshal(job)
	if err != nil {
		return nil, err
	}
	cmd := exec.CommandContext(ctx, self)
	cmd.Env = append(os.Environ(), floodEnv+"="+string(text))
	cmd.Stderr = os.Stderr
	pipe, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	out := bufio.NewReader(pipe)
	if err := lowerPriority(cmd.Process.Pid, out); err != nil {
		return nil, errors.Join(fmt.Errorf("start flood with chrt: %w", err), cmd.Process.Kill(), cmd.Wait())
	}
	return func() (rate float64, err error) {
		defer func() {
			_ = cmd.Process.Kill() // At its priority, exiting could take long.
			_ = cmd.Wait()
		}()
		if err := cmd.Process.Signal(os.Interrupt); err != nil {
			return 0, err
		}
		_, err = fmt.Fscan(out, &rate)
		return rate, err
	}, nil
}

// lowerPriority gives the flood process the lowest priority once it has printed its first line to out. At that
// priority, starting could take longer than the measurement.
func lowerPriority(pid int, out *bufio.Reader) error {
	if _, err := out.ReadString('\n'); err != nil {
		return err
	}
	return exec.Command("chrt", "--idle", "--all-tasks", "--pid", "0", strconv.Itoa(pid)).Run()
}

// sendFlood prints a line, runs a floodJob until ctx is done, and prints the requests sent per second.
func sendFlood(ctx context.Context, text string, w io.Writer) error {
	var job floodJob
	if err := json.Unmarshal([]byte(text), &job); err != nil {
		return err
	}
	d := dashboard{end: job.End, length: job.Length, step: job.Step}
	noisy := newTenantClient(newEndpoint(job.WriteURL, job.QueryURL, nil).as(noisyTenant), d, job.Nodes)
	noisy.protocol = job.Protocol
	floods := allFloods()
	f := floods[slices.IndexFunc(floods, func(f flood) bool { return f.name == job.Name })]
	fmt.Fprintln(w, "started")
	var sent atomic.Int64
	start := time.Now()
	for range f.connections {
		go func() {
			for ctx.Err() == nil {
				_ = f.request(ctx, noisy) // The flood is expected to be rejected.
				sent.Add(1)
			}
		}()
	}
	<-ctx.Done()
	_, err := fmt.Fprintln(w, float64(sent.Load())/time.Since(start).Seconds())
	return err
}

type attempts struct {
	latencies []time.Duration // of all requests
	failed    int
}

func (a attempts) String() string { return fmt.Sprintf("%d of %d", a.failed, len(a.latencies)) }

// repeat calls f at a fixed interval, without waiting for earlier calls. Otherwise, a stall of the store would count
// as one slow request, however many were due in the meantime (coordinated omission).
func repeat(duration, interval time.Duration, f func() error) (a attempts) {
	var wg sync.WaitGroup
	var mu sync.Mutex
	first := time.Now()
	for offset := time.Duration(0); offset < duration; offset += interval {
		time.Sleep(time.Until(first.Add(offset)))
		wg.Go(func() {
			start := time.Now()
			err := f()
			elapsed := time.Since(start)
			mu.Lock()
			defer mu.Unlock()
			a.latencies = append(a.latencies, elapsed)
			if err != nil {
				a.failed++
			}
		})
	}
	wg.Wait()
	return a
}
