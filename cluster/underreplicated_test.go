package cluster

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/slots"
)

// A host crash can truncate the WAL, so the ingester adds an under-replication marker to the registry. Queriers then
// read all replicas until the affected ingesters have uploaded their data.
func TestUnderReplicatedAfterHostCrash(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	c.ingester.Slots().Announce(slots.Of(1, 2), time.Time{})
	markers := func() []registry.Entry {
		entries, err := registry.NewReader(c.bucket).List(ctx)
		require.NoError(t, err)
		_, markers := state.SplitMarkers(entries)
		return markers
	}
	// start simulates starting the ingester. A different boot ID, named after a weekday, means that the host rebooted.
	// A start stores the ID in the boot marker, and a clean shutdown removes it. A leftover of another boot is a crash.
	start := func(bootID string) {
		c.registration.bootMarker.bootID = []byte(bootID)
		c.registration.reportHostCrash(ctx)
	}
	start("monday")
	start("monday") // Process crash without a reboot.
	require.NoError(t, c.registration.bootMarker.Remove())
	start("tuesday") // Reboot after a clean shutdown.
	require.Empty(t, markers())

	healthy := c.bucket.Bucket
	c.bucket.Bucket = failingBucket{healthy} // The host crashes, and the first report fails.
	start("friday")
	c.bucket.Bucket = healthy
	require.NoError(t, c.registration.bootMarker.Remove()) // A clean shutdown must not erase the unreported crash.
	start("friday")
	require.Len(t, markers(), 1)
	require.Equal(t, slots.Of(1, 2), markers()[0].Held)
	start("friday")
	require.NoError(t, c.registration.bootMarker.Remove())

	require.NoError(t, c.markActive())
	// refresh installs a view in which this ingester, "i", and another each hold one of the marked slots. uploads maps
	// the name of a marker to its time, and says that they have uploaded all their data in response to it.
	refresh := func(uploads map[string]int64) *views {
		entries := []registry.Entry{{Name: "i", Held: slots.Of(1)}, {Name: "other", Held: slots.Of(2)}}
		for i := range entries {
			entries[i].RecoveryUploads = uploads
		}
		v := newViews(state.State{
			Entries: entries, Markers: markers(), RegistryReadAt: c.cfg.Now(),
			Losses: state.Losses(entries, markers(), nil),
		})
		c.current.Store(v)
		return v
	}
	require.False(t, refresh(nil).AllowsMinimalReads(c.cfg.stateConfig(), c.cfg.Now()))
	c.resolveLosses(ctx)
	require.Len(t, markers(), 1, "recovery uploads are pending")
	// Both ingesters have uploaded. VisibleAfter is 0 in this test, so the marker goes at once.
	refresh(map[string]int64{markerName("i"): markers()[0].Written.UnixMilli()})
	c.resolveLosses(ctx)
	require.Empty(t, markers())
	require.True(t, refresh(nil).AllowsMinimalReads(c.cfg.stateConfig(), c.cfg.Now()))
}
