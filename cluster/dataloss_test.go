package cluster

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/slots"
)

// If data loss cannot be recorded on disk because the disk is full, it is still kept in memory and in the registry.
func TestDataLossWithFullDisk(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	// The member is the ingester "i". An empty registeredFile means that its disk is registered and has no loss.
	c.put(t, registry.Entry{Name: "i", Held: slots.Of(1, 2)})
	require.NoError(t, os.WriteFile(c.registration.registeredFile(), nil, 0o666))
	tmpPath := c.registration.registeredFile() + ".tmp"
	require.NoError(t, os.Mkdir(tmpPath, 0o777)) // Makes writes to the file fail.
	require.Error(t, c.registration.reportCorruption())
	require.NoError(t, c.registration.restoreLoss(ctx))
	require.NotNil(t, c.registration.loss.Load(), "the loss is kept in memory")
	require.Equal(t, slots.Of(1, 2), c.registration.loss.Load().slots)

	require.NoError(t, c.markActive())
	require.Error(t, c.registration.writeEntry(ctx))
	require.True(t, c.registration.needsWrite(), "the write must be retried")
	c.registration.loss.Store(nil)
	require.NoError(t, c.registration.restoreLoss(ctx), "after a restart")
	require.NotNil(t, c.registration.loss.Load(), "restored from the registry")
	require.Equal(t, slots.Of(1, 2), c.registration.loss.Load().slots)

	require.NoError(t, os.Remove(tmpPath))
	require.NoError(t, c.registration.writeEntry(ctx))
	require.False(t, c.registration.needsWrite())
	stored, err := readLoss(c.registration.registeredFile())
	require.NoError(t, err)
	require.Equal(t, slots.Of(1, 2), stored.slots)
}

func TestUnreadableRecordOfLossCoversAllHeldSlots(t *testing.T) {
	t.Parallel()
	for _, content := range []string{`{"lost":"00`, "\x00\x00\x00\x00", "garbage"} {
		c := newMember(t)
		c.put(t, registry.Entry{Name: "i", Held: slots.Of(2, 3)})
		require.NoError(t, os.WriteFile(c.registration.registeredFile(), []byte(content), 0o666))
		require.NoError(t, c.ensureRegistered(t.Context()))
		require.True(t, c.HasLostSamples())

		require.NoError(t, c.markActive())
		require.NoError(t, c.registration.writeEntry(t.Context()))
		stored, err := readLoss(c.registration.registeredFile())
		require.NoError(t, err)
		require.Equal(t, slots.Of(2, 3), stored.slots)
	}
}

func TestCombineLosses(t *testing.T) {
	t.Parallel()
	// A combined loss has the union of the slots, the latest time and the lowest watermark. Samples before a watermark
	// had been uploaded, so only the lowest holds for all losses. A loss of all slots means that they were unknown, and
	// combineLosses replaces them with the entry's Held and Lost.
	stored := &localLoss{slots: slots.Of(1), detectedAt: noon, watermark: 3}
	detected := &localLoss{slots: slots.Of(2), detectedAt: noon.Add(time.Hour), watermark: 4}
	entry := &registry.Entry{Held: slots.Of(3), Lost: slots.Of(4), LostAt: noon.Add(time.Minute), LostWatermark: 2}
	allSlots := &localLoss{slots: slots.All(), detectedAt: noon.Add(time.Hour), watermark: 1}
	for _, tc := range []struct {
		name                   string
		entry                  *registry.Entry
		stored, detected, want *localLoss
	}{
		{name: "no entry and no loss"},
		{name: "entry without a loss", entry: &registry.Entry{Held: slots.Of(3)}},
		{
			name: "stored and detected", stored: stored, detected: detected,
			want: &localLoss{slots: slots.Of(1, 2), detectedAt: noon.Add(time.Hour), watermark: 3},
		},
		{
			name: "registered and stored", entry: entry, stored: stored,
			want: &localLoss{slots: slots.Of(1, 4), detectedAt: noon.Add(time.Minute), watermark: 2},
		},
		{
			name: "only registered", entry: entry,
			want: &localLoss{slots: slots.Of(4), detectedAt: noon.Add(time.Minute), watermark: 2},
		},
		{
			name: "all slots are narrowed to the registered ones", entry: entry, detected: allSlots,
			want: &localLoss{slots: slots.Of(3, 4), detectedAt: noon.Add(time.Hour), watermark: 1},
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			require.Equal(t, tc.want, combineLosses(tc.entry, tc.stored, tc.detected))
		})
	}
	require.Equal(t, slots.All(), combineLosses(nil, stored, allSlots).slots, "no registry entry to narrow it to")
}

func TestRepeatedDataLossAccumulates(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	first := c.cfg.Now().Add(-time.Hour)
	c.registration.loss.Store(&localLoss{slots: slots.Of(1, 2), detectedAt: first, watermark: 1})
	held := slots.Of(2, 3)
	// Corruption affects the slots in the registry entry, which entrySlots caches.
	c.registration.entrySlots.Store(&held)
	require.NoError(t, c.registration.reportCorruption())
	require.Equal(t, slots.Of(1, 2, 3), c.registration.loss.Load().slots)
	require.True(t, c.registration.loss.Load().detectedAt.After(first))
	require.Zero(t, c.registration.loss.Load().watermark, "the second loss has no watermark")
}

// A process that gives up its node name to another one misses all writes to that process. If it is restarted, its data
// loss must therefore include the other process's slots and extend to the time of the restart.
func TestDataLossAfterYieldingName(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	stopped := false
	c.opts.Shutdown = func() { stopped = true }
	held := slots.Of(1, 2)
	c.registration.entrySlots.Store(&held)
	require.NoError(t, os.WriteFile(c.registration.registeredFile(), nil, 0o666))
	c.yieldName(ctx, gossip.Member{Meta: gossip.Meta{Name: "i", Process: 2, Started: noon}}, false)
	require.True(t, stopped)
	require.ErrorContains(t, c.conflictErr(), "has the same node name")
	require.ErrorContains(t, c.registration.writeEntry(ctx), "has the same node name", "entry is the other process's")
	require.Error(t, c.write(), "writes are stopped")

	// The other process registers its own slots. Clearing the state in memory then stands in for a restart.
	c.put(t, registry.Entry{Name: "i", Held: slots.Of(2, 3)})
	c.nameHolder.Store(nil)
	c.registration.loss.Store(nil)
	restartedAt := time.Now()
	require.NoError(t, c.registration.restoreLoss(ctx))
	require.Equal(t, slots.Of(1, 2, 3), c.registration.loss.Load().slots)
	require.False(t, c.registration.loss.Load().detectedAt.Before(restartedAt))
	stored, err := readLoss(c.registration.registeredFile())
	require.NoError(t, err)
	// On disk, the loss is still open-ended, as yieldName has recorded it.
	require.Equal(t, slots.All(), stored.closeOpenEnded(noon, nil).slots, "no registry entry to limit the slots")
}

func TestOutdatedDiskIsDataLoss(t *testing.T) {
	t.Parallel()
	start := func(t *testing.T, c *testMember) { require.NoError(t, c.ensureRegistered(t.Context())) }
	report := func(t *testing.T, c *testMember) { require.NoError(t, c.ReportOutdatedDisk(t.Context(), c.bucket)) }
	for _, tc := range []struct {
		name     string
		lastDisk string // In the registry entry.
		run      func(*testing.T, *testMember)
		want     slots.Set
	}{
		{name: "same disk", lastDisk: "own", run: start},
		{name: "entry names no disk", run: start},
		{name: "another disk has stood in", lastDisk: "other", run: start, want: slots.Of(1, 2)},
		{
			name: "another disk has stood in, and the bucket was down at startup", lastDisk: "other",
			run: func(*testing.T, *testMember) {}, want: slots.Of(1, 2),
		},
		{
			name: "outdated heartbeat, and then a crash", lastDisk: "own", want: slots.Of(1, 2),
			run: func(t *testing.T, c *testMember) {
				report(t, c)
				c.registration.loss.Store(nil)
				start(t, c)
			},
		},
		{name: "outdated heartbeat, and the bucket was down at startup", lastDisk: "own", run: report, want: slots.All()},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			c := newMember(t)
			c.put(t, registry.Entry{Name: "i", Held: slots.Of(1, 2), Disk: tc.lastDisk})
			require.NoError(t, os.WriteFile(c.registration.registeredFile(), nil, 0o666))
			tc.run(t, c)
			require.NoError(t, c.markActive())
			require.NoError(t, c.registration.writeEntry(t.Context()))
			require.Equal(t, tc.want, c.entry(t).Lost)
			require.Equal(t, "own", c.entry(t).Disk)
		})
	}
}

func TestRecoveryDoesNotClearLaterLoss(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	require.NoError(t, c.registration.reportCorruption())
	recovered := c.registration.loss.Load()
	require.NoError(t, c.registration.reportCorruption())
	require.Error(t, c.registration.clearLoss(t.Context(), recovered))
	require.NotNil(t, c.registration.loss.Load())
	require.NoError(t, c.registration.clearLoss(t.Context(), c.registration.loss.Load()))
}

func TestEntryIsRenewed(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	require.NoError(t, c.markActive())
	require.NoError(t, c.registration.writeEntry(t.Context()))
	written := c.entry(t).Written
	require.NoError(t, c.registration.renewEntry(t.Context()))
	require.Equal(t, written, c.entry(t).Written, "not due yet")
	c.clockOffset = state.RenewalInterval
	require.NoError(t, c.registration.renewEntry(t.Context()))
	require.GreaterOrEqual(t, c.entry(t).Written.Sub(written), state.RenewalInterval)
}

func TestEmptyDiskLoss(t *testing.T) {
	t.Parallel()
	require.Nil(t, emptyDiskLoss(nil, noon), "not registered")
	require.Nil(t, emptyDiskLoss(&registry.Entry{Held: slots.All(), Empty: true}, noon), "never accepted a write")
	require.NotNil(t, emptyDiskLoss(&registry.Entry{Held: slots.All(), Joining: true}, noon), "joining proves nothing")
	// An ingester without slots had nothing to lose.
	require.Nil(t, emptyDiskLoss(&registry.Entry{}, noon))
	repeatedLoss := emptyDiskLoss(&registry.Entry{
		Held: slots.Of(1), Watermark: 6, Lost: slots.Of(2), LostAt: noon.Add(-time.Hour), LostWatermark: 5,
	}, noon)
	require.Equal(t, &localLoss{slots: slots.Of(1, 2), detectedAt: noon, watermark: 5}, repeatedLoss)

	file := filepath.Join(t.TempDir(), "registered")
	for _, l := range []*localLoss{nil, repeatedLoss} {
		require.NoError(t, l.writeRegisteredFile(file))
		got, err := readLoss(file)
		require.NoError(t, err)
		require.Equal(t, l, got)
	}
	// Invalid JSON, and two slot sets: one is not hexadecimal, and the other too short.
	for _, content := range []string{"{", `{"lost":"zz"}`, `{"lost":"00"}`} {
		require.NoError(t, os.WriteFile(file, []byte(content), 0o666))
		_, err := readLoss(file)
		require.ErrorContains(t, err, file)
	}
}
