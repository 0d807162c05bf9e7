package main

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
)

// The default is the lesser of the CPUs and the GiB of memory, halved if there are other roles, and from 1 to 16.
func TestDefaultCompactorConcurrency(t *testing.T) {
	require.Equal(t, 8, defaultCompactorConcurrency(gossip.Compactor, 8, math.MaxInt64))
	require.Equal(t, 4, defaultCompactorConcurrency(gossip.Compactor, 64, 4<<30))
	require.Equal(t, 16, defaultCompactorConcurrency(gossip.Compactor, 64, 256<<30))
	require.Equal(t, 4, defaultCompactorConcurrency(gossip.Ingester, 8, 32<<30))
	require.Equal(t, 1, defaultCompactorConcurrency(gossip.Ingester|gossip.Compactor, 1, 512<<20))
}
