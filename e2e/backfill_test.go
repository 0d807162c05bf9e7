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

// TestMonthsAtOnce fills a fresh store with two months as fast as it takes them, then with the present. It is killed
// now and then, while it cuts blocks. At any time a query over all of it has every sample once.
func TestMonthsAtOnce(t *testing.T) {
	t.Parallel()
	const days, many = 60, 5
	dir := t.TempDir()
	varve := startVarve(t, dir)
	now := time.Now().Truncate(time.Minute)
	begin, sent := now.Add(-days*24*time.Hour), 0
	all := func() string { return varve.value(t, fmt.Sprintf("sum(count_over_time(x[%dd]))", days+1), now) }
	write := func(from time.Time, minutes int) {
		list := make([]prompb.TimeSeries, many)
		for i := range list {
			list[i] = ts(from, 0, "__name__", "x", "i", strconv.Itoa(i))
			for m := 1; m < minutes; m++ {
				list[i].Samples = append(list[i].Samples, prompb.Sample{Timestamp: from.Add(time.Duration(m) * time.Minute).UnixMilli(), Value: float64(m)})
			}
		}
		waitFor(t, "samples are taken", func() bool {
			code, text := varve.write(list...)
			require.Contains(t, []int{http.StatusNoContent, http.StatusServiceUnavailable}, code, text)
			return code == http.StatusNoContent
		})
		sent += many * minutes
	}
	for h := range days*24 - 1 {
		write(begin.Add(time.Duration(h)*time.Hour), 60)
		if h%290 == 289 {
			require.Equal(t, fmt.Sprintf("%q", strconv.Itoa(sent)), all(), "hour %d", h)
			varve.kill()
			varve = startVarve(t, dir)
			require.Equal(t, fmt.Sprintf("%q", strconv.Itoa(sent)), all(), "hour %d, after kill -9", h)
		}
	}
	write(now, 1)
	require.Equal(t, fmt.Sprintf("%q", strconv.Itoa(sent)), all())
}
