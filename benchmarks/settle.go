package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"time"

	"github.com/varvedb/varve/pkg/loop"
)

// poll calls done at an interval until it returns true or an error.
func poll(ctx context.Context, interval time.Duration, done func() (bool, error)) error {
	for {
		if ok, err := done(); ok || err != nil {
			return err
		}
		if loop.Sleep(ctx, interval) != nil {
			return context.Cause(ctx)
		}
	}
}

// waitIdle waits until the store has used less than a tenth of a core for the given period.
func (s *store) waitIdle(ctx context.Context, period time.Duration) error {
	return poll(ctx, 0, func() (bool, error) {
		u, err := s.during(func() error { return loop.Sleep(ctx, period) })
		return u.cpu < period/10, err
	})
}

// waitZero waits until the named metrics of the store are zero.
func (s *store) waitZero(ctx context.Context, names ...string) error {
	return poll(ctx, 500*time.Millisecond, func() (bool, error) {
		n, err := s.metric(ctx, names...)
		return n == 0, err
	})
}

// flush makes VictoriaMetrics write out its buffers, as it would have done in real time.
func (s *store) flush(ctx context.Context) error {
	_, err := s.do(ctx, http.MethodPost, s.queryURL+"/internal/force_flush", nil, nil)
	return err
}

// waitOnDisk waits until VictoriaMetrics has no samples only in memory. It keeps them there for some seconds, which in
// compressed time can be an hour of samples.
func (s *store) waitOnDisk(ctx context.Context) error {
	if err := s.flush(ctx); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeoutCause(ctx, 5*time.Minute, errors.New("samples are still in memory"))
	defer cancel()
	return poll(ctx, time.Second, func() (bool, error) {
		metrics, err := get(ctx, s.queryURL+"/metrics")
		return bytes.Contains(metrics, []byte(`vm_parts{type="storage/inmemory"} 0`)), err
	})
}

// merge makes VictoriaMetrics merge all of its data.
func (s *store) merge(ctx context.Context) error {
	if err := s.flush(ctx); err != nil {
		return err
	}
	if _, err := s.do(ctx, http.MethodPost, s.queryURL+"/internal/force_merge", nil, nil); err != nil {
		return err
	}
	return errors.Join(s.waitIdle(ctx, 6*time.Second), s.waitZero(ctx, "vm_active_merges"))
}

// allUploaded reports whether each of Varve's ingesters has uploaded that many blocks since it started.
func (s *store) allUploaded(ctx context.Context, blocks int) (bool, error) {
	for i := range s.processes {
		uploads, err := sumMetrics(ctx, s.processes[i:i+1], "varve_ingester_shipper_uploads_total")
		if errors.Is(err, errNoMetric) { // The process is not an ingester.
			continue
		}
		if err != nil || int(uploads) < blocks {
			return false, err
		}
	}
	return true, nil
}

// lastCompaction returns when Varve's compactor last finished a pass over all tenants, in Unix seconds, or 0. A pass
// runs a limited number of jobs, so some may remain. It returns an error if any compaction has failed.
func (s *store) lastCompaction(ctx context.Context) (float64, error) {
	failures, err := s.metric(ctx, "varve_compactor_failures_total")
	if err != nil {
		return 0, err
	}
	if failures > 0 {
		return 0, fmt.Errorf("compaction failed\n%s", s.processes[0].tail())
	}
	return s.metric(ctx, "varve_compactor_last_success_timestamp_seconds")
}

// waitCompacted waits until Varve's compactor has finished a pass that left no jobs.
func (s *store) waitCompacted(ctx context.Context) error {
	return poll(ctx, 0, func() (bool, error) {
		// Serving metrics takes CPU time, so do not ask for them while the store is busy.
		if err := s.waitIdle(ctx, 300*time.Millisecond); err != nil {
			return false, err
		}
		lastPass, err := s.lastCompaction(ctx)
		if err != nil {
			return false, err
		}
		pending, err := s.metric(ctx, "varve_compactor_todo_compactions")
		return lastPass > 0 && pending == 0, err
	})
}

// bucketDir returns the bucket of a Varve store in dir.
func bucketDir(dir string) string { return filepath.Join(dir, "data", "bucket") }

// compactAll runs Varve in dir until it has compacted and downsampled the bucket and deleted the superseded blocks.
func compactAll(ctx context.Context, t *target, dir string, args ...string) error {
	_, err := measureCompactAll(ctx, t, dir, args...)
	return err
}

// measureCompactAll is like compactAll, and returns what Varve has used, including its start.
func measureCompactAll(ctx context.Context, t *target, dir string, args ...string) (usage, error) {
	s, err := startStore(ctx, t, dir, append(args, "--compactor.interval=500ms", "--compactor.wait-period=1ms",
		"--compactor.deletion-delay=1ms",
		// The server raises the deletion delay to visible-after - sync-interval + query.timeout, here about 1.5s.
		"--query.timeout=1ms", "--bucket-store.sync-interval=500ms", "--ingester.visible-after=2s")...)
	if err != nil {
		return usage{}, err
	}
	defer s.kill()
	// A pass may leave work for the next, so wait until the bucket has not changed for longer than the deletion delay.
	// Each poll counts at most one pass, so six take at least 3s, which is twice that delay.
	const quietPasses = 6
	var passes int
	var lastPass float64
	var lastSize int64
	err = poll(ctx, 500*time.Millisecond, func() (bool, error) {
		pass, err := s.lastCompaction(ctx)
		if err != nil {
			return false, err
		}
		size, err := diskUsage(bucketDir(dir))
		if err != nil {
			return false, err
		}
		if size != lastSize {
			passes = 0
		} else if pass > lastPass {
			passes++
		}
		lastPass = pass
		lastSize = size
		return passes == quietPasses, nil
	})
	if err != nil {
		return usage{}, err
	}
	u, err := s.usage()
	return u, errors.Join(err, s.stop())
}
