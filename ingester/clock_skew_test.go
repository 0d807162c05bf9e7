package ingester

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

// A clock that was ahead does not keep out what is sent once it is right.
func TestClockThatWasAhead(t *testing.T) {
	for name, between := range map[string]func(w *world){
		"at once":         func(*world) {},
		"after a restart": func(w *world) { w.restart() },
		"after a flush":   func(w *world) { require.NoError(w.t, w.Flush(context.Background())) },
		"after both": func(w *world) {
			require.NoError(w.t, w.Flush(context.Background()))
			w.restart()
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, func(c *Config) { c.LocalRetention = 1000 * time.Hour }) // what is in the bucket stays here, too
			x, y := bytesOf("__name__", "x"), bytesOf("__name__", "y")
			w.clock.advance(26 * time.Hour)
			w.append("a", new(batch).floats(x, sampleAt(29*time.Hour, 1)))
			w.clock.advance(-26 * time.Hour)
			want := 1
			for i := range 3 {
				between(w)
				now := 3*time.Hour + time.Duration(i)*time.Minute
				res := w.append("a", new(batch).floats(x, sampleAt(now, 2)).floats(y, sampleAt(now, 2)))
				require.Equal(t, 2, res.Samples, res.Rejected.First)
				want++
				require.Len(t, w.read("a", named("x"))[`{__name__="x"}`], want)
				require.Len(t, w.read("a", named("y"))[`{__name__="y"}`], want-1)
			}
			res := w.append("a", new(batch).floats(x, sampleAt(-2*time.Hour, 2)))
			if name == "at once" || name == "after a restart" {
				require.Equal(t, map[series.Reason]int{series.ReasonTooOld: 1}, counts(&res.Rejected))
			}
			w.clock.advance(27 * time.Hour)
			require.Equal(t, 1, w.append("a", new(batch).floats(x, sampleAt(30*time.Hour, 3))).Samples)
			res = w.append("a", new(batch).floats(x, sampleAt(4*time.Hour, 3)))
			require.Equal(t, map[series.Reason]int{series.ReasonTooOld: 1}, counts(&res.Rejected), "time has come")
			w.restart()
			require.Len(t, w.read("a", named("y"))[`{__name__="y"}`], 3)
		})
	}
}

// What one sender takes to be the present does not shorten the window of the others.
func TestFutureSampleLeavesTheLateWindowAsItIs(t *testing.T) {
	const window = 2 * time.Hour
	for name, newest := range map[string]time.Duration{ // from now
		"of the future":       590 * time.Second,
		"as far as it may be": 10 * time.Minute,
		"of a wrong clock":    50 * time.Hour,
		"of now":              0,
		"of the past":         -30 * time.Minute,
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, nil)
			now := 3 * time.Hour // as the clock says
			w.append("a", new(batch).floats(bytesOf("__name__", "a"), sampleAt(now-window/2, 1)))
			w.append("a", new(batch).floats(bytesOf("__name__", "b"), sampleAt(now+newest, 1)))
			oldest := now + min(newest, 0) - window
			check := func(label string) {
				late := func(name string, at time.Duration) series.AppendResult {
					return w.append("a", new(batch).floats(bytesOf("__name__", name, "l", label), sampleAt(at, 1)))
				}
				for _, at := range []time.Duration{now - 6900*time.Second, oldest + time.Millisecond, oldest} {
					res := late(fmt.Sprint("c", at), at)
					require.Equal(t, 1, res.Samples, "%s: %s", at, res.Rejected.First)
				}
				res := late("d", oldest-time.Millisecond)
				require.Equal(t, map[series.Reason]int{series.ReasonTooOld: 1}, counts(&res.Rejected))
				from := "the current time"
				if newest < 0 {
					from = "the tenant's newest sample"
				}
				require.Contains(t, res.Rejected.First, "is 2h0m0.001s behind "+from+", outside the out-of-order time window of 2h0m0s")
			}
			check("at once")
			w.restart()
			check("after a restart")
		})
	}
}

// What is sent after a clock was ahead goes to the bucket in time, not when the time of that clock has come.
func TestBlocksAreCutAfterAClockWasAhead(t *testing.T) {
	w := newWorld(t, nil)
	w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(100*time.Hour, 1)))
	for minute := range 180 {
		now := 3*time.Hour + time.Duration(minute)*time.Minute
		w.append("a", new(batch).floats(bytesOf("__name__", "y"), sampleAt(now, 1)))
		w.clock.advance(time.Minute)
		w.runMaintenance(context.Background())
	}
	require.EqualValues(t, 120, w.samplesInBucket(), "one round, of the first two hours")
}
