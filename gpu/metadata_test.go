package gpu

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestMetadataIsComplete(t *testing.T) {
	recorded := recordedNames(defaultSpec(t, time.Minute))
	slices.Sort(recorded)
	all, err := Metadata()
	require.NoError(t, err)
	require.ElementsMatch(t, slices.Compact(recorded), slices.Collect(maps.Keys(all)), "update metadata.yml")
}
