package e2e

import (
	"fmt"
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/prometheus/prometheus/prompb"
	"github.com/stretchr/testify/require"
)

// TestBackfillTwoMonths writes two months of samples to an empty store as fast as possible, followed by a current
// sample. Varve is killed periodically while it cuts blocks, and must always return every sample exactly once.
func TestBackfillTwoMonths(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	const (
		days      = 60
		numSeries = 5
	)
	dir := t.TempDir()
	varve := startVarve(t, dir)
	now := time.Now().Truncate(time.Minute)
	start := now.Add(-days * 24 * time.Hour)
	sent := 0
	count := func() string { return varve.value(t, fmt.Sprintf("sum(count_over_time(x[%dd]))", days+1), now) }
	write := func(from time.Time, minutes int) {
		list := make([]prompb.TimeSeries, numSeries)
		for i := range list {
			list[i] = newSeries(from, 0, "__name__", "x", "i", strconv.Itoa(i))
			for m := 1; m < minutes; m++ {
				at := from.Add(time.Duration(m) * time.Minute)
				list[i].Samples = append(list[i].Samples, prompb.Sample{Timestamp: at.UnixMilli(), Value: float64(m)})
			}
		}
		waitFor(t, "the write succeeds", func() bool {
			code, text := varve.write(list...)
			require.Contains(t, []int{http.StatusNoContent, http.StatusServiceUnavailable}, code, text)
			return code == http.StatusNoContent
		})
		sent += numSeries * minutes
	}
	for h := range days*24 - 1 {
		write(start.Add(time.Duration(h)*time.Hour), 60)
		if h%290 == 289 { // About every 12 days.
			require.Equal(t, fmt.Sprintf("%q", strconv.Itoa(sent)), count(), "hour %d", h)
			varve.kill()
			varve = startVarve(t, dir)
			require.Equal(t, fmt.Sprintf("%q", strconv.Itoa(sent)), count(), "hour %d, after kill -9", h)
		}
	}
	write(now, 1)
	require.Equal(t, fmt.Sprintf("%q", strconv.Itoa(sent)), count())
}
