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
	all, err := Metadata()
	require.NoError(t, err)
	require.ElementsMatch(t, recorded, slices.Collect(maps.Keys(all)), "update metadata.yml")
}
