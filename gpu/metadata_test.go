package gpu_test

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
)

func TestMetadataIsComplete(t *testing.T) {
	recorded := gpu.RecordedNames(defaultSpec(t, time.Minute))
	all, err := gpu.Metadata()
	require.NoError(t, err)
	require.ElementsMatch(t, recorded, slices.Collect(maps.Keys(all)), "update metadata.yml")
}
