package cluster

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
)

// An ingester that restarts while the compactor is down must not erase the record of that compactor before reading it.
func TestEntryRecordsCompactor(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	require.NoError(t, c.markActive())
	recorded := func(s state.State) bool {
		c.current.Store(newViews(s))
		require.NoError(t, c.registration.syncEntry(t.Context()))
		e, err := registry.Read(t.Context(), c.bucket, "i")
		require.NoError(t, err)
		return e.HasCompactor
	}
	// A zero RegistryReadAt means that the member has not read the registry yet.
	require.False(t, recorded(state.State{}))
	require.True(t, recorded(state.State{RegistryReadAt: time.Now(), HasCompactor: true}))
	c.registration = newRegistration(c.Cluster) // Simulates the restart.
	require.True(t, recorded(state.State{}))
	require.False(t, recorded(state.State{RegistryReadAt: time.Now()}))
}
