package main

import (
	"container/heap"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"golang.org/x/time/rate"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

type loadCommand struct {
	fleetFlags     `embed:""`
	URL            string        `default:"http://127.0.0.1:9433/api/v1/write" help:"Remote-write endpoint."`
	AllowRemote    bool          `help:"Allow a non-loopback URL."`
	Protocol       string        `default:"1.0" enum:"1.0,2.0" help:"Remote write protocol: ${enum}."`
	From           string        `default:"now" help:"First timestamp: now, an offset such as -14d, or RFC 3339. Past samples are sent as fast as possible."`
	To             string        `placeholder:"TIME" help:"Last timestamp. By default, continue in real time."`
	Duration       string        `placeholder:"DURATION" help:"Stop after this wall-clock duration, such as 5m."`
	Samples        int64         `help:"Stop after about this many samples."`
	Rate           float64       `help:"Maximum samples per second; 0 for no limit."`
	HAPairs        bool          `help:"Send every series from both replicas of a Prometheus HA pair."`
	Concurrency    int           `default:"4" help:"Number of concurrent senders, sharded by target."`
	SamplesPerSend int           `default:"2000" help:"Samples per request."`
	Deadline       time.Duration `default:"5s" help:"Maximum time to wait for a full batch."`
	Skew           time.Duration `default:"10m" help:"Maximum difference in sample time between senders."`
	Tenant         string        `help:"Value of X-Scope-OrgID."`
	Timeout        time.Duration `default:"30s" help:"Request timeout."`
	NoMetadata     bool          `help:"Do not send metric metadata."`
	NoRetry        bool          `help:"Count failed requests as rejected instead of retrying."`
	DryRun         bool          `help:"Generate and encode requests without sending them."`
	JSON           bool          `name:"json" help:"Print the report as JSON."`
	Progress       time.Duration `default:"10s" help:"Progress logging interval; 0 to disable."`

	cliutil.ClientFlags
}

// Run sends samples until it reaches --to, --duration or --samples, or ctx is canceled.
func (c *loadCommand) Run(ctx context.Context, stdout io.Writer) error {
	l, err := c.prepare(time.Now())
	if err != nil {
		return err
	}
	if limit, err := parseDuration(c.Duration); err != nil {
		return fmt.Errorf("--duration: %w", err)
	} else if limit > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, limit)
		defer cancel()
	}
	report := l.run(ctx)
	if c.JSON {
		enc := json.NewEncoder(stdout)
		enc.SetIndent("", "  ")
		return enc.Encode(report)
	}
	_, err = io.WriteString(stdout, report.text())
	return err
}

// load is one run of the load command.
type load struct {
	cmd     *loadCommand
	fleet   *fleet.Fleet
	from    int64
	to      int64 // 0 if unbounded
	limiter *rate.Limiter
	barrier *skewBarrier
	stats   *stats
	client  *http.Client
}

func (c *loadCommand) prepare(now time.Time) (*load, error) {
	switch {
	case c.Concurrency < 1 || c.Concurrency > 1024:
		return nil, fmt.Errorf("invalid --concurrency %d: must be 1 to 1024", c.Concurrency)
	case c.SamplesPerSend < 1:
		return nil, fmt.Errorf("invalid --samples-per-send %d: must be at least 1", c.SamplesPerSend)
	}
	if err := checkURL(c.URL, c.AllowRemote); err != nil {
		return nil, fmt.Errorf("--url: %w", err)
	}
	f, err := c.build(now)
	if err != nil {
		return nil, err
	}
	l := &load{cmd: c, fleet: f, stats: newStats(), barrier: newSkewBarrier(c.Concurrency, c.Skew.Milliseconds())}
	from, err := parseTime(c.From, now)
	if err != nil {
		return nil, fmt.Errorf("--from: %w", err)
	}
	if from.Before(fleet.Epoch().AddDate(0, 0, 1)) {
		return nil, fmt.Errorf("invalid --from %s: must be at least a day after the simulation epoch (%s)",
			from.Format(time.RFC3339), fleet.Epoch().Format(time.DateOnly))
	}
	l.from = from.UnixMilli()
	if c.To != "" {
		to, err := parseTime(c.To, now)
		if err != nil {
			return nil, fmt.Errorf("--to: %w", err)
		}
		l.to = to.UnixMilli()
	}
	if c.Rate > 0 {
		l.limiter = rate.NewLimiter(rate.Limit(c.Rate), max(c.SamplesPerSend*2, int(c.Rate/10)))
	}
	tlsConfig, err := c.TLSConfig()
	if err = errors.Join(err, c.Authorize(&http.Request{Header: http.Header{}})); err != nil {
		return nil, err
	}
	l.client = &http.Client{
		Timeout: c.Timeout,
		Transport: &http.Transport{
			MaxIdleConnsPerHost: c.Concurrency, MaxConnsPerHost: c.Concurrency, DisableCompression: true,
			TLSClientConfig: tlsConfig,
		},
	}
	return l, nil
}

// shutdownTimeout is how long in-flight requests may continue after the run ends.
const shutdownTimeout = 5 * time.Second

func (l *load) run(ctx context.Context) report {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// Let in-flight requests outlive ctx so that their outcome can be counted.
	reqCtx, abort := context.WithCancel(context.WithoutCancel(ctx))
	defer abort()
	defer context.AfterFunc(ctx, l.barrier.stop)()
	defer context.AfterFunc(ctx, func() {
		timer := time.AfterFunc(shutdownTimeout, abort)
		context.AfterFunc(reqCtx, func() { timer.Stop() })
	})()
	start := time.Now()
	var wg sync.WaitGroup
	for i := range l.cmd.Concurrency {
		s := l.newSender(reqCtx, i)
		wg.Go(func() {
			defer l.barrier.finish(i)
			if err := s.run(ctx); err != nil && ctx.Err() == nil {
				cancel(err)
			}
		})
	}
	stop := make(chan struct{})
	var progressWG sync.WaitGroup
	progressWG.Go(func() { l.progress(stop, start) })
	wg.Wait()
	close(stop)
	progressWG.Wait()
	l.client.CloseIdleConnections()
	r := l.stats.report(time.Since(start))
	cause := context.Cause(ctx)
	if cause != nil && !errors.Is(cause, context.Canceled) && !errors.Is(cause, context.DeadlineExceeded) {
		r.Stopped = cause.Error()
	}
	return r
}

func (l *load) progress(stop <-chan struct{}, start time.Time) {
	if l.cmd.Progress <= 0 {
		return
	}
	tick := time.NewTicker(l.cmd.Progress)
	defer tick.Stop()
	for {
		select {
		case <-stop:
			return
		case <-tick.C:
			r := l.stats.report(time.Since(start))
			slog.Info("load progress", "samples", r.Sent, "per_second", int(r.PerSecond), "rejected", r.Rejected,
				"retries", r.Retries, "sample_time", formatMillis(l.barrier.slowest()))
		}
	}
}

// sender scrapes a shard of the targets in time order and sends one request at a time.
type sender struct {
	load       *load
	reqCtx     context.Context // for HTTP requests; outlives ctx by shutdownTimeout
	id         int
	protocol   remotewrite.Protocol
	queue      scrapeQueue
	enc        remotewrite.Encoder
	pending    int             // samples in enc
	batchStart time.Time       // when the first pending sample was added
	err        error           // error from a flush during a scrape, which Appender methods cannot return
	ctx        context.Context // canceled when the run ends; stored for those flushes

	families     []series.Metadata // set only on the sender that sends remote write 1.0 metadata
	lastMetadata time.Time
}

func (l *load) newSender(reqCtx context.Context, id int) *sender {
	s := &sender{load: l, reqCtx: reqCtx, id: id, protocol: remotewrite.Protocol1}
	if l.cmd.Protocol == "2.0" {
		s.protocol = remotewrite.Protocol2
	}
	s.enc = remotewrite.NewEncoder(s.protocol)
	if id == 0 && s.protocol == remotewrite.Protocol1 && !l.cmd.NoMetadata {
		s.families = l.fleet.Families()
	}
	replicas := 1
	if l.cmd.HAPairs {
		replicas = 2
	}
	targets := l.fleet.Targets()
	for i := id; i < len(targets); i += l.cmd.Concurrency {
		for r := range replicas {
			scraper := l.fleet.NewScraper(&targets[i], r, l.from)
			s.queue = append(s.queue, queueItem{scraper, scraper.SentAt()})
		}
	}
	heap.Init(&s.queue)
	return s
}

// queueItem is a scraper and its next send time.
type queueItem struct {
	*fleet.Scraper
	sentAt int64
}

type scrapeQueue []queueItem

func (q scrapeQueue) Len() int           { return len(q) }
func (q scrapeQueue) Less(i, j int) bool { return q[i].sentAt < q[j].sentAt }
func (q scrapeQueue) Swap(i, j int)      { q[i], q[j] = q[j], q[i] }
func (q *scrapeQueue) Push(x any)        { *q = append(*q, x.(queueItem)) }
func (q *scrapeQueue) Pop() any          { panic("BUG: the queue never shrinks") }

func (s *sender) run(ctx context.Context) error {
	s.ctx = ctx
	var app fleet.Appender = s
	if s.protocol == remotewrite.Protocol2 && !s.load.cmd.NoMetadata {
		app = metadataSender{s}
	}
	for len(s.queue) > 0 && ctx.Err() == nil && !s.load.stats.reached(s.load.cmd.Samples) {
		next := &s.queue[0]
		switch {
		case next.sentAt == math.MaxInt64: // Every scraper has reached --to.
			return s.flush(ctx)
		case s.load.to != 0 && next.At() > s.load.to:
			next.sentAt = math.MaxInt64
			heap.Fix(&s.queue, 0)
			continue
		}
		if err := s.waitFor(ctx, next.sentAt); err != nil {
			return err
		}
		if err := s.sendMetadata(ctx); err != nil {
			return err
		}
		next.Scrape(app)
		if s.err != nil {
			return s.err
		}
		next.sentAt = max(next.SentAt(), next.sentAt)
		heap.Fix(&s.queue, 0)
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return s.flush(ctx)
}

// sendMetadata sends all metadata once a minute in separate requests, as Prometheus does with remote write 1.0.
func (s *sender) sendMetadata(ctx context.Context) error {
	const perRequest = 500
	if len(s.families) == 0 || time.Since(s.lastMetadata) < time.Minute {
		return nil
	}
	if err := s.flush(ctx); err != nil {
		return err
	}
	s.lastMetadata = time.Now()
	for chunk := range slices.Chunk(s.families, perRequest) {
		for _, m := range chunk {
			s.enc.Metadata(m)
		}
		if err := s.send(ctx); err != nil {
			return err
		}
	}
	return nil
}

// waitFor blocks until the wall clock reaches t and the other senders are within --skew of it.
func (s *sender) waitFor(ctx context.Context, t int64) error {
	for ctx.Err() == nil {
		ahead := time.Until(time.UnixMilli(t))
		if ahead <= 0 || s.load.cmd.DryRun && s.load.to != 0 {
			break
		}
		if s.pending > 0 {
			ahead = min(ahead, max(s.load.cmd.Deadline-time.Since(s.batchStart), 0))
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(ahead):
		}
		if s.pending > 0 && time.Since(s.batchStart) >= s.load.cmd.Deadline {
			if err := s.flush(ctx); err != nil {
				return err
			}
		}
	}
	// Flush before blocking, so that pending samples do not fall behind those of other senders.
	if !s.load.barrier.tryAdvance(s.id, t) {
		if err := s.flush(ctx); err != nil {
			return err
		}
		s.load.barrier.wait(s.id, t)
	}
	return ctx.Err()
}

// Sample implements fleet.Appender.
func (s *sender) Sample(ls series.LabelBytes, st, t int64, v float64) {
	s.startSample()
	s.enc.Series(ls)
	s.enc.Sample(st, t, v)
}

// Histogram implements fleet.Appender.
func (s *sender) Histogram(ls series.LabelBytes, st, t int64, h *histogram.Histogram) {
	s.startSample()
	s.enc.Series(ls)
	s.enc.Histogram(series.Histogram{ST: st, T: t, H: h})
}

// Exemplar implements fleet.Appender.
func (s *sender) Exemplar(ls series.LabelBytes, t int64, v float64) {
	s.enc.Exemplar(series.Exemplar{Labels: ls, T: t, V: v})
}

// startSample flushes the request if it is full. Flushing before a sample, rather than after it, keeps the sample's
// exemplars and metadata in the same request.
func (s *sender) startSample() {
	if s.pending >= s.load.cmd.SamplesPerSend && s.err == nil {
		s.err = s.flush(s.ctx)
	}
	if s.pending == 0 {
		s.batchStart = time.Now()
	}
	s.pending++
}

// metadataSender attaches metadata to every series, for remote write 2.0.
type metadataSender struct{ *sender }

// Metadata implements the optional method of fleet.Appender.
func (d metadataSender) Metadata(m series.Metadata) { d.enc.Metadata(m) }
