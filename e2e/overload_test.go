package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// TestOverload floods Varve with new series until its memory is full, and concurrently with more samples for existing
// series than two cores can ingest. Varve must reject new series with 503, keep accepting existing series, serve
// queries, stay within its memory limit, and retain every acknowledged sample across a kill -9.
func TestOverload(t *testing.T) {
	skipIfShort(t)
	const limit = 512 << 20
	const duration = time.Minute
	dir := t.TempDir()
	args := []string{
		fmt.Sprintf("--memory.limit=%dMiB", limit>>20),
		"--write.max-body=2MiB", "--write.max-decoded=4MiB", "--write.max-inflight-bytes=128MiB",
	}
	varve := startVarve(t, dir, args...)
	start := time.Now().Truncate(time.Second) // Series without current samples could be evicted.

	existing := make([]*overloader, 16)
	churning := make([]*overloader, 16)
	var stop atomic.Bool
	var wg sync.WaitGroup
	for i := range existing {
		existing[i] = newOverloader(fmt.Sprintf("known_%d", i), remotewrite.Protocol(1+i%2), start, false)
		churning[i] = newOverloader(fmt.Sprintf("fresh_%d", i), remotewrite.Protocol(1+i%2), start, true)
		require.Equal(t, 204, existing[i].send(varve))
	}
	for i := range existing {
		for _, o := range []*overloader{existing[i], churning[i]} {
			wg.Go(func() {
				for !stop.Load() {
					o.send(varve)
				}
			})
		}
	}
	peak := 0
	queries := 0
	acceptedBefore := -1 // Requests for existing series accepted before memory was full; -1 until then.
	loadStart := time.Now()
	full := func() bool { return metricValue(t, varve, "varve_ingester_memory_full") == 1 }
	overloaded := func() bool {
		return totalRejected(churning) > 0 && acceptedBefore >= 0 && totalAccepted(existing) > acceptedBefore && full()
	}
	keepLoading := func() bool {
		elapsed := time.Since(loadStart)
		if elapsed < duration {
			return true
		}
		// A slow machine gets extra time to fill the memory.
		return elapsed < duration+4*time.Minute && !overloaded()
	}
	for keepLoading() {
		require.NotEmpty(t, varve.instant("count(known_0)", start.Add(time.Second)), "query during overload")
		queries++
		peak = max(peak, residentMemory(t, varve))
		if acceptedBefore < 0 && full() {
			acceptedBefore = totalAccepted(existing)
		}
		time.Sleep(500 * time.Millisecond)
	}
	wasFull := full()
	stop.Store(true)
	wg.Wait()
	acceptedWhileFull := totalAccepted(existing) - acceptedBefore
	t.Logf("existing series: accepted %d requests, %d while memory was full", totalAccepted(existing), acceptedWhileFull)
	t.Logf("new series: accepted %d requests, rejected %d", totalAccepted(churning), totalRejected(churning))
	t.Logf("%d queries, peak memory %d MiB", queries, peak>>20)
	require.True(t, wasFull && acceptedBefore >= 0, "memory was never full")
	require.Positive(t, acceptedWhileFull, "existing series should be accepted")
	require.Positive(t, totalRejected(churning), "new series should be rejected")
	// The ingester compares the limit with its Go heap, not with resident memory. The 10% is slack, not a derived
	// bound.
	require.Less(t, peak, limit*11/10, "peak memory")

	varve.kill()
	varve = startVarve(t, dir, args...)
	for _, o := range append(existing, churning...) {
		o.check(t, varve)
	}
}

// TestRecoveryFromMemoryPressure backfills more series than fit in memory, without stale markers. Every rejected
// request must eventually succeed without operator action.
func TestRecoveryFromMemoryPressure(t *testing.T) {
	skipIfShort(t)
	dir := t.TempDir()
	varve := startVarve(t, dir, "--memory.limit=128MiB")
	o := newOverloader("backfill", remotewrite.Protocol2, time.Now().Add(-72*time.Hour).Truncate(time.Hour), true)
	o.step = time.Second
	o.retry = true
	// 500,000 series take over 200 bytes each, with their labels, and so exceed the 70% of 128 MiB at which memory is
	// full. The samples are old so that rejectOverLimit keeps asking for retries, instead of rejecting them for good.
	for range 500 {
		waitFor(t, "the request succeeds", func() bool { return o.send(varve) == 204 })
	}
	require.Positive(t, o.numRejected.Load(), "memory was never full")
	varve.kill()
	o.check(t, startVarve(t, dir))
}

const overloadSeries = 1000

// overloader sends back-to-back requests, each with one sample for each of overloadSeries series.
type overloader struct {
	name     string
	protocol remotewrite.Protocol
	start    time.Time
	step     time.Duration // Timestamp increment between requests.
	churn    bool          // Whether each request creates new series.
	retry    bool          // Whether rejected requests are retried.

	encoder        *remotewrite.Encoder
	labels         []series.LabelBytes
	requestOffsets []int // Offset of the request number in each element of labels.

	next        int
	accepted    []int // Accepted request numbers. Not safe for concurrent use.
	numAccepted atomic.Int64
	numRejected atomic.Int64
}

func newOverloader(name string, p remotewrite.Protocol, start time.Time, churn bool) *overloader {
	o := &overloader{
		name: name, protocol: p, start: start, step: time.Millisecond, churn: churn, encoder: remotewrite.NewEncoder(p),
	}
	// With churn, send overwrites the placeholder in the encoded labels with a request number of the same length.
	const placeholder = "########"
	for i := range overloadSeries {
		ls := series.FromStrings("__name__", o.name, "UUID", fmt.Sprintf("GPU-%04d", i),
			"request", placeholder, "modelName", "NVIDIA H100 80GB HBM3")
		o.labels = append(o.labels, ls)
		o.requestOffsets = append(o.requestOffsets, bytes.Index(ls, []byte(placeholder)))
	}
	return o
}

func (o *overloader) at(k int) time.Time { return o.start.Add(time.Duration(k) * o.step) }

func (o *overloader) send(s *server) int {
	k := o.next
	o.next++
	o.encoder.Reset()
	for i, ls := range o.labels {
		if o.churn {
			copy(ls[o.requestOffsets[i]:], fmt.Sprintf("%08d", k))
		}
		o.encoder.Series(ls)
		o.encoder.Sample(0, o.at(k).UnixMilli(), float64(k))
	}
	code, text := s.post(o.protocol, o.encoder.Snappy())
	switch {
	case code == 204:
		o.accepted = append(o.accepted, k)
		o.numAccepted.Add(1)
	case code == 503 && text != "":
		o.numRejected.Add(1)
		if o.retry {
			o.next = k
		}
	default:
		panic(fmt.Sprintf("request %d of %s: %d %s", k, o.name, code, text))
	}
	return code
}

// check verifies that all acknowledged samples are queryable.
func (o *overloader) check(t *testing.T, s *server) {
	t.Helper()
	end := o.at(o.next)
	window := end.Sub(o.start).Milliseconds() + 1000
	if o.churn {
		for _, k := range o.accepted { // One at a time, because a full ingester leaves little memory for queries.
			query := fmt.Sprintf(`count(last_over_time(%s{request="%08d"}[%dms]))`, o.name, k, window)
			got := s.instant(query, end)
			require.Len(t, got, 1, query)
			require.Equal(t, fmt.Sprintf(`"%d"`, overloadSeries), string(got[0].Value[1]), query)
		}
		return
	}
	// Check the first series sample by sample, then check that all series have the same count, sum and last value.
	values := map[int64]string{}
	got := s.instant(fmt.Sprintf(`%s{UUID="GPU-0000"}[%dms]`, o.name, window), end)
	require.Len(t, got, 1)
	for _, v := range got[0].Values {
		var at float64
		require.NoError(t, json.Unmarshal(v[0], &at))
		values[int64(math.Round(at*1000))] = string(v[1])
	}
	for _, k := range o.accepted {
		require.Equal(t, fmt.Sprintf(`"%d"`, k), values[o.at(k).UnixMilli()], "request %d of %s", k, o.name)
	}
	require.LessOrEqual(t, len(values), o.next)
	for _, fn := range []string{"count", "sum", "last"} {
		got := s.instant(fmt.Sprintf("count(count_values(\"v\", %s_over_time(%s[%dms])))", fn, o.name, window), end)
		require.Len(t, got, 1)
		require.Equal(t, `"1"`, string(got[0].Value[1]), "%s_over_time differs between series of %s", fn, o.name)
	}
	got = s.instant(fmt.Sprintf("count(%s)", o.name), end)
	require.Equal(t, fmt.Sprintf(`"%d"`, overloadSeries), string(got[0].Value[1]))
}

func totalAccepted(list []*overloader) (n int) {
	for _, o := range list {
		n += int(o.numAccepted.Load())
	}
	return n
}

func totalRejected(list []*overloader) (n int) {
	for _, o := range list {
		n += int(o.numRejected.Load())
	}
	return n
}

// residentMemory returns the anonymous resident memory of s in bytes. It excludes mapped files, which the kernel can
// reclaim.
func residentMemory(t *testing.T, s *server) int {
	t.Helper()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", s.cmd.Process.Pid))
	require.NoError(t, err)
	for line := range strings.Lines(string(status)) {
		if rest, ok := strings.CutPrefix(line, "RssAnon:"); ok {
			kb, err := strconv.Atoi(strings.Fields(rest)[0])
			require.NoError(t, err)
			return kb << 10
		}
	}
	t.Fatal("no RssAnon")
	return 0
}
