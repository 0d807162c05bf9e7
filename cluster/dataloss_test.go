package cluster

import (
	"os"
	"path/filepath"
	"strconv"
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

// A disk restored from an older copy is detected as data loss, because its generation counter is lower than the one in
// the registry. A crash during startup must not be mistaken for a restore.
func TestRestoredDiskDetected(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	restart := func() {
		c.registration.diskGeneration = 0
		c.registration.loss.Store(nil)
		c.registration.entrySlots.Store(nil)
	}
	entry := func() *registry.Entry { return c.entry(t) }
	c.put(t, registry.Entry{Name: "i", Held: slots.Of(1, 2)})
	require.NoError(t, os.WriteFile(c.registration.registeredFile(), nil, 0o666))
	for n := range uint64(3) {
		restart()
		require.NoError(t, c.ensureRegistered(ctx))
		require.Nil(t, c.registration.loss.Load())
		require.Equal(t, n+1, entry().DiskGeneration, "each start must increment the registered generation")
	}
	restart()
	require.NoError(t, c.registration.initDiskGeneration(entry())) // Crash before the registry write.
	restart()
	require.NoError(t, c.ensureRegistered(ctx))
	require.Nil(t, c.registration.loss.Load())
	require.Equal(t, uint64(5), entry().DiskGeneration, "five starts, including the one that crashed")

	restart()
	// Restore an older disk: its generation is 4, but the registry has 5.
	require.NoError(t, os.WriteFile(c.registration.diskGenerationFile(), []byte("4"), 0o666))
	require.NoError(t, c.registration.initDiskGeneration(entry())) // Crash after detecting the loss.
	restart()
	require.NoError(t, c.ensureRegistered(ctx))
	require.NotNil(t, c.registration.loss.Load(), "the loss detected before the crash must be read back from disk")
	require.Equal(t, slots.Of(1, 2), c.registration.loss.Load().slots)
	require.Equal(t, uint64(7), entry().DiskGeneration, "two more starts, counted from the registry's 5")

	// If the bucket is unavailable at startup, the next registry write detects the restore.
	restart()
	require.NoError(t, os.WriteFile(c.registration.registeredFile(), nil, 0o666))
	require.NoError(t, os.WriteFile(c.registration.diskGenerationFile(), []byte("6"), 0o666))
	require.NoError(t, c.markActive())
	require.NoError(t, c.registration.writeEntry(ctx))
	require.Equal(t, slots.Of(1, 2), entry().Lost)

	// The recovery from one loss must not clear a later one.
	recovered := c.registration.loss.Load()
	require.NoError(t, c.registration.reportCorruption())
	require.Error(t, c.registration.clearLoss(ctx, recovered))
	require.NotNil(t, c.registration.loss.Load())
	require.NoError(t, c.registration.clearLoss(ctx, c.registration.loss.Load()))

	// The generation also advances hourly, to detect the restore of a snapshot taken while the process was running.
	snapshotGeneration := entry().DiskGeneration
	require.NoError(t, c.registration.advanceDiskGeneration(ctx))
	require.Equal(t, snapshotGeneration, entry().DiskGeneration, "must not advance before RenewalInterval")
	c.clockOffset = state.RenewalInterval
	require.NoError(t, c.registration.advanceDiskGeneration(ctx))
	require.Equal(t, snapshotGeneration+1, entry().DiskGeneration)
	require.NoError(t, c.registration.advanceDiskGeneration(ctx))
	require.Equal(t, snapshotGeneration+1, entry().DiskGeneration)
	restart()
	require.NoError(t, os.WriteFile(c.registration.registeredFile(), nil, 0o666))
	restored := strconv.AppendUint(nil, snapshotGeneration, 10)
	require.NoError(t, os.WriteFile(c.registration.diskGenerationFile(), restored, 0o666))
	require.NoError(t, c.ensureRegistered(ctx))
	require.NotNil(t, c.registration.loss.Load())
}

func TestEmptyDiskLoss(t *testing.T) {
	t.Parallel()
	require.Nil(t, emptyDiskLoss(nil, noon), "not registered")
	require.Nil(t, emptyDiskLoss(&registry.Entry{Held: slots.All(), Joining: true}, noon), "never active")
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
