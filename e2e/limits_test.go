package e2e

import (
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/prompb"
	"github.com/stretchr/testify/require"
)

// What others send takes nothing from a sender: neither the series that have ended, nor the sample of a clock that is
// ahead. Both hold after kill -9, too.
func TestNobodyIsRefusedForOthers(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	varve, now := startVarve(t, dir, "--limits.max-global-series-per-tenant=3000"), time.Now().Add(-time.Minute).Truncate(time.Second)
	late, ended := lateBesideTheFuture(t, varve.as("ahead"), now), upgrade(t, varve.as("upgrade"), now)
	varve.kill()
	varve = startVarve(t, dir, "--limits.max-global-series-per-tenant=3000")
	late(t, varve.as("ahead"))
	ended(t, varve.as("upgrade"))
}

// lateBesideTheFuture: the clock of one sender is ahead by nearly as much as is accepted.
func lateBesideTheFuture(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	write := func(s *server, name string, from time.Duration) (int, string) {
		return s.write(ts(time.Now().Add(from), 1, "__name__", name))
	}
	for _, x := range []struct {
		name string
		from time.Duration
	}{{"a", 0}, {"b", 590 * time.Second}, {"c", -6900 * time.Second}} {
		code, text := write(s, x.name, x.from)
		require.Equal(t, 204, code, "%s: %s", x.name, text)
	}
	return func(t *testing.T, s *server) {
		code, text := write(s, "d", -6900*time.Second)
		require.Equal(t, 204, code, text)
		code, text = write(s, "e", -7201*time.Second)
		require.Equal(t, 400, code, text)
		require.Contains(t, text, "behind the present, at most 2h0m0s is accepted")
		require.Len(t, s.samples(`{__name__=~"c|d|e"}`, now), 2)
	}
}

// upgrade: all 2,000 series of a fleet end and come back with another label. Below the limit are those that live.
func upgrade(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	send := func(t *testing.T, s *server, list []prompb.TimeSeries) (int, string) {
		code, text := s.write(list...)
		for code == 503 { // series that have ended are being dropped just now
			time.Sleep(100 * time.Millisecond)
			code, text = s.write(list...)
		}
		return code, text
	}
	gpus := func(driver string, n int, second int, v float64) (list []prompb.TimeSeries) {
		at := now.Add(time.Duration(second) * time.Second)
		for i := range n {
			list = append(list, ts(at, v, "__name__", "x", "driver", driver, "gpu", fmt.Sprint(i)))
		}
		return list
	}
	code, text := send(t, s, gpus("1", 2000, 0, 1))
	require.Equal(t, 204, code, text)
	stale := math.Float64frombits(value.StaleNaN)
	code, text = send(t, s, append(gpus("2", 2000, 15, 1), gpus("1", 2000, 15, stale)...))
	require.Equal(t, 204, code, text)
	check := func(t *testing.T, s *server, other string, second int) {
		code, text := send(t, s, append(gpus("2", 2000, second, 1), gpus(other, 1500, second, 1)...))
		require.Equal(t, 400, code, text)
		require.Contains(t, text, "refused 500 in all (series_limit: 500)")
		require.Contains(t, text, "the tenant has 3000 live series already, which is its limit")
		got := s.instant("count by (driver) (x)", now.Add(time.Duration(second)*time.Second))
		require.Len(t, got, 2)
		for _, p := range got {
			require.Equal(t, map[string]string{"2": `"2000"`, other: `"1000"`}[p.Metric["driver"]], string(p.Value[1]))
		}
		code, text = send(t, s, gpus(other, 1000, second+1, stale))
		require.Equal(t, 204, code, text)
	}
	check(t, s, "3", 30)
	return func(t *testing.T, s *server) { check(t, s, "4", 45) }
}
