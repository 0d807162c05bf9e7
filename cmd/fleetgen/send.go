package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/tenant"
)

// Retry backoff, as in Prometheus.
const (
	minBackoff = 30 * time.Millisecond
	maxBackoff = 5 * time.Second
)

func (s *sender) flush(ctx context.Context) error {
	if s.pending == 0 {
		return nil
	}
	return s.send(ctx)
}

// send sends the current request, retrying on 429, 5xx and network errors. It blocks the sender in order to preserve
// sample order, and returns an error only when the run has ended.
func (s *sender) send(ctx context.Context) error {
	body, samples, stats := s.enc.Snappy(), s.pending, s.load.stats
	size := s.enc.Len()
	s.pending = 0
	defer s.enc.Reset()
	if l := s.load.limiter; l != nil {
		if err := l.WaitN(ctx, min(samples, l.Burst())); err != nil {
			return err
		}
	}
	stats.addSent(samples, size, len(body))
	if s.load.cmd.DryRun {
		stats.addAccepted(samples)
		return nil
	}
	for backoff := minBackoff; ; backoff = min(2*backoff, maxBackoff) {
		start := time.Now()
		res, err := s.post(body)
		stats.addResponse(time.Since(start), res.status)
		reason := fmt.Sprintf("%d %s", res.status, res.message)
		if err != nil {
			reason = err.Error()
		}
		switch {
		case err == nil && res.status/100 == 2:
			stats.addAccepted(samples)
			return nil
		case err == nil && !retryable(res.status), s.load.cmd.NoRetry:
			stats.addRejected(samples, res.written, reason)
			return nil
		}
		stats.addRetry(reason)
		select {
		case <-ctx.Done():
			stats.addUnknown(samples)
			return ctx.Err()
		case <-time.After(max(backoff, res.retryAfter)):
		}
	}
}

func retryable(status int) bool {
	return status == http.StatusTooManyRequests || status/100 == 5
}

type response struct {
	status     int
	message    string
	written    int // samples stored, or -1 if not reported
	retryAfter time.Duration
}

func (s *sender) post(body []byte) (response, error) {
	req, err := http.NewRequestWithContext(s.reqCtx, http.MethodPost, s.load.cmd.URL, bytes.NewReader(body))
	if err != nil {
		return response{written: -1}, err
	}
	remotewrite.SetRequestHeaders(req.Header, s.protocol)
	req.Header.Set("User-Agent", "fleetgen")
	if s.load.cmd.Tenant != "" {
		req.Header.Set(tenant.Header, s.load.cmd.Tenant)
	}
	if err := s.load.cmd.Authorize(req); err != nil {
		return response{written: -1}, err
	}
	resp, err := s.load.client.Do(req)
	if err != nil {
		return response{written: -1}, err
	}
	defer resp.Body.Close()
	text, _ := io.ReadAll(io.LimitReader(resp.Body, 512))        // A partial message is good enough.
	_, _ = io.Copy(io.Discard, io.LimitReader(resp.Body, 1<<20)) // Allows the connection to be reused.
	res := response{status: resp.StatusCode, message: strings.TrimSpace(string(text)), written: -1}
	if n, err := strconv.Atoi(resp.Header.Get("X-Prometheus-Remote-Write-Samples-Written")); err == nil {
		res.written = n
	}
	if retryAfter, err := strconv.Atoi(resp.Header.Get("Retry-After")); err == nil && retryAfter > 0 {
		res.retryAfter = min(time.Duration(retryAfter)*time.Second, time.Minute)
	}
	return res, nil
}
