package head_test

import (
	"encoding/binary"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// slowHead is a head whose syncs of a WAL last until the test ends them. It must run in a synctest bubble.
type slowHead struct {
	*head.Head
	t     *testing.T
	syncs chan slowSync // The syncs in progress.
}

type slowSync struct {
	wal    string
	result chan error
}

func withSlowHead(t *testing.T, test func(*testing.T, *slowHead)) {
	synctest.Test(t, func(t *testing.T) {
		h := &slowHead{t: t, syncs: make(chan slowSync, 100)}
		opts := testOptions()
		opts.Intercept = func(op, path string, do func() error) error {
			if op != "sync" || !strings.Contains(path, ".wal/") {
				return do()
			}
			s := slowSync{wal: filepath.Base(filepath.Dir(path)), result: make(chan error)}
			h.syncs <- s
			return <-s.result
		}
		var err error
		h.Head, err = head.Open(t.Context(), t.TempDir(), opts)
		require.NoError(t, err)
		test(t, h)
		require.Empty(t, h.syncs, "a needless sync")
		require.NoError(t, h.Close())
	})
}

// inBackground runs f until it returns or waits for the disk.
func inBackground(f func() error) chan error {
	done := make(chan error, 1)
	go func() { done <- f() }()
	synctest.Wait()
	return done
}

func (h *slowHead) write(at int64) chan error {
	return inBackground(func() error { return write(h.Head, point{named("__name__", "x"), at}) })
}

func (h *slowHead) checkpoint() chan error {
	return inBackground(func() error { return h.Checkpoint(h.t.Context(), math.MinInt64) })
}

// endSync ends the only sync in progress, which must be that of the given WAL.
func (h *slowHead) endSync(wal string, err error) {
	require.Len(h.t, h.syncs, 1)
	s := <-h.syncs
	require.Equal(h.t, wal, s.wal)
	s.result <- err
	synctest.Wait()
}

const firstWAL, secondWAL = "00000001.wal", "00000002.wal"

func TestWaitingRequestsShareSync(t *testing.T) {
	withSlowHead(t, func(t *testing.T, h *slowHead) {
		first := h.write(0)
		var others []chan error
		for at := range int64(31) { // The first of these is a duplicate.
			others = append(others, h.write(at))
		}
		got, err := readAndClose(h.View(head.AllTime()))
		require.NoError(t, err)
		require.Len(t, got, 31, "appends and reads go on during a sync")
		require.Empty(t, first)

		h.endSync(firstWAL, nil)
		require.NoError(t, <-first)
		for _, done := range others {
			require.Empty(t, done, "the sync began before this commit")
		}
		h.endSync(firstWAL, nil)
		for _, done := range others {
			require.NoError(t, <-done)
		}
		require.NoError(t, h.Sync())
	})
}

func TestFailedSyncDisablesWAL(t *testing.T) {
	withSlowHead(t, func(t *testing.T, h *slowHead) {
		original, duplicate := h.write(1), h.write(1)
		h.endSync(firstWAL, errInjected)
		require.ErrorIs(t, <-original, errInjected)
		require.ErrorIs(t, <-duplicate, errInjected)
		require.ErrorIs(t, <-h.write(1), errInjected)
		require.True(t, h.Stats().NeedsRepair)

		require.NoError(t, <-h.checkpoint())
		retry := h.write(1)
		h.endSync(secondWAL, nil)
		require.NoError(t, <-retry)
	})
}

// A sample in a new WAL is useless without the definition of its series, which the previous WAL may have yet to sync.
func TestSyncWaitsForPreviousWAL(t *testing.T) {
	for _, result := range []error{nil, errInjected} {
		withSlowHead(t, func(t *testing.T, h *slowHead) {
			creating := h.write(1)
			checkpoint := h.checkpoint()
			later := h.write(2)
			require.Empty(t, later)
			h.endSync(firstWAL, result)
			require.ErrorIs(t, <-creating, result)
			require.NoError(t, <-checkpoint)
			if result != nil {
				require.ErrorIs(t, <-later, result)
				later = h.write(2)
			}
			h.endSync(secondWAL, nil)
			require.NoError(t, <-later)
		})
	}
}

// A power cut can keep any part of what follows the last sync. None of it was acknowledged.
func TestHoleAfterLastSyncIsNoLoss(t *testing.T) {
	for hole := range 3 { // A definition, a sample of that series, and another.
		h := newHistory(t, 1)
		h.open()
		h.scrape()
		ends := []int{h.lastRecord.to}
		for _, times := range [][]int64{nil, {1}, {2}, {3}} {
			var app head.Appender
			app.Begin(t.Context(), h.head)
			s := app.GetOrCreate(series.FromStrings("__name__", "new"))
			for _, at := range times {
				p := point{nameOfSeries(s), at}
				outcome, err := app.Append(s, new(p.sample(0)))
				require.NoError(t, err)
				h.appended(p, 0, outcome)
			}
			require.NoError(t, app.Commit())
			ends = append(ends, h.lastRecord.to)
		}
		h.kill()
		h.hostCrashed = true
		clear(h.crashed[h.lastRecord.path][ends[hole]:ends[hole+1]])
		h.crashed[strings.Replace(h.lastRecord.path, ".wal/", ".series/", 1)] = []byte{}
		h.restart() // It fails if a loss is reported.
		h.finish()
	}
}

// A release that did not wait for the disk has left a floor in the summary. A power cut may have lost samples since.
func TestPowerCutOfUnsyncedWALIsReported(t *testing.T) {
	h := newHistory(t, 1)
	h.open()
	h.scrape()
	h.stop()
	path := filepath.Join(h.dir, head.Dir, "00000001.committed")
	summary, err := os.ReadFile(path)
	require.NoError(t, err)
	const floor = 1234
	binary.BigEndian.PutUint64(summary[len(summary)-8:], floor)
	binary.BigEndian.PutUint32(summary[4:], checksum(summary[8:]))
	require.NoError(t, os.WriteFile(path, summary, 0o666))

	h.hostCrashed, h.lossy = true, true
	h.open()
	require.Equal(t, []head.Range{{Min: floor, Max: math.MaxInt64}}, h.reported)
	h.finish()
}
