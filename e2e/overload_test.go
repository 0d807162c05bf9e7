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

// TestOverload sends what the machine cannot take: connections without end of new series
// until memory is used up, and beside them more samples of known series than two cores
// can store, none of them waiting for anything. Varve must refuse the new series with
// 503, take known ones, answer queries, stay within its memory, and have every sample that
// it acknowledged, also after kill -9.
func TestOverload(t *testing.T) {
	if os.Getenv("VARVE_RACE") != "" {
		t.Skip("the race detector takes memory of its own, and is too slow to have this one filled")
	}
	const limit = 512 << 20
	duration := 10 * time.Second
	if soak() {
		duration = time.Minute
	}
	dir := t.TempDir()
	args := []string{fmt.Sprintf("--memory.limit=%dMiB", limit>>20), "--write.max-body=2MiB", "--write.max-decoded=4MiB", "--write.max-inflight-bytes=128MiB"}
	varve := startVarve(t, dir, args...)
	begin := time.Now().Add(-time.Hour).Truncate(time.Second)

	known := make([]*overloader, 16)
	fresh := make([]*overloader, 16)
	var stop atomic.Bool
	var wg sync.WaitGroup
	for i := range known {
		known[i] = newOverloader(fmt.Sprintf("known_%d", i), remotewrite.Protocol(1+i%2), begin, false)
		fresh[i] = newOverloader(fmt.Sprintf("fresh_%d", i), remotewrite.Protocol(1+i%2), begin, true)
		require.Equal(t, 204, known[i].send(varve))
	}
	for i := range known {
		for _, o := range []*overloader{known[i], fresh[i]} {
			wg.Go(func() {
				for !stop.Load() {
					o.send(varve)
				}
			})
		}
	}
	peak, queries := 0, 0
	takenBefore := -1 // of known series, until memory was seen to be full
	begun := time.Now()
	full := func() bool { return metric(t, varve, "varve_ingester_memory_full") == 1 }
	seen := func() bool { return refusedBy(fresh) > 0 && takenBefore >= 0 && taken(known) > takenBefore && full() }
	for time.Since(begun) < duration || time.Since(begun) < duration+4*time.Minute && !seen() { // a slow machine takes longer to fill it
		require.NotEmpty(t, varve.instant("count(known_0)", begin.Add(time.Second)), "a query during the overload")
		queries++
		peak = max(peak, residentMemory(t, varve))
		if takenBefore < 0 && full() {
			takenBefore = taken(known)
		}
		time.Sleep(500 * time.Millisecond)
	}
	wasFull := full()
	stop.Store(true)
	wg.Wait()
	takenWhileFull := taken(known) - takenBefore
	t.Logf("%d requests of known series were taken, %d of them while memory was full; %d of %d requests of new series; %d queries; %d MiB of memory at most",
		taken(known), takenWhileFull, taken(fresh), taken(fresh)+refusedBy(fresh), queries, peak>>20)
	require.True(t, wasFull && takenBefore >= 0, "memory was never full: the test proves nothing")
	require.Positive(t, takenWhileFull, "known series go on")
	require.Positive(t, refusedBy(fresh), "new series are refused")
	require.Less(t, peak, limit*11/10, "memory")

	varve.kill()
	varve = startVarve(t, dir, args...)
	for _, o := range append(known, fresh...) {
		o.check(t, varve)
	}
}

// TestRecovery fills memory with new series until all who send some are refused. Then the load falls to 80 %: the
// same clients repeat what was refused, and known series go on, whose time passes faster than ours, so that the
// head is cut. All must be taken in the end, with nobody's help (case LM-02).
func TestRecovery(t *testing.T) {
	varve := startVarve(t, t.TempDir(), "--memory.limit=128MiB", "--write.max-body=2MiB", "--write.max-decoded=4MiB", "--write.max-inflight-bytes=32MiB", "--ingester.block-duration=1m")
	begin := time.Now().Add(-time.Hour).Truncate(time.Minute)
	known := newOverloader("known", remotewrite.Protocol2, begin, false)
	known.step = 5 * time.Second
	fresh := make([]*overloader, 8)
	for i := range fresh {
		fresh[i] = newOverloader(fmt.Sprintf("fresh_%d", i), remotewrite.Protocol2, begin, true)
		fresh[i].insist = true
	}
	require.Equal(t, 204, known.send(varve))
	var wg sync.WaitGroup
	waitFor(t, "memory to be full for all", func() bool {
		for _, o := range fresh {
			wg.Go(func() {
				for o.send(varve) == 204 {
				}
			})
		}
		wg.Wait()
		return metric(t, varve, "varve_ingester_memory_full") == 1
	})

	atMost80Percent := func(o *overloader) int {
		began := time.Now()
		defer func() { time.Sleep(time.Since(began) / 4) }()
		return o.send(varve)
	}
	var again atomic.Int64
	for _, o := range fresh {
		wg.Go(func() {
			for atMost80Percent(o) != 204 {
			}
			again.Add(1)
		})
	}
	waitFor(t, "all that was refused to be taken", func() bool {
		if known.at(known.next).Before(time.Now()) {
			require.Equal(t, 204, atMost80Percent(known), "known series go on")
		}
		return again.Load() == int64(len(fresh))
	})
	wg.Wait()
	t.Logf("%d requests of new series were refused, all of them were taken in the end", refusedBy(fresh))
	for _, o := range append(fresh, known) {
		o.check(t, varve)
	}
}

const overloadSeries = 1000

// overloader sends one request after the other, each with a sample of 1,000 series: the
// same ones each time, or others.
type overloader struct {
	name     string
	protocol remotewrite.Protocol
	begin    time.Time
	step     time.Duration // from the samples of one request to those of the next
	fresh    bool
	insist   bool // what is refused is sent again

	encoder remotewrite.Encoder
	labels  []series.LabelBytes // of each series
	request []int               // where in them the number of the request stands

	next    int
	taken   []int        // of the one who sends
	count   atomic.Int64 // of taken
	refused atomic.Int64
}

func newOverloader(name string, p remotewrite.Protocol, begin time.Time, fresh bool) *overloader {
	o := &overloader{name: name, protocol: p, begin: begin, step: time.Millisecond, fresh: fresh, encoder: remotewrite.NewEncoder(p)}
	const placeholder = "########"
	for i := range overloadSeries {
		ls := series.FromStrings("__name__", o.name, "UUID", fmt.Sprintf("GPU-%04d", i), "request", placeholder, "modelName", "NVIDIA H100 80GB HBM3")
		o.labels = append(o.labels, ls)
		o.request = append(o.request, bytes.Index(ls, []byte(placeholder)))
	}
	return o
}

func (o *overloader) at(k int) time.Time { return o.begin.Add(time.Duration(k) * o.step) }

func (o *overloader) send(s *server) int {
	k := o.next
	o.next++
	o.encoder.Reset()
	for i, ls := range o.labels {
		if o.fresh {
			copy(ls[o.request[i]:], fmt.Sprintf("%08d", k))
		}
		o.encoder.Series(ls)
		o.encoder.Sample(0, o.at(k).UnixMilli(), float64(k))
	}
	code, text := s.post(o.protocol, o.encoder.Snappy())
	switch {
	case code == 204:
		o.taken = append(o.taken, k)
		o.count.Add(1)
	case code == 503 && text != "":
		o.refused.Add(1)
		if o.insist {
			o.next = k
		}
	default:
		panic(fmt.Sprintf("request %d of %s: %d %s", k, o.name, code, text))
	}
	return code
}

// check asks for what was acknowledged.
func (o *overloader) check(t *testing.T, s *server) {
	t.Helper()
	end := o.at(o.next)
	window := end.Sub(o.begin).Milliseconds() + 1000
	if o.fresh {
		counts := map[string]string{}
		for _, p := range s.instant(fmt.Sprintf("count by (request) (last_over_time(%s[%dms]))", o.name, window), end) {
			counts[p.Metric["request"]] = string(p.Value[1])
		}
		for _, k := range o.taken {
			require.Equal(t, fmt.Sprintf(`"%d"`, overloadSeries), counts[fmt.Sprintf("%08d", k)], "series of request %d of %s", k, o.name)
		}
		return
	}
	// Each acknowledged value of the first series, by value; and the others have as many and
	// the same.
	values := map[int64]string{}
	got := s.instant(fmt.Sprintf(`%s{UUID="GPU-0000"}[%dms]`, o.name, window), end)
	require.Len(t, got, 1)
	for _, v := range got[0].Values {
		var at float64
		require.NoError(t, json.Unmarshal(v[0], &at))
		values[int64(math.Round(at*1000))] = string(v[1])
	}
	for _, k := range o.taken {
		require.Equal(t, fmt.Sprintf(`"%d"`, k), values[o.at(k).UnixMilli()], "request %d of %s", k, o.name)
	}
	require.LessOrEqual(t, len(values), o.next)
	for _, what := range []string{"count", "sum", "last"} {
		got := s.instant(fmt.Sprintf("count(count_values(\"v\", %s_over_time(%s[%dms])))", what, o.name, window), end)
		require.Len(t, got, 1)
		require.Equal(t, `"1"`, string(got[0].Value[1]), "%s of %s: series of one request differ", what, o.name)
	}
	got = s.instant(fmt.Sprintf("count(%s)", o.name), end)
	require.Equal(t, fmt.Sprintf(`"%d"`, overloadSeries), string(got[0].Value[1]))
}

func taken(list []*overloader) (n int) {
	for _, o := range list {
		n += int(o.count.Load())
	}
	return n
}

func refusedBy(list []*overloader) (n int) {
	for _, o := range list {
		n += int(o.refused.Load())
	}
	return n
}

// residentMemory is the anonymous memory of s, in bytes: without mapped files, which the
// kernel takes back when it needs to.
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
