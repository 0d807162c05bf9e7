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
	r         report
	latencies map[int]int // by logarithmic bucket
}

// report summarizes a run. Each sent sample is accepted, rejected, or unknown if the run ended during retries.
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
	return &stats{latencies: map[int]int{}, r: report{Statuses: map[string]int{}}}
}

func (s *stats) addSent(samples, body, wire int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.r.Sent += int64(samples)
	s.r.BodyBytes += int64(body)
	s.r.WireBytes += int64(wire)
}

// latencyBase makes buckets 2% wide.
var latencyBase = math.Log(1.02)

func (s *stats) addResponse(elapsed time.Duration, status int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.r.Requests++
	key := "no response"
	if status != 0 {
		key = fmt.Sprint(status)
	}
	s.r.Statuses[key]++
	s.latencies[int(math.Ceil(math.Log(max(elapsed.Seconds(), 1e-6))/latencyBase))]++
	s.r.Latency.Max = max(s.r.Latency.Max, elapsed.Seconds())
}

func (s *stats) addAccepted(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.r.Accepted += int64(n)
}

// addRejected records a failed request of n samples that is not retried. written is the number of samples that the
// receiver stored anyway.
func (s *stats) addRejected(n, written int, reason string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	written = min(max(written, 0), n)
	s.r.Accepted += int64(written)
	s.r.Rejected += int64(n - written)
	if s.r.FirstRejection == "" {
		s.r.FirstRejection = reason
	}
}

func (s *stats) addRetry(reason string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.r.Retries++
	s.r.LastRetry = reason
}

func (s *stats) addUnknown(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.r.Unknown += int64(n)
}

// reached reports whether limit samples have been sent. Zero means no limit.
func (s *stats) reached(limit int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return limit > 0 && s.r.Sent >= limit
}

func (s *stats) report(elapsed time.Duration) report {
	s.mu.Lock()
	defer s.mu.Unlock()
	r := s.r
	r.Seconds = elapsed.Seconds()
	r.PerSecond = float64(r.Sent) / max(r.Seconds, 1e-9)
	r.Statuses = maps.Clone(s.r.Statuses)
	r.Latency.P50, r.Latency.P90, r.Latency.P99 = s.quantile(0.5), s.quantile(0.9), s.quantile(0.99)
	return r
}

func (s *stats) quantile(q float64) float64 {
	rank := int(math.Ceil(q * float64(s.r.Requests)))
	for _, b := range slices.Sorted(maps.Keys(s.latencies)) {
		if rank -= s.latencies[b]; rank <= 0 {
			return math.Exp(float64(b) * latencyBase)
		}
	}
	return 0
}

func (r report) text() string {
	var b strings.Builder
	fmt.Fprintf(&b, "samples   %d sent in %.1f s (%.0f/s): %d accepted, %d rejected, %d unknown\n",
		r.Sent, r.Seconds, r.PerSecond, r.Accepted, r.Rejected, r.Unknown)
	fmt.Fprintf(&b, "requests  %d (%d retried)\n", r.Requests, r.Retries)
	statuses := make([]string, 0, len(r.Statuses))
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
