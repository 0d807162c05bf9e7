package gpu

import (
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestMetadataIsComplete(t *testing.T) {
	m, err := New(DefaultConfig())
	require.NoError(t, err)
	recorded := trackedMetrics()
	for _, r := range m.Group(nil).Recording().Rules {
		recorded = append(recorded, r.Name)
	}
	slices.Sort(recorded)
	all, err := Metadata()
	require.NoError(t, err)
	require.ElementsMatch(t, slices.Compact(recorded), slices.Collect(maps.Keys(all)), "update metadata.yml")
}
