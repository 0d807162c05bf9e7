package main

import (
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
)

// TestOpenDayMatchesModel is like TestLifecycleMatchesModel, but time passes in hours, so the operations meet the
// disposable copies of two-hour ranges. Each history follows a day from noon until it is compacted.
func TestOpenDayMatchesModel(t *testing.T) {
	t.Parallel()
	for _, seed := range testSeeds(t, scaled(1, 30)) {
		t.Run(fmt.Sprint("VARVE_SEED=", seed), func(t *testing.T) {
			today := simulationStart.Truncate(day)
			// A copy only speeds up queries until its day is compacted. With one shard, ranges this small would get
			// none.
			s := newStoppedSimulation(t, seed, "--compactor.min-shards=2")
			s.setTime(today.Add(12 * time.Hour))
			s.start()
			for range 5 {
				s.writeRange()
			}
			s.compact()
			s.check()
			require.NotEmpty(t, s.copiesOf(today))
			require.True(t, s.hasReadProjections, "no query has read a copy")

			// A step that is listed several times is picked more often.
			steps := []func(){
				s.write, s.write, s.importBlock, s.backfill, s.deleteSettled, s.deleteSettled, s.cancelDeletion,
				s.eraseDeletion, s.changeRules, s.compact, s.compact, s.compact, s.crash, s.restoreFromBackup,
			}
			for s.now.Before(today.Add(day + 6*time.Hour)) {
				for range 5 {
					pick(s, steps...)()
					s.check()
					s.checkPanels()
				}
				s.writeRange()
			}
			s.compactFully()
			s.check()
			require.Empty(t, s.copiesOf(today))
		})
	}
}

// writeRange lets two hours pass, in which an HA pair and some other senders write, and then uploads their samples.
func (s *simulation) writeRange() {
	for range 2 * time.Hour / slot {
		from := s.now
		s.setTime(from.Add(slot))
		samples := s.randomSamples(from, s.now)
		for _, replica := range []string{"a", "b"} {
			for i := range samples {
				samples[i].replica = replica
			}
			s.writeSamples(samples)
		}
		s.write()
	}
	require.NoError(s.t, s.server.ingester.Flush(s.t.Context()))
}

// deleteSettled deletes samples that are old enough to be in a copy.
// A slot is 30 minutes here, so the deletion starts 4 to 9.5 hours ago.
func (s *simulation) deleteSettled() {
	from := s.now.Add(-time.Duration(8+s.rng.IntN(12)) * slot)
	s.deleteRange(from, from.Add(pick(s, slot, 3*time.Hour)))
}

// eraseDeletion ends the undo window of the last deletion.
func (s *simulation) eraseDeletion() {
	if len(s.deletions) == 0 {
		return
	}
	d := &s.deletions[len(s.deletions)-1]
	if d.erased {
		return
	}
	s.logf("erase %s", d.id)
	s.mustAdmin("erase", url.Values{"id": {d.id}, "confirm": {"true"}})
	d.erased = true
}

// restoreFromBackup replaces all storage with a new backup, which must have no copies.
func (s *simulation) restoreFromBackup() {
	s.logf("back up, and restore into a new installation")
	require.NoError(s.t, s.server.ingester.Flush(s.t.Context()))
	s.stop()
	backup := s.t.TempDir()
	out, err := s.catalogCommand("backup", backup)
	require.NoError(s.t, err, out)
	require.NoError(s.t, fs.WalkDir(os.DirFS(backup), ".", func(name string, _ fs.DirEntry, err error) error {
		require.NotContains(s.t, name, "disposable")
		return err
	}))

	s.dir = s.t.TempDir()
	out, err = s.catalogCommand("restore", backup)
	require.NoError(s.t, err, out)
	s.start()
}

// checkPanels checks that cached, uncached and raw results are equal.
func (s *simulation) checkPanels() {
	for _, query := range []string{`sum by (team) (x)`, `increase(x[1h])`} {
		p := panel{query: query, span: 20 * time.Hour, step: 10 * time.Minute, params: "aliases=false"}
		got := s.refresh(p)
		p.params += "&max_source_resolution=0s"
		require.Equal(s.t, s.load(p, "Cache-Control", "no-store"), got, query)
	}
}

// copiesOf returns the live disposable blocks of a day.
func (s *simulation) copiesOf(start time.Time) []*block.Manifest {
	l, err := catalogtest.Load(s.t.Context(), s.server.bucket, modelTenant)
	require.NoError(s.t, err)
	return block.Overlapping(l.Disposable, start.UnixMilli(), start.Add(day).UnixMilli())
}
