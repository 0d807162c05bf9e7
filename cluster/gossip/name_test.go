package gossip

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestServingProcessKeepsItsName(t *testing.T) {
	t.Parallel()
	// A nonzero incarnation means that both have claimed the name. The state then decides, before the start time does.
	serving := &Meta{State: Active, incarnation: 2, Started: time.Unix(2, 0)}
	earlier := &Meta{State: Starting, incarnation: 1, Started: time.Unix(1, 0)}
	require.True(t, serving.precedes(earlier))
	require.False(t, earlier.precedes(serving))
}
