package main

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/exp/api/remote"
	"github.com/prometheus/prometheus/model/histogram"
	"golang.org/x/time/rate"

	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
)

type loadCommand struct {
	fleetFlags     `embed:""`
	URL            string `default:"http://127.0.0.1:9433/api/v1/write" help:"Remote-write endpoint."`
	AllowRemote    bool   `help:"Allow a non-loopback URL."`
	From           string `default:"now" help:"First timestamp: now, an offset such as -14d, or RFC 3339. Past samples are sent as fast as possible."`
	To             string `placeholder:"TIME" help:"Last timestamp. By default, continue in real time."`
	HAPairs        bool   `help:"Send every series from both replicas of a Prometheus HA pair."`
	Concurrency    int    `default:"4" help:"Number of concurrent senders, sharded by target."`
	SamplesPerSend int    `default:"2000" help:"Samples per request."`
	Tenant         string `help:"Value of X-Scope-OrgID."`

	cliutil.ClientFlags
}

const (
	// liveInterval is how often live samples are sent.
	liveInterval = time.Second
	// maxSkew limits the difference in sample time between senders, because receivers reject samples that are much older
	// than their newest one.
	maxSkew        = 10 * time.Minute
	requestTimeout = 30 * time.Second
)

// Run sends samples until it reaches --to or ctx is canceled.
func (c *loadCommand) Run(ctx context.Context, stdout io.Writer) error {
	l, err := c.prepare(time.Now())
	if err != nil {
		return err
	}
	start := time.Now()
	l.run(ctx)
	_, err = fmt.Fprintf(stdout, "%d samples accepted and %d rejected in %.1f s, with %d retries\n",
		l.accepted.Load(), l.rejected.Load(), time.Since(start).Seconds(), l.retries.Load())
	return err
}

// load is one run of the load command.
type load struct {
	cmd        *loadCommand
	fleet      *fleet.Fleet
	mint, maxt int64 // inclusive Unix milliseconds
	client     *http.Client
	api        *remote.API
	quiet      bool // Log no progress.

	accepted, rejected atomic.Int64 // samples
	retries            atomic.Int64
	progress, retryLog rate.Sometimes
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

	l := &load{cmd: c, fleet: f}
	if l.mint, err = cliutil.ParseTime(c.From, now, now.UnixMilli()); err != nil {
		return nil, fmt.Errorf("--from: %w", err)
	}
	// Fleet.NewScraper starts no earlier than this.
	if l.mint < fleet.Epoch().AddDate(0, 0, 1).UnixMilli() {
		return nil, fmt.Errorf("invalid --from %s: must be at least a day after the simulation epoch (%s)",
			c.From, fleet.Epoch().Format(time.DateOnly))
	}
	if l.maxt, err = cliutil.ParseTime(c.To, now, math.MaxInt64); err != nil {
		return nil, fmt.Errorf("--to: %w", err)
	}
	return l, l.connect()
}

// connect creates the client. Its backoff is that of Prometheus, without a limit on retries.
func (l *load) connect() (err error) {
	if l.client, err = l.cmd.Client(l.cmd.Tenant); err != nil {
		return err
	}
	l.client.Timeout = requestTimeout
	l.api, err = remote.NewAPI(l.cmd.URL, remote.WithAPIPath(""), remote.WithAPIHTTPClient(l.client),
		remote.WithAPIBackoff(remote.BackoffConfig{Min: 30 * time.Millisecond, Max: 5 * time.Second}))
	return err
}

// run returns once all senders have reached l.maxt, or ctx is canceled.
func (l *load) run(ctx context.Context) {
	defer l.client.CloseIdleConnections()
	l.progress.Interval = 10 * time.Second
	l.retryLog.Interval = 10 * time.Second
	senders := make([]*sender, l.cmd.Concurrency)
	for i := range senders {
		senders[i] = l.newSender(ctx, i)
	}

	// Sample time advances in windows of at most maxSkew, and no sender starts a window before all have delivered the
	// previous one. Windows in the past follow each other at once. Those that reach the present are paced.
	for maxt := l.mint; ctx.Err() == nil; {
		now := time.Now().UnixMilli()
		maxt = min(maxt+maxSkew.Milliseconds(), l.maxt, now)
		var wg sync.WaitGroup
		for _, s := range senders {
			wg.Go(func() { s.sendUntil(maxt) })
		}
		wg.Wait()
		l.logProgress(maxt)
		switch maxt {
		case l.maxt:
			return
		case now:
			_ = loop.Sleep(ctx, liveInterval)
		}
	}
}

func (l *load) logProgress(t int64) {
	if l.quiet {
		return
	}
	l.progress.Do(func() {
		slog.Info("load progress", "accepted", l.accepted.Load(), "rejected", l.rejected.Load(),
			"retries", l.retries.Load(), "sample_time", time.UnixMilli(t).UTC().Format(time.RFC3339))
	})
}

// sender scrapes some of the targets and sends one request at a time.
type sender struct {
	load     *load
	scrapers []*fleet.Scraper
	enc      *remotewrite.Encoder
	pending  int             // samples in enc
	ctx      context.Context // canceled when the run ends; stored because Appender methods send too

	families     []series.Metadata // set only on the sender that sends metadata
	lastMetadata time.Time
}

func (l *load) newSender(ctx context.Context, id int) *sender {
	s := &sender{load: l, ctx: ctx, enc: remotewrite.NewEncoder(remotewrite.Protocol1)}
	if id == 0 {
		s.families = l.fleet.Families()
	}
	replicas := 1
	if l.cmd.HAPairs {
		replicas = 2
	}
	targets := l.fleet.Targets()
	for i := id; i < len(targets); i += l.cmd.Concurrency {
		for r := range replicas {
			s.scrapers = append(s.scrapers, l.fleet.NewScraper(&targets[i], r, l.mint))
		}
	}
	return s
}

// sendUntil delivers the scrapes up to and including maxt. The targets take turns, as they would in real time.
func (s *sender) sendUntil(maxt int64) {
	s.sendMetadata()
	for more := true; more && s.ctx.Err() == nil; {
		more = false
		for _, scraper := range s.scrapers {
			if scraper.At() <= maxt {
				scraper.Scrape(s)
				more = true
			}
		}
	}
	s.flush()
}

// sendMetadata sends all metadata once a minute in separate requests, as Prometheus does with remote write 1.0.
func (s *sender) sendMetadata() {
	const perRequest = 500
	if len(s.families) == 0 || time.Since(s.lastMetadata) < time.Minute {
		return
	}
	s.lastMetadata = time.Now()
	for chunk := range slices.Chunk(s.families, perRequest) {
		for _, m := range chunk {
			s.enc.Metadata(m)
		}
		s.send()
	}
}

// Sample implements fleet.Appender.
func (s *sender) Sample(ls series.LabelBytes, t int64, v float64) {
	s.startSample()
	s.enc.Series(ls)
	s.enc.Sample(0, t, v)
}

// Histogram implements fleet.Appender.
func (s *sender) Histogram(ls series.LabelBytes, t int64, h *histogram.Histogram) {
	s.startSample()
	s.enc.Series(ls)
	s.enc.Histogram(series.Histogram{T: t, H: h})
}

// startSample flushes the request if it is full.
func (s *sender) startSample() {
	if s.pending >= s.load.cmd.SamplesPerSend {
		s.flush()
	}
	s.pending++
}

func (s *sender) flush() {
	if s.pending > 0 {
		s.send()
	}
}

// send sends the current request, retrying on 429, 5xx and network errors until the run ends. It blocks the sender in
// order to preserve sample order.
func (s *sender) send() {
	l := s.load
	_, err := l.api.Write(s.ctx, remote.WriteV1MessageType, s.enc, remote.WithWriteRetryCallback(func(err error) {
		l.retries.Add(1)
		l.retryLog.Do(func() { slog.Warn("failed to send samples, will retry", "err", err) })
	}))
	if err == nil {
		l.accepted.Add(int64(s.pending))
	} else if s.ctx.Err() == nil {
		l.rejected.Add(int64(s.pending)) // Remote write 1.0 does not tell how many of them were stored.
		slog.Warn("samples were rejected", "err", err)
	}
	s.pending = 0
	s.enc.Reset()
}
