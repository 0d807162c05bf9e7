package plan

import (
	"testing"

	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/require"
)

func TestTraitsAreOfRangeFunctions(t *testing.T) {
	for name := range rangeFuncs {
		require.Contains(t, parser.Functions, name)
		require.Contains(t, parser.Functions[name].ArgTypes, parser.ValueTypeMatrix, name)
	}
}
