package ingester

import (
	"context"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// samplesInBucket counts them.
func (w *world) samplesInBucket() (n int64) {
	for _, m := range w.written() {
		n += m.Samples
	}
	return n
}

// What was acknowledged is in the bucket once writes were stopped and all was flushed, also that of a request which was
// let in before and takes long.
func TestNothingIsAcknowledgedAfterTheLastFlush(t *testing.T) {
	w := newWorld(t, nil)
	write := func(name string) error {
		var res series.AppendResult
		return w.Append(context.Background(), "a", &new(batch).floats(bytesOf("__name__", name), sampleAt(0, 1)).Batch, &res)
	}
	refused := func() {
		t.Helper()
		err := write("known")
		require.Equal(t, series.Unavailable, series.KindOf(err))
		require.ErrorContains(t, err, "ingester is leaving")
	}
	require.NoError(t, write("known"))

	creating := w.tenants["a"].createMu
	creating <- struct{}{} // nobody can make a series
	slow := make(chan error, 1)
	go func() { slow <- write("slow") }()
	underWay := func() bool {
		free := w.appendMu.TryLock()
		if free {
			w.appendMu.Unlock()
		}
		return !free
	}
	require.Eventually(t, underWay, time.Minute, time.Millisecond)

	flushed := make(chan error, 1)
	go func() {
		w.StopWrites()
		flushed <- w.Flush(context.Background())
	}()
	require.Eventually(t, w.leaving.Load, time.Minute, time.Millisecond)
	refused() // also while the slow one is waited for
	<-creating
	require.NoError(t, <-slow, "it was let in")
	require.NoError(t, <-flushed)
	require.EqualValues(t, 2, w.samplesInBucket())
	refused()
	require.Len(t, w.read("a", named("slow")), 1, "reads go on")

	uploads := w.Uploads()
	require.NoError(t, w.Flush(context.Background()))
	require.Equal(t, uploads, w.Uploads(), "nothing came since")

	w.ResumeWrites()
	require.NoError(t, write("later"))
	require.NoError(t, w.Flush(context.Background()))
	require.Greater(t, w.Uploads(), uploads)
}

// breakTenant makes a tenant one that cannot be opened, while the ingester is closed.
func (w *world) breakTenant(name string) (mend func()) {
	w.t.Helper()
	wal := filepath.Join(w.cfg.Dir, name, "wal")
	require.NoError(w.t, os.Rename(wal, wal+".away"))
	require.NoError(w.t, os.WriteFile(wal, []byte("no folder"), 0o666))
	return func() {
		w.t.Helper()
		require.NoError(w.t, os.Remove(wal))
		require.NoError(w.t, os.Rename(wal+".away", wal))
	}
}

// A flush that leaves out a tenant is an error that names it: its samples are nowhere but here.
func TestFlushIsAboutEveryTenant(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.LocalRetention = 0 })
	x := new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1))
	w.append("idle", x)
	w.clock.advance(w.cfg.IdleTimeout)
	w.runMaintenance(context.Background())
	w.clock.advance(w.cfg.VisibleAfter)
	w.runMaintenance(context.Background())
	require.Equal(t, stateClosed, w.tenants["idle"].state)
	w.append("bad", x)
	w.append("good", x)
	require.NoError(t, w.Close())
	mend := w.breakTenant("bad")
	w.start()

	err := w.Flush(context.Background())
	require.ErrorContains(t, err, "tenant bad")
	require.NotContains(t, err.Error(), "good")
	require.NotContains(t, err.Error(), "idle", "all of it is in the bucket")
	require.EqualValues(t, 2, w.samplesInBucket(), "the others are flushed all the same")

	mend()
	bad := w.tenants["bad"]
	bad.mu.Lock()
	bad.state = stateReopening
	bad.mu.Unlock()
	require.ErrorContains(t, w.Flush(context.Background()), "tenant bad is being reopened")
	bad.mu.Lock()
	bad.state = stateFailed
	bad.mu.Unlock()
	w.runMaintenance(context.Background())
	require.NoError(t, w.Flush(context.Background()))
	require.EqualValues(t, 3, w.samplesInBucket())
}

// startInCluster starts the ingester, which was closed, as one that has slots.
func (w *world) startInCluster(grew func()) {
	w.t.Helper()
	keys := slots.DefaultKeys()
	i, err := New(w.cfg, Options{Bucket: w.bkt, Logger: slog.New(slog.DiscardHandler), Now: w.clock.now, SlotKeys: &keys, OnSlotAdded: grew})
	require.NoError(w.t, err)
	require.NoError(w.t, i.Start(context.Background()))
	w.Ingester = i
}

// A tenant that cannot be opened may have samples of any slot: as long as it is not known of which, whoever looks for
// one of them asks here, and gets an error.
func TestAllSlotsAreHeldWhileATenantCannotBeRead(t *testing.T) {
	w := newWorld(t, nil)
	keys := slots.DefaultKeys()
	x := bytesOf("__name__", "x", "cluster", "c", "node", "n1")
	w.append("bad", new(batch).floats(x, sampleAt(0, 1)))
	require.NoError(t, w.Close())
	mend := w.breakTenant("bad")
	grew := 0
	w.startInCluster(func() { grew++ })
	require.Equal(t, slots.All(), w.HeldSlots())
	require.Equal(t, 1, grew)
	_, _, err := w.Querier(context.Background(), "bad", 0, math.MaxInt64, nil)
	require.Error(t, err)
	w.runMaintenance(context.Background())
	require.Equal(t, slots.All(), w.HeldSlots(), "no better yet")

	mend()
	w.runMaintenance(context.Background())
	require.Equal(t, slots.Of(keys.Slot("bad", x)), w.HeldSlots())

	// Once it has been open its slots are known, whatever happens then.
	bad := w.tenants["bad"]
	mendAgain := w.breakTenant("bad")
	require.Error(t, bad.reopen())
	require.Equal(t, slots.Of(keys.Slot("bad", x)), w.HeldSlots())
	mendAgain()
	w.runMaintenance(context.Background())
	require.Equal(t, slots.Of(keys.Slot("bad", x)), w.HeldSlots())
}

// Nobody knows what was in a block that is set aside. Only if all can read it from the bucket it does not matter.
func TestAllSlotsAreHeldWhenABlockWasSetAside(t *testing.T) {
	for name, c := range map[string]struct {
		uploaded time.Duration // before
		want     slots.Set
	}{
		"that others do not know of": {time.Minute, slots.All()},
		"that is in the bucket":      {time.Hour, slots.Set{}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, func(c *Config) { c.Dir += "[1]" })
			w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
			require.NoError(t, w.Flush(context.Background()))
			dest, err := w.Quarantined()
			require.NoError(t, err)
			require.Empty(t, dest)
			require.NoError(t, w.Close())
			dir := w.tenants["a"].dir
			for _, name := range []string{"wal", "wbl", headChunksDir} {
				require.NoError(t, os.RemoveAll(filepath.Join(dir, name)))
			}
			require.NoError(t, os.Truncate(filepath.Join(dir, blockDirs(dir)[0], "index"), 10))
			w.clock.advance(c.uploaded)
			w.startInCluster(nil)
			require.Equal(t, c.want, w.HeldSlots())
			dest, err = w.Quarantined()
			require.NoError(t, err)
			require.Equal(t, []string{filepath.Join(dir, quarantineDir)}, dest)
		})
	}
}
