package querier_test

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/admin/backup"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
)

// TestRestoreLifecycle makes a backup at a random point of TestBlockLifecycle, and then removes data for good. After a
// restore, queries must count the same samples as at that point.
func TestRestoreLifecycle(t *testing.T) {
	first := testSeed(t)
	runs := size[uint64](1, 12)
	for seed := first; seed < first+runs; seed++ {
		t.Run(fmt.Sprint("VARVE_SEED=", seed), func(t *testing.T) {
			l := &lifecycle{server: newServer(t, nil), rng: rand.New(rand.NewPCG(seed, 17)), now: time.Now()}
			l.backfill()
			for range 6 {
				pick(l.rng, l.backfill, l.deleteRandom, l.changeRules, l.crash, func() { l.compact(unlimitedUploads, 0) })()
			}
			saved := objstore.NewInMemBucket()
			s, _, err := backup.Backup(t.Context(), catalog.New(l.Bucket), catalog.New(saved), 0, backup.Options{})
			require.NoError(t, err)
			// Save the model of the expected samples, to rewind it along with the bucket. It is an array, so this
			// copies it.
			present := l.present
			rules := l.rules

			l.deleteRandom()
			for _, tomb := range l.tombstones() {
				require.NoError(t, catalogtest.Update(t.Context(), l.Bucket, testTenant, catalog.Erase(tomb.ID.String())))
			}
			l.rules = pick(l.rng, rules, []string{"{} raw 1d"}, []string{"{} raw 1d, downsampled forever"})
			for range l.rng.IntN(3) {
				l.compact(unlimitedUploads, 0)
			}

			l.present = present
			l.rules = rules
			// A day that had partly expired and awaited a merge cannot be compared with the result of that merge.
			// Replace takes such a day from the backup, but only if another backup holds what it overwrites, so make
			// one.
			_, _, err = backup.Backup(t.Context(), catalog.New(l.Bucket), catalog.New(saved), 0, backup.Options{})
			require.NoError(t, err)
			sel := backup.Selection{Replace: true}
			changes, err := backup.Restore(t.Context(), saved, s, catalog.New(l.Bucket), sel, backup.Options{})
			require.NoError(t, err, changes)
			l.compact(unlimitedUploads, 0)
			l.check()
		})
	}
}
