package e2e

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// TestKill9 kills Varve at random times (100 times, or 3 with -short) while writers send known sequences that
// include out-of-order samples and new series. After each restart, every acknowledged sample must be present exactly
// once with the right value, and no sample may be present that was not sent.
func TestKill9(t *testing.T) {
	t.Parallel()
	seed := testSeed(t)
	t.Logf("VARVE_SEED=%d", seed)
	random := rand.New(rand.NewPCG(seed, 1))

	dir := t.TempDir()
	start := time.Now().Add(-50 * time.Minute).Truncate(time.Second)
	writers := make([]*killWriter, 4)
	for i := range writers {
		writers[i] = &killWriter{id: i, protocol: remotewrite.Protocol(1 + i%2), start: start}
	}
	varve := startVarve(t, dir)
	kills := 100
	if testing.Short() {
		kills = 3
	}
	for round := range kills {
		var stop atomic.Bool
		var wg sync.WaitGroup
		var acknowledged atomic.Int64 // Requests in this round.
		for _, w := range writers {
			wg.Go(func() {
				for !stop.Load() && w.send(varve) {
					acknowledged.Add(1)
				}
			})
		}
		time.Sleep(time.Duration(50+random.IntN(350)) * time.Millisecond)
		// A slow machine may not have acknowledged anything yet.
		waitFor(t, "some requests are acknowledged", func() bool { return acknowledged.Load() >= 20 })
		varve.kill()
		stop.Store(true)
		wg.Wait()
		varve = startVarve(t, dir)
		for _, w := range writers {
			w.check(t, varve, fmt.Sprintf("round %d", round))
		}
	}
	total := 0
	for _, w := range writers {
		total += w.ackedSamples
	}
	t.Logf("all %d acknowledged samples survived %d kills", total, kills)
	varve.interrupt()
	varve = startVarve(t, dir)
	for _, w := range writers {
		w.check(t, varve, "after a graceful shutdown")
	}
}

// killWriter sends one sample per series in each request. Sample k has the value k at start+k*killStep. Writers work in
// pairs on the same series, one sending even k and the other odd, so that new series arrive on two connections
// concurrently. Every tenth request is delayed by five requests to produce out-of-order samples.
type killWriter struct {
	id       int
	protocol remotewrite.Protocol
	start    time.Time

	next         int          // Number of the next request.
	delayed      []int        // Numbers of the requests that are being held back.
	sent         map[int]bool // Keyed by k. Includes unacknowledged samples.
	acked        map[int]bool // Keyed by k.
	ackedSamples int
}

const (
	killSeries = 40
	killStep   = 250 * time.Millisecond
)

func (w *killWriter) labelPairs(k, i int) []string {
	// A third of the series churn every 50 requests of each writer, like pod labels.
	generation := 0
	if i%3 == 0 {
		generation = k / 100
	}
	return []string{
		"__name__", "kill_total", "UUID", fmt.Sprintf("GPU-%04d", i),
		"generation", strconv.Itoa(generation), "pair", strconv.Itoa(w.id / 2),
	}
}

// send sends the next request and reports whether it was acknowledged.
func (w *killWriter) send(s *server) bool {
	if w.sent == nil {
		w.sent = map[int]bool{}
		w.acked = map[int]bool{}
	}
	n := w.next
	switch {
	case len(w.delayed) > 0 && n >= w.delayed[0]+5:
		n = w.delayed[0]
		w.delayed = w.delayed[1:]
	case n%10 == 3:
		w.delayed = append(w.delayed, n)
		n++
		w.next += 2
	default:
		w.next++
	}
	k := 2*n + w.id%2
	e := remotewrite.NewEncoder(w.protocol)
	for i := range killSeries {
		e.Series(series.FromStrings(w.labelPairs(k, i)...))
		e.Sample(0, w.start.Add(time.Duration(k)*killStep).UnixMilli(), float64(k))
	}
	w.sent[k] = true
	code, text := s.post(w.protocol, e.Snappy())
	switch code {
	case 204:
		w.acked[k] = true
		w.ackedSamples += killSeries
		return true
	case 0, 503:
		return false // Varve was killed.
	}
	panic(fmt.Sprintf("request %d of writer %d: %d %s", k, w.id, code, text))
}

func (w *killWriter) check(t *testing.T, s *server, when string) {
	t.Helper()
	end := w.start.Add(time.Duration(2*w.next+2) * killStep)
	result := s.instant(fmt.Sprintf(`kill_total{pair="%d"}[%ds]`, w.id/2, int(end.Sub(w.start).Seconds())+2), end)
	got := map[string]map[int]int{} // Occurrences by series and k.
	for _, r := range result {
		seen := map[int]int{}
		for _, v := range r.Values {
			var at float64
			var text string
			mustUnmarshal(t, v[0], &at)
			mustUnmarshal(t, v[1], &text)
			k, err := strconv.Atoi(text)
			require.NoError(t, err, "%s: value %s", when, text)
			if want := w.start.Add(time.Duration(k) * killStep).UnixMilli(); want != int64(at*1000+0.5) {
				t.Fatalf("%s: sample %d has timestamp %f s, want %d ms", when, k, at, want)
			}
			if k%2 != w.id%2 {
				continue // Sent by the other writer.
			}
			if !w.sent[k] {
				t.Fatalf("%s: sample %d was never sent", when, k)
			}
			seen[k]++
		}
		got[labels.FromMap(r.Metric).String()] = seen
	}
	names := map[[2]int]string{} // Keyed by generation and series number.
	for k := range w.acked {
		for i := range killSeries {
			id := [2]int{k / 100, i}
			if names[id] == "" {
				names[id] = labels.FromStrings(w.labelPairs(k, i)...).String()
			}
			if n := got[names[id]][k]; n != 1 {
				t.Fatalf("%s: acknowledged sample %d of %s appears %d times, want 1", when, k, names[id], n)
			}
		}
	}
}
