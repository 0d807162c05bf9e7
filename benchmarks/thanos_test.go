package main

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFormatError(t *testing.T) {
	reference := map[string]float64{"a": 100, "b": 10, "c": 0, "d": 1}
	for want, got := range map[string]map[string]float64{
		"0":            {"a": 100 + 1e-9, "b": 10, "c": 0, "d": 1},
		"0 / 50 %":     {"a": 100, "b": 5, "c": 0, "d": 1},
		"50 % / 400 %": {"a": 500, "b": 5, "c": 0, "d": 1.5},
		"0 / ∞":        {"a": 100, "b": 10, "c": 1, "d": 1},
		"0.6 % / 1.2 %, 50 % missing, 25 % extra": {"a": 100, "b": 10.12, "e": 1},
	} {
		require.Equal(t, want, formatError(reference, got))
	}
}

func TestAnnotationSuffix(t *testing.T) {
	require.Empty(t, annotationSuffix([]byte(`{"infos":["metric might not be a counter"]}`)))
	require.Equal(t, ", annotated", annotationSuffix([]byte(`{"warnings":["some are missing"]}`)))
}
