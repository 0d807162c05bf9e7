package rules

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestByMetricIsSorted(t *testing.T) {
	var names, got []string
	for i := range 30 { // Prometheus keeps a set of this size in a map.
		names = append(names, fmt.Sprintf("metric_%02d", i))
	}
	for _, s := range Named(names...).ByMetric() {
		got = append(got, s[0].Value)
	}
	require.Equal(t, names, got)
}
