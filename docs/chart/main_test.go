package main

import (
	"bytes"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestChartMatchesREADME(t *testing.T) {
	readme, err := os.ReadFile("../../README.md")
	require.NoError(t, err)
	stored, err := os.ReadFile("../images/benchmarks.svg")
	require.NoError(t, err)
	var drawn strings.Builder
	require.NoError(t, run(bytes.NewReader(readme), &drawn))
	require.Equal(t, drawn.String(), string(stored), "run make generate")

	require.ErrorContains(t, run(strings.NewReader("| [CPU](a.md) | 900 ms | 1.2 s |"), &drawn), "same unit")
}
