package gpu_test

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/capacity/billing"
)

func TestMetadataIsComplete(t *testing.T) {
	recorded := append(gpu.RecordedNames(defaultSpec(t, time.Minute)), billing.MetricChanges)
	recorded = append(recorded, gpu.SpendMetrics...)
	all, err := gpu.Metadata()
	require.NoError(t, err)
	require.ElementsMatch(t, recorded, slices.Collect(maps.Keys(all)), "update metadata.yml")
}
