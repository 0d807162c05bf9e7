package recompute_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// runAhead lets rateRule record the steps 11 to 13 before their samples arrive, and returns the ruler.
func runAhead(w *rulertest.World) *rulertest.Member {
	w.SetRules(rateRule)
	w.Send(`c{job="a"}`, -5, 9, counter)
	w.Until(1.5)
	m := w.Run("r1")
	w.Until(14.5)
	w.Send(`c{job="a"}`, 10, 60, counter)
	return m
}

func TestOutdatedResultsAreNamedDespiteACorruptReport(t *testing.T) {
	rulertest.SimulateDamage(t, func(t *testing.T, w *rulertest.World, damage func(string)) {
		runAhead(w).Kill()
		damage("__varve__/late/")
		m := w.Run("r2")
		w.Until(30.5)
		require.Equal(t, "[r] 11-13", outdated(m))
		w.RequireEmptyQueue()
	})
}

func TestOutdatedResultsAreNamedDespiteACorruptCheckpoint(t *testing.T) {
	rulertest.SimulateDamage(t, func(t *testing.T, w *rulertest.World, damage func(string)) {
		runAhead(w).Kill()
		damage("__varve__/ruler/")
		m := w.Run("r2")
		w.Until(30.5)
		// The steps 12 and 13 had no results, and follow the estimate of the checkpoint, so they have been filled.
		require.Equal(t, "[r] 11-11", outdated(m))
		require.Regexp(t, `^0-10:2 11:\S+ 12-29:2$`, w.Points("r"))
	})
}

func TestCorruptNotesAreFoundAgain(t *testing.T) {
	rulertest.SimulateDamage(t, func(t *testing.T, w *rulertest.World, damage func(string)) {
		m := runAhead(w)
		w.Until(20.5)
		require.Equal(t, "[r] 11-13", outdated(m))
		damage("__varve__/ruler/a/notes.json")
		require.Contains(t, warnings(w.Run("querier")), "notes.json was corrupt")
		w.Until(25.5)
		require.Equal(t, "[r] 11-13", outdated(m))
		require.Empty(t, warnings(m))
		w.RequireEmptyQueue()
	})
}

func TestOutageIsFilledDespiteACorruptCheckpoint(t *testing.T) {
	rulertest.SimulateDamage(t, func(t *testing.T, w *rulertest.World, damage func(string)) {
		w.SetRules(rulertest.HotRule, freshRule)
		w.Send(`temp{gpu="0"}`, -60, 60, rulertest.Constant(60))
		w.Outage(10.6)
		damage("__varve__/ruler/")
		w.Until(40.5)
		w.Run("r1")
		w.Until(50.5)
		require.Equal(t, "0-49:1", w.Points("gpus"))
		w.RequireEmptyQueue()
	})
}

func TestOutageIsFilledDespiteACorruptRecordOfACrash(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.SetRules(freshRule)
		w.Send(`temp{gpu="0"}`, 0, 60, rulertest.Constant(60))
		w.Outage(40.5)
		var records int
		for name := range w.Bucket.Objects() {
			if id, isCheckpoint := strings.CutPrefix(name, "__varve__/ruler/"); isCheckpoint {
				require.NoError(t, w.Bucket.Upload(t.Context(), "__varve__/quarantine/"+id+".fill", strings.NewReader("{")))
				records++
			}
		}
		require.Equal(t, 1, records)
		w.Run("r1")
		w.Until(50.5)
		require.Equal(t, "0-49:1", w.Points("gpus"))
	})
}
