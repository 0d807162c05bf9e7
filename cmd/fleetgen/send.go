package main

import (
	"bytes"
	"io"
	"log/slog"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// Retry backoff, as in Prometheus.
const (
	minBackoff = 30 * time.Millisecond
	maxBackoff = 5 * time.Second
)

func (s *sender) flush() {
	if s.pending > 0 {
		s.send()
	}
}

// send sends the current request, retrying on 429, 5xx and network errors until the run ends. It blocks the sender in
// order to preserve sample order.
func (s *sender) send() {
	body, samples := s.enc.Snappy(), int64(s.pending)
	s.pending = 0
	defer s.enc.Reset()
	for backoff := minBackoff; s.ctx.Err() == nil; backoff = min(2*backoff, maxBackoff) {
		res, err := s.post(body)
		switch {
		case err == nil && res.status/100 == 2:
			s.load.accepted.Add(samples)
			return
		case err == nil && !retryable(res.status):
			s.load.accepted.Add(res.written)
			s.load.rejected.Add(samples - res.written)
			slog.Warn("samples were rejected", "status", res.status, "message", res.message)
			return
		case backoff == maxBackoff:
			slog.Warn("failed to send samples, will retry", "status", res.status, "message", res.message, "err", err)
		}
		s.load.retries.Add(1)
		sleep(s.ctx, max(backoff, res.retryAfter))
	}
}

func retryable(status int) bool {
	return status == http.StatusTooManyRequests || status/100 == 5
}

type response struct {
	status     int
	message    string
	written    int64 // samples stored, if reported
	retryAfter time.Duration
}

func (s *sender) post(body []byte) (response, error) {
	req, err := http.NewRequestWithContext(s.ctx, http.MethodPost, s.load.cmd.URL, bytes.NewReader(body))
	if err != nil {
		return response{}, err
	}
	remotewrite.SetRequestHeaders(req.Header, remotewrite.Protocol1)
	req.Header.Set("User-Agent", "fleetgen")
	resp, err := s.load.client.Do(req)
	if err != nil {
		return response{}, err
	}
	defer resp.Body.Close()
	text, _ := io.ReadAll(io.LimitReader(resp.Body, 512))        // A partial message is good enough.
	_, _ = io.Copy(io.Discard, io.LimitReader(resp.Body, 1<<20)) // Allows the connection to be reused.
	res := response{status: resp.StatusCode, message: strings.TrimSpace(string(text))}
	if n, err := strconv.Atoi(resp.Header.Get("X-Prometheus-Remote-Write-Samples-Written")); err == nil {
		res.written = int64(n)
	}
	if retryAfter, err := strconv.Atoi(resp.Header.Get("Retry-After")); err == nil && retryAfter > 0 {
		res.retryAfter = min(time.Duration(retryAfter)*time.Second, time.Minute)
	}
	return res, nil
}
