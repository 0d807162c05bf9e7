package backup_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/admin/backup"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
)

// firstBlock returns the earliest live block of a resolution.
func (e *env) firstBlock(resolution int64) *block.Manifest {
	for _, m := range e.listing().All() {
		if m.Resolution == resolution {
			return m
		}
	}
	e.Fatalf("no block has the resolution %d", resolution)
	return nil
}

func fileName(f block.File) string { return block.TenantPrefix(tenant) + "/" + f.Name }

// damages are the ways in which a backup can lose a block.
var damages = []struct {
	name  string
	apply func(*env, *block.Manifest) error
}{
	{"missing file", func(e *env, m *block.Manifest) error { return e.saved.Delete(e.Context(), fileName(m.Data[0])) }},
	{"truncated series table", func(e *env, m *block.Manifest) error {
		return bucket.WriteObject(e.Context(), e.saved, fileName(m.SeriesTable), []byte("PAR1"))
	}},
	{"corrupt file", func(e *env, m *block.Manifest) error {
		return bucket.WriteObject(e.Context(), e.saved, fileName(m.Data[0]), make([]byte, m.Data[0].Bytes))
	}},
	{"missing manifests", func(e *env, m *block.Manifest) error {
		return catalog.DeleteObjects(e.Context(), e.saved, []string{m.Name()})
	}},
}

func TestRestoreWithoutDerivedBlock(t *testing.T) {
	for _, damage := range damages {
		t.Run(damage.name, func(t *testing.T) {
			e := newEnv(t)
			e.write(1, "ab")
			e.write(25, "ab")
			e.settle()
			e.backup()
			require.NoError(t, damage.apply(e, e.firstBlock(hour)))
			e.lose("")

			require.Regexp(t, "2025-06-15 warn .* aggregates", e.restore(1))
			e.expect("a1 a25 b1 b25")
			e.settle()
			e.expectHourly("a1 a25 b1 b25")
			// Hours 1 and 25 are on two days, and each day has a 5m and a 1h block again.
			require.Len(t, e.listing().Downsampled, 4)
		})
	}
}

func TestRestoreWithoutRawBlock(t *testing.T) {
	for _, damage := range damages {
		t.Run(damage.name, func(t *testing.T) {
			e := newEnv(t)
			e.write(1, "a")
			e.write(3, "b")
			e.backup()
			require.NoError(t, damage.apply(e, e.firstBlock(0)))
			e.restore(1) // Nothing is lost while the bucket has the block.
			e.lose("")

			// An incomplete day stays in Version.Awaited, so a second restore fails in the same way. Only a rebuild
			// gives up on the day, which also allows backups again.
			for range 2 {
				changes, err := e.tryRestore(e.saved, 1, backup.Selection{})
				require.ErrorContains(t, err, "varve bucket rebuild")
				require.Regexp(t, "lost .*raw samples? from 2025-06-15 00:00:00 to 2025-06-15 02:00", changes)
				e.expect("b3")
				require.Error(t, e.listing().Version.CheckFullyRestored(), "queries would not notice the gap")
			}
			require.Contains(t, e.rebuild(), "2025-06-15 lost")
			e.expect("b3")
			e.backup()
		})
	}
}

func TestRestoreKeepsAggregatesOfLostRawBlock(t *testing.T) {
	e := newEnv(t)
	e.write(1, "ab")
	e.backup()
	e.settle()
	e.backup()
	require.NoError(t, e.saved.Delete(t.Context(), fileName(e.firstBlock(0).Data[0])))
	e.lose("")

	// Backup 2 has lost the compacted raw block, but has its aggregates. Backup 1 still has the uncompacted input.
	_, err := e.tryRestore(e.saved, 2, backup.Selection{})
	require.ErrorContains(t, err, "another backup")
	e.write(3, "a")
	e.settle()
	// Downsampling the day again from a3 alone would have replaced these aggregates.
	e.expectHourly("a1 b1")

	e.restore(1)
	e.settle()
	e.expect("a1 a3 b1")
}

// The raw samples of series a expire before the backup, so they cannot be downsampled again. Unlike in
// TestRestoreWithoutDerivedBlock, the missing aggregates are therefore a loss.
func TestRestoreNamesLostAggregatesOfExpiredSamples(t *testing.T) {
	e := newEnv(t)
	e.rules = []string{`{id="a"} raw 1d, downsampled forever`}
	e.write(1, "ab")
	e.settle()
	e.backup()
	require.NoError(t, e.saved.Delete(t.Context(), fileName(e.firstBlock(hour).Data[0])))
	e.lose("")

	changes, err := e.tryRestore(e.saved, 1, backup.Selection{})
	require.Error(t, err)
	require.Regexp(t, `lost \d+ 1h aggregates`, changes)
	e.expect("b1")
}

func TestRebuildNamesLosses(t *testing.T) {
	for _, tc := range []struct {
		name                    string
		resolution              int64
		keepInputs, loseCatalog bool
		wantLoss                bool
	}{
		{name: "aggregates", resolution: hour},
		{name: "raw block whose inputs remain", keepInputs: true},
		{name: "raw block", wantLoss: true},
		{name: "raw block and catalog", loseCatalog: true, wantLoss: true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			e := newEnv(t)
			e.write(1, "a")
			e.write(3, "b")
			// One pass merges the day, but leaves its two inputs in the bucket. settle deletes them.
			e.compact(1, 0)
			if !tc.keepInputs {
				e.settle()
			}
			e.lose(e.firstBlock(tc.resolution).Data[0].Name)
			if tc.loseCatalog {
				e.lose("catalog")
			}
			changes := e.rebuild()
			require.Equal(t, tc.wantLoss, strings.Contains(changes, "2025-06-15 lost"), changes)
		})
	}
}
