package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// baselineDuration is how long the background load runs before the burst.
const baselineDuration = 10 * time.Second

// maxBurstDuration limits how long the background load runs during the burst.
const maxBurstDuration = time.Minute

// burstResult holds the cost of creating many series at once and its effect on background writes.
type burstResult struct {
	Series      int
	CreateNanos float64 // CPU time per new series, excluding the background load
	SeriesPerS  float64
	BaselineP50 time.Duration // background latency before the burst
	BaselineP99 time.Duration
	P50, P99    time.Duration // background latency during the burst
}

// backgroundRate returns the background load in samples per second.
func backgroundRate(f runFlags, series int) float64 {
	if f.BackgroundRate > 0 {
		return f.BackgroundRate
	}
	return float64(series) / f.Interval.Seconds()
}

// newBurst returns a load that creates at least f.Burst new series shortly before at.
func newBurst(f runFlags, protocol remotewrite.Protocol, at time.Time) (*load, error) {
	f.Series, f.Rounds, f.Burst, f.Kill = f.Burst, 0, 0, false
	f.Seed++ // Node names repeat, but a new seed yields new GPU UUIDs.
	return newLoad(f, protocol, at)
}

// burst creates new series while continuing l as background load.
func (m *measurement) burst(ctx context.Context, f runFlags, p *process, l *load) error {
	burstLoad, err := newBurst(f, l.protocol, time.UnixMilli(l.to))
	if err != nil {
		return fmt.Errorf("generate burst: %w", err)
	}
	background := newSender(p.target.WriteURL, l.protocol, f.Senders)
	defer background.close()
	burstSender := newSender(p.target.WriteURL, l.protocol, f.Senders)
	defer burstSender.close()

	rate := backgroundRate(f, l.series)
	rounds := l.extraRounds[:len(l.extraRounds)-1] // The last round is reserved for --kill.
	baselineRounds := max(1, min(len(rounds)/2, int(baselineDuration.Seconds()*rate/float64(l.series))))
	before, err := p.usage()
	if err != nil {
		return err
	}
	baseline, err := background.sendAtRate(ctx, rate, rounds[:baselineRounds])
	if err = errors.Join(err, ctx.Err()); err != nil {
		return fmt.Errorf("before the burst: %w", err)
	}
	middle, err := p.usage()
	if err != nil {
		return err
	}

	var during, created writeStats
	var backgroundErr, burstErr error
	burstCtx, stop := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() { during, backgroundErr = background.sendAtRate(burstCtx, rate, rounds[baselineRounds:]) })
	wg.Go(func() {
		defer stop()
		created, burstErr = burstSender.send(ctx, burstLoad.firstRound)
	})
	wg.Wait()
	if err := errors.Join(backgroundErr, burstErr); err != nil {
		return fmt.Errorf("during the burst: %w", err)
	}
	if err := sleep(ctx, f.Settle); err != nil {
		return err
	}
	after, err := p.usage()
	if err != nil {
		return err
	}
	backgroundCPU := time.Duration(perUnit(middle.CPU-before.CPU, baseline.Samples) * float64(during.Samples))
	m.Burst = burstResult{
		Series:      burstLoad.series,
		CreateNanos: perUnit(after.CPU-middle.CPU-backgroundCPU, burstLoad.series),
		SeriesPerS:  float64(burstLoad.series) / created.Wall.Seconds(),
		BaselineP50: quantile(baseline.Latency, 0.5), BaselineP99: quantile(baseline.Latency, 0.99),
		P50: quantile(during.Latency, 0.5), P99: quantile(during.Latency, 0.99),
	}
	return nil
}

// sendAtRate sends rounds (scrapes of the whole fleet) at a fixed number of samples per second. Latency is measured
// from each request's scheduled time, so it includes any wait behind slow requests. Canceling ctx is not an error.
func (s *sender) sendAtRate(ctx context.Context, rate float64, rounds [][]request) (writeStats, error) {
	type scheduledRequest struct {
		request
		after time.Duration // offset from the start
	}
	queues := make([][]scheduledRequest, len(s.clients))
	samples := 0
	for _, reqs := range rounds {
		for j, req := range reqs {
			i := j % len(s.clients)
			due := time.Duration(float64(samples) / rate * float64(time.Second))
			queues[i] = append(queues[i], scheduledRequest{req, due})
			samples += req.samples
		}
	}
	results := make([]writeStats, len(s.clients))
	errs := make([]error, len(s.clients))
	start := time.Now()
	var wg sync.WaitGroup
	for i, client := range s.clients {
		wg.Go(func() {
			w := &results[i]
			for _, req := range queues[i] {
				if sleep(ctx, time.Until(start.Add(req.after))) != nil {
					return
				}
				var stats writeStats
				// Let an in-flight request finish so that it is counted.
				if errs[i] = s.post(context.WithoutCancel(ctx), client, req.request, &stats); errs[i] != nil {
					return
				}
				w.Samples += stats.Samples
				w.Retries += stats.Retries
				w.Latency = append(w.Latency, time.Since(start.Add(req.after)))
			}
		})
	}
	wg.Wait()
	return mergeStats(results, time.Since(start)), errors.Join(errs...)
}

// numExtraRounds returns the number of rounds needed for --burst and --kill after the timed phase.
func numExtraRounds(f runFlags, series int) int {
	n := 0
	if f.Burst > 0 {
		n = 2 + int((baselineDuration+maxBurstDuration).Seconds()*backgroundRate(f, series)/float64(series))
	}
	if f.Burst > 0 || f.Kill {
		n++ // The last round is reserved for --kill.
	}
	return n
}
