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

// Valid writes must not be rejected because of other data in the tenant: inactive series do not count toward the series
// limit, and a future timestamp does not shrink the out-of-order window. Both must also hold after kill -9.
func TestValidWritesUnaffectedByOtherSeries(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	varve := startVarve(t, dir, "--limits.max-global-series-per-tenant=3000")
	now := time.Now().Add(-time.Minute).Truncate(time.Second)
	checkOutOfOrder := outOfOrderWithFutureSample(t, varve.withTenant("ahead"), now)
	checkUpgrade := driverUpgrade(t, varve.withTenant("upgrade"), now)
	varve.kill()
	varve = startVarve(t, dir, "--limits.max-global-series-per-tenant=3000")
	checkOutOfOrder(t, varve.withTenant("ahead"))
	checkUpgrade(t, varve.withTenant("upgrade"))
}

// outOfOrderWithFutureSample writes a sample almost 10m in the future, followed by one almost 7d in the past. Both are
// just within the default limits. It returns the check to run after a restart.
func outOfOrderWithFutureSample(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	write := func(s *server, name string, offset time.Duration) (int, string) {
		return s.write(newSeries(time.Now().Add(offset), 1, "__name__", name))
	}
	for _, x := range []struct {
		name   string
		offset time.Duration
	}{{"a", 0}, {"b", 590 * time.Second}, {"c", -168*time.Hour + 5*time.Minute}} {
		code, text := write(s, x.name, x.offset)
		require.Equal(t, 204, code, "%s: %s", x.name, text)
	}
	return func(t *testing.T, s *server) {
		code, text := write(s, "d", -168*time.Hour+5*time.Minute)
		require.Equal(t, 204, code, text)
		code, text = write(s, "e", -168*time.Hour-time.Second)
		require.Equal(t, 400, code, text)
		require.Contains(t, text, "behind the current time, outside the out-of-order time window of 1w")
		require.Len(t, s.instant(`{__name__=~"c|d|e"}[8d]`, now), 2)
	}
}

// driverUpgrade replaces all 2,000 series of a fleet with series that have a different driver label. Only active series
// may count toward the limit. It returns the check to run after a restart.
func driverUpgrade(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	send := func(s *server, list []prompb.TimeSeries) (int, string) {
		code, text := s.write(list...)
		for code == 503 { // Inactive series are being evicted.
			time.Sleep(100 * time.Millisecond)
			code, text = s.write(list...)
		}
		return code, text
	}
	gpus := func(driver string, n int, second int, v float64) (list []prompb.TimeSeries) {
		at := now.Add(time.Duration(second) * time.Second)
		for i := range n {
			list = append(list, newSeries(at, v, "__name__", "x", "driver", driver, "gpu", fmt.Sprint(i)))
		}
		return list
	}
	code, text := send(s, gpus("1", 2000, 0, 1))
	require.Equal(t, 204, code, text)
	stale := math.Float64frombits(value.StaleNaN)
	// These 4,000 series fit the limit of 3,000, because the stale markers make the old 2,000 inactive.
	code, text = send(s, append(gpus("2", 2000, 15, 1), gpus("1", 2000, 15, stale)...))
	require.Equal(t, 204, code, text)
	// Beside the 2,000 active series, only 1,000 of another driver's 1,500 fit. They are marked stale afterward.
	check := func(t *testing.T, s *server, other string, second int) {
		code, text := send(s, append(gpus("2", 2000, second, 1), gpus(other, 1500, second, 1)...))
		require.Equal(t, 400, code, text)
		require.Contains(t, text, "rejected 500 in total (series_limit: 500)")
		require.Contains(t, text, "per-tenant series limit of 3000 exceeded")
		got := s.instant("count by (driver) (x)", now.Add(time.Duration(second)*time.Second))
		require.Len(t, got, 2)
		for _, p := range got {
			want := map[string]string{"2": `"2000"`, other: `"1000"`}[p.Metric["driver"]]
			require.Equal(t, want, string(p.Value[1]))
		}
		code, text = send(s, gpus(other, 1000, second+1, stale))
		require.Equal(t, 204, code, text)
	}
	check(t, s, "3", 30)
	return func(t *testing.T, s *server) { check(t, s, "4", 45) }
}
