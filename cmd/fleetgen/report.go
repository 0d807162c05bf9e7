package main

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"
)

// stats accumulates the results of all senders.
type stats struct {
	mu        sync.Mutex // guards the fields below
	totals    report
	latencies map[int]int // request counts by logarithmic latency bucket
}

// report summarizes a run. Each sample sent counts as accepted, rejected or, if the run ended mid-retry, unknown.
type report struct {
	Seconds        float64        `json:"seconds"`
	Sent           int64          `json:"samples_sent"`
	Accepted       int64          `json:"samples_accepted"`
	Rejected       int64          `json:"samples_rejected"`
	Unknown        int64          `json:"samples_unknown"`
	PerSecond      float64        `json:"samples_per_second"`
	Requests       int64          `json:"requests"`
	Retries        int64          `json:"retries"`
	Statuses       map[string]int `json:"responses_by_status"`
	BodyBytes      int64          `json:"body_bytes"`
	WireBytes      int64          `json:"wire_bytes"`
	Latency        latency        `json:"latency_seconds"`
	FirstRejection string         `json:"first_rejection,omitempty"`
	LastRetry      string         `json:"last_retry_reason,omitempty"`
	Stopped        string         `json:"stopped_by,omitempty"`
}

// latency holds request latency quantiles in seconds.
type latency struct {
	P50 float64 `json:"p50"`
	P90 float64 `json:"p90"`
	P99 float64 `json:"p99"`
	Max float64 `json:"max"`
}

func newStats() *stats {
	return &stats{latencies: map[int]int{}, totals: report{Statuses: map[string]int{}}}
}

func (s *stats) addSent(samples, body, wire int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.totals.Sent += int64(samples)
	s.totals.BodyBytes += int64(body)
	s.totals.WireBytes += int64(wire)
}

// latencyBucketWidth is the width of a latency bucket on a logarithmic scale. Each is 2% wider than the previous one.
var latencyBucketWidth = math.Log(1.02)

func (s *stats) addResponse(elapsed time.Duration, status int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.totals.Requests++
	key := "no response"
	if status != 0 {
		key = fmt.Sprint(status)
	}
	s.totals.Statuses[key]++
	s.latencies[int(math.Ceil(math.Log(max(elapsed.Seconds(), 1e-6))/latencyBucketWidth))]++
	s.totals.Latency.Max = max(s.totals.Latency.Max, elapsed.Seconds())
}

func (s *stats) addAccepted(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.totals.Accepted += int64(n)
}

// addRejected records a failed request of n samples that is not retried. written is the number of samples that the
// receiver stored anyway.
func (s *stats) addRejected(n, written int, reason string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	written = min(max(written, 0), n)
	s.totals.Accepted += int64(written)
	s.totals.Rejected += int64(n - written)
	if s.totals.FirstRejection == "" {
		s.totals.FirstRejection = reason
	}
}

func (s *stats) addRetry(reason string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.totals.Retries++
	s.totals.LastRetry = reason
}

func (s *stats) addUnknown(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.totals.Unknown += int64(n)
}

// reached reports whether limit samples have been sent. Zero means no limit.
func (s *stats) reached(limit int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return limit > 0 && s.totals.Sent >= limit
}

func (s *stats) report(elapsed time.Duration) report {
	s.mu.Lock()
	defer s.mu.Unlock()
	r := s.totals
	r.Seconds = elapsed.Seconds()
	r.PerSecond = float64(r.Sent) / max(r.Seconds, 1e-9)
	r.Statuses = maps.Clone(s.totals.Statuses)
	r.Latency.P50, r.Latency.P90, r.Latency.P99 = s.quantileLocked(0.5), s.quantileLocked(0.9), s.quantileLocked(0.99)
	return r
}

func (s *stats) quantileLocked(q float64) float64 {
	rank := int(math.Ceil(q * float64(s.totals.Requests)))
	for _, b := range slices.Sorted(maps.Keys(s.latencies)) {
		if rank -= s.latencies[b]; rank <= 0 {
			return math.Exp(float64(b) * latencyBucketWidth)
		}
	}
	return 0
}

func (r report) text() string {
	var b strings.Builder
	fmt.Fprintf(&b, "samples   %d sent in %.1f s (%.0f/s): %d accepted, %d rejected, %d unknown\n",
		r.Sent, r.Seconds, r.PerSecond, r.Accepted, r.Rejected, r.Unknown)
	fmt.Fprintf(&b, "requests  %d (%d retried)\n", r.Requests, r.Retries)
	var statuses []string
	for k, v := range r.Statuses {
		statuses = append(statuses, fmt.Sprintf("%s: %d", k, v))
	}
	slices.Sort(statuses)
	fmt.Fprintf(&b, "responses %s\n", strings.Join(statuses, ", "))
	if r.Sent > 0 {
		fmt.Fprintf(&b, "bytes     %d on the wire (%.1f per sample), %d before compression (%.1f per sample)\n",
			r.WireBytes, float64(r.WireBytes)/float64(r.Sent), r.BodyBytes, float64(r.BodyBytes)/float64(r.Sent))
	}
	fmt.Fprintf(&b, "latency   p50 %.1f ms, p90 %.1f ms, p99 %.1f ms, max %.1f ms\n",
		1000*r.Latency.P50, 1000*r.Latency.P90, 1000*r.Latency.P99, 1000*r.Latency.Max)
	for _, line := range []struct{ name, text string }{
		{"rejected", r.FirstRejection}, {"retried", r.LastRetry}, {"stopped", r.Stopped},
	} {
		if line.text != "" {
			fmt.Fprintf(&b, "%-9s %s\n", line.name, line.text)
		}
	}
	return b.String()
}
