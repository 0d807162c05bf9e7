package fleet

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestNativeHistogramNeverResets(t *testing.T) {
	m := mixture{median: 3, sigma: 0.08, slowMedian: 5, slowSigma: 0.08}
	previous := nativeHistogram(m, 0, 0).ToFloat(nil)
	for n := 1.0; n <= 1000; n++ {
		numSlow := max(0, n-600)
		h := nativeHistogram(m, n, numSlow).ToFloat(nil)
		require.Equal(t, n, h.Count)
		require.False(t, h.DetectReset(previous), "at observation %v", n)
		previous = h
	}
}
