package encoding

import (
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"
)

func TestLocalityIgnoresNUMANode(t *testing.T) {
	var h Hasher
	locality := func(pairs ...string) uint64 { return h.ID(labels.FromStrings(pairs...)).Locality }
	require.Equal(t, locality("instance", "a"), locality("instance", "a", "node", "0"))
	require.NotEqual(t, locality("instance", "a", "node", "0"), locality("instance", "b", "node", "0"))
	require.NotEqual(t, locality("gpu", "0"), locality("gpu", "1"))
}
