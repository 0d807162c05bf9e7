package backup_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/admin/backup"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

const (
	tenant    = "acme"
	hour      = int64(3_600_000)
	start     = int64(1_749_945_600_000) // 2025-06-15.
	ruleGroup = "__varve__/rules/acme/1.json"
)

// env is a live bucket and the destination of its backups. A series is known by its label "id".
type env struct {
	*testing.T
	live, saved          *objstore.InMemBucket
	rules, replicaLabels []string
	opts                 backup.Options
}

func newEnv(t *testing.T) *env {
	t.Parallel()
	return &env{T: t, live: objstore.NewInMemBucket(), saved: objstore.NewInMemBucket()}
}

// write uploads a block with a sample for each letter.
func (e *env) write(atHour int64, ids string) {
	buildtest.Upload(e, e.live, tenant, blocktest.Write(e, func(app storage.AppenderV2) {
		for _, id := range ids {
			ls := labels.FromStrings("__name__", "m", "id", string(id))
			_, err := app.Append(0, ls, 0, start+atHour*hour+1000, 1, nil, nil, storage.AppendV2Options{})
			require.NoError(e, err)
		}
	}))
}

func (e *env) update(edit catalog.Edit) {
	require.NoError(e, catalogtest.Update(e.Context(), e.live, tenant, edit))
}

func selector(id string) block.Selector {
	return block.Selector{labels.MustNewMatcher(labels.MatchEqual, "id", id)}
}

// delete begins a deletion of a series and returns its ID. The samples are masked at once, but stay stored until the
// undo window ends.
func (e *env) delete(id string) string {
	tomb, err := block.NewTombstone(0, math.MaxInt64, time.Now(), selector(id))
	require.NoError(e, err)
	e.update(catalog.Delete(tomb))
	return tomb.ID.String()
}

// settle runs a compactor until all undo windows have ended and all garbage is gone.
func (e *env) settle() { e.compact(8, 8*24*time.Hour) }

// compact runs a compactor until it is idle, once per pass. Its uptime, which ends undo windows and deletion delays,
// grows by pause after each. With a single pass, the retired inputs thus stay in the bucket.
func (e *env) compact(passes int, pause time.Duration) {
	rules, err := retention.Parse(e.rules)
	require.NoError(e, err)
	cfg := compactor.DefaultConfig(2 * time.Hour)
	uptime := time.Duration(0)
	cfg.Dir = e.TempDir()
	c, err := compactor.New(cfg, compactor.Options{
		Bucket: &bucket.Client{Bucket: e.live}, Retention: retention.Fixed(rules),
		ReplicaLabels: func(string) []string { return e.replicaLabels },
		Now:           func() time.Time { return time.Now().AddDate(0, 0, 2) },
		Uptime:        func() time.Duration { return uptime },
	})
	require.NoError(e, err)
	for range passes {
		for i := 0; c.RunOnce(e.Context()); i++ {
			require.Less(e, i, 20)
		}
		uptime += pause
	}
}

func (e *env) listing() catalog.Listing {
	l, err := catalogtest.Load(e.Context(), e.live, tenant)
	require.NoError(e, errors.Join(err, l.RawDamage, l.DownsampledDamage))
	return l
}

// expect checks the visible raw samples, each as its ID and hour. After write(3, "ab"), they are "a3 b3".
func (e *env) expect(want string) {
	e.Helper()
	found := map[string]bool{}
	reader := scan.NewReader(rangecache.Uncached(e.live), 1<<20, nil)
	require.NoError(e, reader.EachSeries(e.Context(), tenant, nil, scan.FullRanges(catalog.Live(e.listing().Raw)), 0,
		scan.MaxTime, func(ls labels.Labels, c *scan.Cursor, ref source.Ref) error {
			times, _, err := c.Samples(ref, 0, scan.MaxTime, nil, nil)
			for _, t := range times {
				found[fmt.Sprint(ls.Get("id"), (t-start)/hour)] = true
			}
			return err
		}))
	require.Equal(e, want, strings.Join(slices.Sorted(maps.Keys(found)), " "))
}

// expectHourly is like expect for the first sample of each day in the 1h aggregates.
func (e *env) expectHourly(want string) {
	e.Helper()
	found := map[string]bool{}
	reader := scan.NewReader(rangecache.Uncached(e.live), 1<<20, nil)
	for _, p := range catalogtest.Periods(e.listing().Downsampled).All() {
		m := p.Coarsest().Block
		if m == nil {
			continue
		}
		require.NoError(e, reader.EachAggregated(e.Context(), tenant, m, nil, func(labels.Labels) bool { return true },
			m.TimeRange(), func(ls labels.Labels, t, _ int64) { found[fmt.Sprint(ls.Get("id"), (t-start)/hour)] = true }))
	}
	require.Equal(e, want, strings.Join(slices.Sorted(maps.Keys(found)), " "))
}

// tryBackup backs up src, and then prunes all but the newest keep backups. With 0, it prunes none.
func (e *env) tryBackup(src objstore.Bucket, keep int) (copied int64, err error) {
	_, copied, err = backup.Backup(e.Context(), catalog.New(src), catalog.New(e.saved), keep, e.opts)
	return copied, err
}

// backup makes the next backup, numbered from 1, and returns the bytes copied. It removes no old ones.
func (e *env) backup() int64 {
	copied, err := e.tryBackup(e.live, 0)
	require.NoError(e, err)
	return copied
}

func (e *env) tryRestore(src objstore.Bucket, number int, sel backup.Selection) (string, error) {
	s, err := backup.Read(e.Context(), e.saved, number)
	require.NoError(e, err)
	changes, err := backup.Restore(e.Context(), src, s, catalog.New(e.live), sel, e.opts)
	return fmt.Sprint(changes), err
}

// restore also checks that a dry run before it, and a repetition after it, change nothing.
func (e *env) restore(number int) (changes string) {
	e.Helper()
	run := func(dryRun bool) string {
		e.opts.DryRun = dryRun
		out, err := e.tryRestore(e.saved, number, backup.Selection{})
		require.NoError(e, err, out)
		return out
	}
	requireNoChange := func(dryRun bool) {
		before := len(e.live.Objects())
		out := run(dryRun)
		require.Equal(e, before, len(e.live.Objects()), out)
	}
	requireNoChange(true)
	changes = run(false)
	requireNoChange(false)
	return changes
}

func (e *env) rebuild() string {
	changes, err := backup.Rebuild(e.Context(), catalog.New(e.live), tenant, e.opts)
	require.NoError(e, err)
	return fmt.Sprint(changes)
}

// lose deletes the live objects whose names contain part. With "", that is the whole bucket.
func (e *env) lose(part string) {
	for name := range e.live.Objects() {
		if strings.Contains(name, part) {
			require.NoError(e, e.live.Delete(e.Context(), name))
		}
	}
}

func (e *env) corrupt(bkt *objstore.InMemBucket, day string) {
	for name, data := range bkt.Objects() {
		if strings.Contains(name, "period="+day) {
			require.NoError(e, bucket.WriteObject(e.Context(), bkt, name, make([]byte, len(data))))
		}
	}
}

// hooked calls a function before the nth read of a Parquet file.
type hooked struct {
	objstore.Bucket
	n    int
	hook func() error
}

func (h *hooked) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if strings.HasSuffix(name, ".parquet") {
		h.n--
		if h.n == 0 {
			if err := h.hook(); err != nil {
				return nil, err
			}
		}
	}
	return h.Bucket.Get(ctx, name)
}

// The samples are from 2025, so a retention of 1d has expired them. With "id" as a replica label, deduplication merges
// the series a and b into one.
func TestRestoreAfterLoss(t *testing.T) {
	for name, lose := range map[string]func(*env){
		"retention":      func(e *env) { e.rules = []string{"{} raw 1d"} },
		"of raw samples": func(e *env) { e.rules = []string{`{id="a"} raw 1d, downsampled forever`} },
		"deduplication":  func(e *env) { e.replicaLabels = []string{"id"} },
		"deletion":       func(e *env) { e.delete("a") },
		"bucket":         func(e *env) { e.lose("") },
		"day":            func(e *env) { e.lose("2025-06-15") },
	} {
		for _, compacted := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", compacted=", compacted), func(t *testing.T) {
				e := newEnv(t)
				e.write(1, "ab")
				e.write(3, "ab")
				if compacted {
					e.settle()
				}
				e.backup()
				lose(e)
				e.settle()
				e.rules = nil
				e.replicaLabels = nil
				e.write(25, "c")
				require.Contains(t, e.restore(1), "2025-06-15 restore")
				e.expect("a1 a3 b1 b3 c25")
				for _, m := range e.listing().Raw {
					// Restored files need new names, because a paused compactor may yet delete the old ones.
					require.Nil(t, e.saved.Objects()[m.Objects(tenant)[0]], "a name was used again")
				}
				e.settle()
				e.expect("a1 a3 b1 b3 c25")
				e.expectHourly("a1 b1 c25")
				require.Equal(t, "[]", e.restore(1))
			})
		}
	}
}

func TestRestoreKeepsLateSamples(t *testing.T) {
	e := newEnv(t)
	e.write(1, "abx")
	e.delete("x")
	e.backup()
	e.write(3, "c")
	e.delete("a")
	e.settle()
	e.write(5, "x") // Its deletion has completed.
	e.update(catalog.Erase(e.delete("b")))
	e.expect("c3 x5")
	// a1 and b1 come back, because they were deleted after the backup. x1 was deleted before it.
	require.Contains(t, e.restore(1), "with the samples of deletion")
	e.expect("a1 b1 c3 x5")
	e.settle()
	e.expect("a1 b1 c3 x5")
	e.expectHourly("a1 b1 c3 x5")
}

func TestRestoreAggregates(t *testing.T) {
	e := newEnv(t)
	e.write(1, "abx")
	e.write(25, "abx")
	e.rules = []string{"{} raw 1d, downsampled forever"}
	e.settle()
	e.expect("")
	e.backup()
	e.lose("")
	_, err := e.tryRestore(e.saved, 1, backup.Selection{Days: &block.TimeRange{From: start, To: start + 1}})
	require.NoError(t, err)
	e.expectHourly("a1 b1 x1")
	e.restore(1)
	e.delete("x")
	e.backup()
	e.delete("a")
	e.settle()
	e.expectHourly("b1 b25")
	e.restore(2)
	e.settle()
	e.expectHourly("a1 a25 b1 b25")
}

// On June 16, the bucket has lost data, but also has an upload (c27) that the backup lacks, and the two versions cannot
// be merged. Replace overwrites such a day only once another backup has its live blocks. June 15 has no newer upload.
// The rebuild accepts the loss of files, without which the second backup would refuse the bucket as damaged.
func TestRestoreRefusesDay(t *testing.T) {
	for _, tc := range []struct {
		name     string
		lose     func(*env)
		wantNote string
	}{
		{"retention", func(e *env) { e.rules = []string{`{id="a"} raw 1d`} }, "will delete it"},
		{"deduplication", func(e *env) { e.replicaLabels = []string{"id"} }, "deduplicated again"},
		{"lost files", func(e *env) { e.lose("period=") }, "accept the loss with"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			e := newEnv(t)
			e.write(1, "ab")
			e.write(25, "ab")
			e.backup()
			e.write(27, "c")
			tc.lose(e)
			e.settle()
			before := e.listing().Raw
			changes, err := e.tryRestore(e.saved, 1, backup.Selection{Replace: true})
			require.ErrorContains(t, err, "1 day could not be restored")
			require.Regexp(t, "2025-06-16 refuse.*2025-06-15 restore", changes)
			require.Contains(t, changes, tc.wantNote)
			// Index 0 is June 15. The blocks of the refused day must be untouched.
			require.Equal(t, catalog.Refs(before[1:]...), catalog.Refs(e.listing().Raw[1:]...))

			e.rebuild()
			e.backup()
			_, err = e.tryRestore(e.saved, 1, backup.Selection{Replace: true})
			require.NoError(t, err)
			e.expect("a1 a25 b1 b25")
		})
	}
}

// backfill replaces series a by series r.
func (e *env) backfill() { e.commitResults(catalog.New(e.live), e.results(3, "r")) }

// results uploads the files of a rule backfill's block, which replaces the series "a" in the first four hours. atHour
// must put it after all other blocks, because it is taken from the end of the listing.
func (e *env) results(atHour int64, ids string) *block.Manifest {
	e.write(atHour, ids)
	raw := e.listing().Raw
	m := *raw[len(raw)-1]
	// Keep only the Parquet files, so that the caller can publish them under the changed manifest.
	require.NoError(e, catalogtest.Remove(e.Context(), e.live, tenant, &m))
	require.NoError(e, catalog.DeleteObjects(e.Context(), e.live, []string{m.Name()}))
	r := &block.Replacement{ID: ulid.Make(), From: start, To: start + 4*hour, Series: []block.Selector{selector("a")}}
	m.Replacements = []*block.Replacement{r}
	m.OnlyReplacements = true
	// A replacement acts as a tombstone, which spares only the blocks that list its ID as a source.
	m.Sources = slices.SortedFunc(slices.Values(append(m.Sources, r.ID)), ulid.ULID.Compare)
	return &m
}

func (e *env) commitResults(cat *catalog.Catalog, m *block.Manifest) {
	_, err := cat.Publish(e.Context(), tenant, m, func(*catalog.Version) (*catalog.Commit, error) {
		return catalog.Begin(catalog.Operation{
			Kind: catalog.KindRuleBackfill, Tombstones: []block.StoredTombstone{m.Replacements[0].Tombstone().Stored()},
			Targets: []catalog.Target{{Ref: catalog.RefOf(m)}},
		}), nil
	})
	require.NoError(e, err)
}

func (e *env) undoAll() {
	for _, op := range e.listing().Version.Undoable() {
		_, err := backup.Undo(e.Context(), catalog.New(e.live), tenant, fmt.Sprint(op.ID))
		require.NoError(e, err)
	}
}

func TestOperationsStayUndoable(t *testing.T) {
	for _, lost := range []string{"__varve__", "catalog"} {
		t.Run(lost, func(t *testing.T) {
			e := newEnv(t)
			e.write(1, "abc")
			e.backfill()
			e.delete("b")
			e.backup()
			e.lose(lost)
			e.restore(1)
			e.expect("c1 r3")
			e.undoAll()
			e.restore(1)
			e.expect("a1 b1 c1")
		})
	}
}

func TestRestoreDeletedTenant(t *testing.T) {
	e := newEnv(t)
	e.write(1, "a")
	e.backup()
	_, err := catalog.New(e.live).DeleteTenant(t.Context(), tenant)
	require.NoError(t, err)
	e.settle()
	require.Contains(t, e.restore(1), "has been deleted")
	e.expect("")
	_, err = e.tryRestore(e.saved, 1, backup.Selection{Tenants: []string{tenant}})
	require.NoError(t, err)
	e.settle()
	e.expect("a1")
}

// A statement (the bill of a closed month) leaves the backups only when its tenant is deleted. That deletion must not
// excuse the loss of a statement of a later tenant with the same name.
func TestStatementsOfReusedTenant(t *testing.T) {
	const statement = "__varve__/statements/" + tenant + "/000001.json.gz"
	e := newEnv(t)
	e.write(1, "a")
	require.NoError(t, e.live.Upload(t.Context(), statement, strings.NewReader("first")))
	e.backup()
	_, err := catalog.New(e.live).DeleteTenant(t.Context(), tenant)
	require.NoError(t, err)
	e.settle()
	require.NotContains(t, e.live.Objects(), statement)

	require.NoError(t, e.live.Upload(t.Context(), statement, strings.NewReader("second")))
	e.backup()
	e.lose("statements")
	_, err = e.tryBackup(e.live, 1)
	require.ErrorContains(t, err, "000001.json.gz is missing")
	// The failed run was still recorded as backup 3, with the statement carried over from backup 2.
	e.restore(3)
	require.Equal(t, "second", string(e.live.Objects()[statement]))
}

func TestCompactionDuringCopies(t *testing.T) {
	e := newEnv(t)
	e.write(1, "ab")
	e.write(3, "b")
	compact := func() error {
		e.settle()
		return nil
	}
	_, err := e.tryBackup(&hooked{Bucket: e.live, n: 2, hook: compact}, 0)
	require.NoError(t, err)
	e.delete("a")
	e.settle()
	writeAndCompact := func() error {
		e.write(5, "c")
		return compact()
	}
	_, err = e.tryRestore(&hooked{Bucket: e.saved, n: 2, hook: writeAndCompact}, 1, backup.Selection{})
	require.NoError(t, err)
	e.settle()
	e.expect("a1 b1 b3 c5")
}

func TestBackupHistory(t *testing.T) {
	e := newEnv(t)
	e.write(1, "ab")
	require.NoError(t, bucket.WriteObject(t.Context(), e.live, ruleGroup, []byte("{}")))
	first := e.listing().Raw[0]
	// The first read copies the series table, and the second, of the data file, fails.
	_, err := e.tryBackup(&hooked{e.live, 2, func() error { return io.ErrClosedPipe }}, 0)
	require.ErrorIs(t, err, io.ErrClosedPipe)
	require.Equal(t, first.Data[0].Bytes, e.backup(), "it resumes")
	require.Zero(t, e.backup())

	e.delete("a")
	e.settle()
	e.lose(ruleGroup)
	_, err = e.tryBackup(e.live, 2)
	require.NoError(t, err)
	e.backup()
	e.lose("")
	// Backups 1 and 2 have series a and the rule group, and 3 and 4 have neither. Backup 1 has been pruned.
	e.restore(4)
	e.expect("b1")
	require.Nil(t, e.live.Objects()[ruleGroup])
	e.restore(2)
	e.expect("a1 b1")
	require.NotNil(t, e.live.Objects()[ruleGroup])

	e.backup()
	require.NoError(t, backup.Forget(t.Context(), e.saved, 4)) // Pruning spares the last backup before a restore.
	_, err = e.tryBackup(e.live, 1)
	require.NoError(t, err)
	require.Nil(t, e.saved.Objects()[first.Objects(tenant)[0]])
	e.lose("")
	e.restore(6)
	e.expect("a1 b1")
}

func TestBackupRefusesDamage(t *testing.T) {
	// Commit 1 creates the catalog, so 002 and 003 are the commits of the two writes.
	for _, lost := range []string{"__varve__", "catalog", "002.json.gz", "003.json.gz", "2025-06-15", ".parquet"} {
		t.Run(lost, func(t *testing.T) {
			e := newEnv(t)
			e.write(1, "a")
			e.write(25, "a")
			e.backup()
			e.lose(lost)
			before := e.saved.Objects()
			_, err := e.tryBackup(e.live, 1)
			require.ErrorIs(t, err, catalog.ErrDamaged)
			require.Equal(t, before, e.saved.Objects())
			e.restore(1)
			e.expect("a1 a25")
			e.backup()
		})
	}
}

// A repair gives an erased deletion a new undo window, but an undo cannot bring back what has been purged meanwhile.
func TestReopenedDeletionSaysSo(t *testing.T) {
	for name, lost := range map[string]string{"catalog": "catalog", "commit": catalog.CommitName(tenant, 2)} {
		t.Run(name, func(t *testing.T) {
			e := newEnv(t)
			e.write(1, "ab")
			id := e.delete("b")
			e.update(catalog.Erase(id))
			e.backup()
			e.lose(lost)
			require.Regexp(t, "deletion.*was final", e.restore(1))
			outcome, err := backup.Undo(t.Context(), catalog.New(e.live), tenant, id)
			require.NoError(t, err)
			require.Contains(t, outcome, "was final, so an undo brings back only what is still stored")
		})
	}
}

func TestRestoreAfterRollback(t *testing.T) {
	e := newEnv(t)
	e.write(1, "abx")
	e.delete("b")
	old := e.live.Objects()
	e.undoAll()
	e.delete("x")
	e.settle()
	e.backup()
	e.lose("")
	for name, data := range old {
		require.NoError(t, bucket.WriteObject(t.Context(), e.live, name, data))
	}
	e.expect("a1 x1")
	e.restore(1)
	e.expect("a1 b1")
}

func TestChecksums(t *testing.T) {
	e := newEnv(t)
	e.opts.Checksums = true
	e.write(1, "a")
	e.backup()
	e.corrupt(e.saved, "2025-06-15")
	require.NotZero(t, e.backup())
	e.corrupt(e.live, "2025-06-15")
	e.restore(1)
	e.expect("a1")
	e.corrupt(e.live, "2025-06-15")
	_, err := e.tryBackup(e.live, 0)
	require.ErrorContains(t, err, "does not match the hash")
	e.corrupt(e.saved, "2025-06-15")
	changes, err := e.tryRestore(e.saved, 1, backup.Selection{})
	require.Error(t, err)
	require.Contains(t, changes, "does not match the hash")
}

func TestRebuild(t *testing.T) {
	e := newEnv(t)
	e.write(1, "ab")
	e.write(25, "ab")
	e.write(49, "ab")
	e.delete("b")
	e.lose(catalog.CommitName(tenant, 2))
	e.lose("2025-06-16")
	// Commit 1 created the catalog, and 2 to 4 added the days. The deletion has the number of its commit, 5.
	require.Regexp(t, "2025-06-16 drop.*2025-06-15 adopt.*keep 0 deletion 5", e.rebuild())
	e.expect("a1 a49")

	// The inputs of a compaction take the place of its lost output.
	e.compact(1, 0)
	e.lose("resolution=raw/samples")
	e.rebuild()
	e.undoAll()
	e.settle()
	e.expect("a1 a49 b1 b49")
}

// stash returns a function that puts the objects of a block back.
func (e *env) stash(m *block.Manifest) (putBack func()) {
	objects := e.live.Objects()
	return func() {
		for _, name := range m.Objects(tenant) {
			require.NoError(e, bucket.WriteObject(e.Context(), e.live, name, objects[name]))
		}
	}
}

// Without a record that the raw samples are gone, the late sample a3 would pass for the whole day and displace its
// aggregates. Rebuild records the loss with an empty raw block.
func TestRebuildKeepsAggregatesOfLostSamples(t *testing.T) {
	for _, fromBackup := range []bool{false, true} {
		t.Run(fmt.Sprint("fromBackup=", fromBackup), func(t *testing.T) {
			e := newEnv(t)
			e.rules = []string{`{id="x"} raw 1d, downsampled forever`}
			e.write(1, "abx")
			e.write(25, "ab")
			e.settle()
			e.delete("x") // The deletion's ID becomes a source of the aggregates only, since raw x has expired.
			e.settle()
			e.backup()
			putBack := e.stash(e.listing().Raw[0])
			e.lose(e.listing().Raw[0].Data[0].Name)

			e.opts.DryRun = true
			before := len(e.live.Objects())
			require.Regexp(t, "2025-06-15 drop.*2025-06-15 lost.*only aggregates", e.rebuild())
			require.Len(t, e.live.Objects(), before)
			e.opts.DryRun = false
			e.rebuild()
			require.Equal(t, "[]", e.rebuild())

			e.write(3, "a")
			e.settle()
			e.expectHourly("a1 a25 b1 b25")
			period := e.listing().Periods(catalog.PeriodOptions{}).At(block.UTCDays.Day(start))
			read := catalog.Read{Selectors: [][]*labels.Matcher{selector("b")}, MaxResolution: time.Hour.Milliseconds()}
			require.True(t, period.Choices(read).DownsampledOnly, "queries ignore the day's aggregates")

			if fromBackup {
				e.restore(1)
			} else {
				putBack()
				e.rebuild()
			}
			e.settle()
			e.expect("a1 a25 a3 b1 b25")
			e.expectHourly("a1 a25 b1 b25")
		})
	}
}

// A rebuild marks a lost day with an empty raw block. That block must list no sources (the IDs of uploaded TSDB
// blocks), or it would supersede surviving copies of their samples.
func TestLostDayClaimsNoSamples(t *testing.T) {
	e := newEnv(t)
	e.write(1, "a")
	e.settle()
	older := e.listing().Raw[0]
	putBack := e.stash(older)
	e.write(3, "b")
	e.settle()
	e.lose(e.listing().Raw[0].Data[0].Name)
	require.Contains(t, e.rebuild(), "only aggregates")

	local := tsdb.BlockMeta{ULID: older.Sources[0], MinTime: start, MaxTime: start + 2*hour}
	local.Compaction.Sources = older.Sources
	missing, err := catalog.New(e.live).MissingTSDBBlocks(t.Context(), tenant, []tsdb.BlockMeta{local})
	require.NoError(t, err)
	require.Len(t, missing, 1, "an ingester would delete the last copy")

	putBack()
	e.rebuild()
	e.settle()
	e.expect("a1")
}

func TestRebuildKeepsAggregatesIfOnlySomeInputsSurvive(t *testing.T) {
	for _, tc := range []struct {
		name       string
		lostInputs int
		wantRaw    string
	}{
		{name: "both inputs survive", wantRaw: "a1 b3"},
		{name: "one input survives", lostInputs: 1, wantRaw: "b3"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			e := newEnv(t)
			e.write(1, "a")
			e.write(3, "b")
			inputs := e.listing().Raw
			e.compact(1, 0)
			require.NotEmpty(t, e.listing().Downsampled)
			for _, m := range append(e.listing().Raw, inputs[:tc.lostInputs]...) {
				e.lose(m.Data[0].Name)
			}
			require.Equal(t, tc.lostInputs > 0, strings.Contains(e.rebuild(), "only aggregates"))
			e.settle()
			e.expect(tc.wantRaw)
			e.expectHourly("a1 b3")
			l := e.listing()
			require.Len(t, l.Periods(catalog.PeriodOptions{}).All()[0].DownsampledOnly(), tc.lostInputs)
		})
	}
}

// Blocks that were copied back by hand win over those that have the same sources but less data.
func TestAdoptBlocksWithMoreData(t *testing.T) {
	for name, adopt := range map[string]func(*env){
		"rebuild": func(e *env) { e.lose("catalog"); e.rebuild() },
		// After two hours, the compactor records the unknown objects as orphans. Undoing that operation adopts them.
		"undo": func(e *env) { e.compact(2, 3*time.Hour); e.undoAll() },
	} {
		t.Run(name, func(t *testing.T) {
			e := newEnv(t)
			e.write(1, "ab")
			e.settle()
			old := e.live.Objects()
			e.rules = []string{`{id="a"} raw 1d`}
			e.settle()
			e.rules = nil
			for name, data := range old {
				require.NoError(t, bucket.WriteObject(t.Context(), e.live, name, data))
			}
			e.expect("b1")
			adopt(e)
			e.settle()
			e.expect("a1 b1")
			e.expectHourly("a1 b1")
		})
	}
}

func TestRestoreKeepsDamagedDayBeyondTheBackup(t *testing.T) {
	e := newEnv(t)
	e.write(1, "a")
	e.backup()
	e.write(25, "a")
	e.lose(e.listing().Raw[1].Data[0].Name)
	e.lose(catalog.CommitName(tenant, 2))
	_, err := e.tryRestore(e.saved, 1, backup.Selection{})
	require.ErrorContains(t, err, "2025-06-16: a damaged block may have data that the backup lacks")
}

// A backfill after the backup stays in force unless Replace is set, which needs the second backup of the live blocks.
func TestRestoreReplacedResults(t *testing.T) {
	e := newEnv(t)
	e.write(1, "ab")
	e.backup()
	e.backfill()
	e.settle()
	require.Contains(t, e.restore(1), "has replaced results")
	e.expect("b1 r3")
	e.backup()
	_, err := e.tryRestore(e.saved, 1, backup.Selection{Replace: true})
	require.NoError(t, err)
	e.settle()
	e.expect("a1 b1")
}

func TestRestoreTenantWhoseDeletionCanBeUndone(t *testing.T) {
	e := newEnv(t)
	e.write(1, "a")
	_, err := catalog.New(e.live).DeleteTenant(t.Context(), tenant)
	require.NoError(t, err)
	e.backup()
	e.lose("")
	e.restore(1)
	e.expect("")
	e.undoAll()
	e.expect("a1")
}

// Pruning keeps the last backup before a loss, here number 2, because the later ones lack some of its data.
func TestKeepSparesWhatTheBucketHasLost(t *testing.T) {
	for name, lose := range map[string]func(*env){
		"restore of one day": func(e *env) {
			e.lose("")
			_, err := e.tryRestore(e.saved, 2, backup.Selection{Days: &block.TimeRange{From: start, To: start + 1}})
			require.NoError(e, err)
		},
		"rebuild without a block": func(e *env) { e.lose("period=2025-06-16"); e.rebuild() },
		"rebuild of nothing":      func(e *env) { e.lose(""); e.rebuild() },
	} {
		t.Run(name, func(t *testing.T) {
			e := newEnv(t)
			e.write(1, "a")
			e.backup()
			e.write(25, "a")
			e.backup()
			lose(e)
			for range 3 {
				_, err := e.tryBackup(e.live, 1)
				require.NoError(t, err)
			}
			numbers, err := backup.List(t.Context(), e.saved)
			require.NoError(t, err)
			require.Equal(t, []int{2, 5}, numbers)
			require.NoError(t, bucket.WriteObject(t.Context(), e.saved, "__varve__/backups/000005.json", []byte("{")))
			require.ErrorContains(t, backup.Forget(t.Context(), e.saved, 2), "the newest is damaged")
			e.restore(2)
			e.expect("a1 a25")
		})
	}
}

// A backfill fails after it has uploaded its manifest, and is repeated. Each attempt would mask the other.
func TestFailedBackfillIsNotAdopted(t *testing.T) {
	for name, adopt := range map[string]func(*env){
		"rebuild":      func(e *env) { e.rebuild() },
		"lost catalog": func(e *env) { e.lose("catalog"); e.rebuild() },
	} {
		t.Run(name, func(t *testing.T) {
			e := newEnv(t)
			e.write(1, "ab")
			cat := catalog.New(e.live)
			require.NoError(t, cat.UploadManifest(t.Context(), tenant, e.results(2, "a")))
			// Without a catalog, neither attempt is live, so withoutFailedAttempts keeps the one with the later ID.
			cat.Now = func() time.Time { return time.Now().Add(time.Minute) }
			e.commitResults(cat, e.results(3, "a"))
			e.expect("a3 b1")
			adopt(e)
			e.expect("a3 b1")
			// Fences are the tombstones that make distributors reject what a backfill masks; see
			// catalog.KindRuleBackfill.
			fences := e.listing().Version.Active(catalog.KindRuleBackfill)[0].Tombstones
			require.Equal(t, selector("a").String(), fences[0].Selector())
			e.settle()
			e.expect("a3 b1")
		})
	}
}

func TestRestoreRefusesResultsThatMaskEachOther(t *testing.T) {
	e := newEnv(t)
	e.commitResults(catalog.New(e.live), e.results(2, "a"))
	e.backup()
	e.lose("")
	e.commitResults(catalog.New(e.live), e.results(3, "a"))
	out, err := e.tryRestore(e.saved, 1, backup.Selection{})
	require.ErrorContains(t, err, "1 day could not be restored", out)
	e.expect("a3")
}

// A server that is pointed at a backup notices if that lacks commits.
func TestStaleBackupIsARollback(t *testing.T) {
	e := newEnv(t)
	e.write(1, "a")
	e.backup()
	e.write(25, "a")
	server := catalog.New(e.live)
	_, err := server.Read(t.Context(), tenant)
	require.NoError(t, err)
	server.Bucket = e.saved
	_, err = server.Reread(t.Context(), tenant)
	require.ErrorContains(t, err, "rolled back")
	e.backup()
	_, err = server.Reread(t.Context(), tenant)
	require.NoError(t, err)
}

// A bucket that was rolled back or copied, and has grown since, must not displace the backups of the other history.
func TestBackupRefusesOtherHistory(t *testing.T) {
	e := newEnv(t)
	e.write(1, "a")
	old := e.live.Objects()
	e.write(3, "b")
	e.backup()
	e.lose("")
	for name, data := range old {
		require.NoError(t, bucket.WriteObject(t.Context(), e.live, name, data))
	}
	e.write(5, "c")
	e.write(7, "d")
	_, err := e.tryBackup(e.live, 1)
	require.ErrorContains(t, err, "has another commit")
	e.restore(1)
	e.expect("a1 b3 c5 d7")
	e.backup()
}

func TestRestoreOfOneDayDeletesNothingFromOthers(t *testing.T) {
	e := newEnv(t)
	e.write(1, "ab")
	e.delete("a")
	e.backup()
	e.lose("")
	e.write(25, "a")
	_, err := e.tryRestore(e.saved, 1, backup.Selection{Days: &block.TimeRange{From: start, To: start + 1}})
	require.ErrorContains(t, err, "would also apply to 2025-06-16")
	e.expect("a25")
}

func TestInterruptedRestoreAwaitsDays(t *testing.T) {
	e := newEnv(t)
	e.write(1, "a")
	e.write(25, "a")
	e.backup()
	for _, end := range []func(){func() { e.restore(1) }, func() { e.rebuild() }} {
		e.lose("")
		// Each day has two files, and the newest day comes first, so the third read is the first of June 15.
		_, err := e.tryRestore(&hooked{e.saved, 3, func() error { return io.ErrClosedPipe }}, 1, backup.Selection{})
		require.ErrorIs(t, err, io.ErrClosedPipe)
		e.expect("a25")
		require.Equal(t, []block.TimeRange{{From: start, To: start + 24*hour}}, e.listing().Version.Awaited)
		_, err = e.tryBackup(e.live, 1)
		require.ErrorContains(t, err, "2025-06-15 has not been restored yet")
		end()
		require.Empty(t, e.listing().Version.Awaited)
	}
}

func TestRebuildOfIntactBucketChangesNothing(t *testing.T) {
	for name, change := range map[string]func(*env){
		"raw expired":   func(e *env) { e.rules = []string{"{} raw 1d, downsampled forever"} },
		"all expired":   func(e *env) { e.rules = []string{"{} raw 1d"} },
		"deduplicated":  func(e *env) { e.replicaLabels = []string{"id"} },
		"all deleted":   func(e *env) { e.delete("a"); e.delete("b") },
		"a late sample": func(e *env) { e.write(3, "c") },
	} {
		t.Run(name, func(t *testing.T) {
			e := newEnv(t)
			e.write(1, "ab")
			e.write(25, "ab")
			e.settle()
			change(e)
			e.opts.DryRun = true
			for passes := range 4 {
				e.compact(passes, 8*24*time.Hour)
				require.NotRegexp(t, "accept|drop|adopt", e.rebuild())
			}
		})
	}
}

func TestDeletionOnLostDayWithSurvivingInputs(t *testing.T) {
	e := newEnv(t)
	e.write(1, "a")
	e.write(3, "bc")
	first := e.listing().Raw[0]
	e.compact(1, 0)
	for _, m := range append(e.listing().Raw, first) {
		e.lose(m.Data[0].Name)
	}
	e.rebuild()
	e.settle()
	e.delete("b")
	e.settle()
	require.Empty(t, e.listing().Version.Active(catalog.KindDeletion))
	e.expect("c3")
	e.expectHourly("a1 c3")
}

// Projections are copied with their blocks, but no block is lost or left out because its projection is.
func TestProjections(t *testing.T) {
	e := newEnv(t)
	var ids []rune
	for id := range rune(1000) { // as many as make a day worth projecting
		ids = append(ids, '一'+id)
	}
	e.write(1, string(ids))
	e.write(25, string(ids))
	e.settle()
	projections := func(bkt *objstore.InMemBucket) (n int) {
		for name := range bkt.Objects() {
			if strings.HasSuffix(name, block.ProjectionExt) {
				n++
			}
		}
		return n
	}
	require.Equal(t, 2, projections(e.live))
	e.lose("projection/period=2025-06-15")
	e.rebuild()
	// Each of the two days has a 5m and a 1h block.
	require.Len(t, e.listing().Downsampled, 4)
	e.backup()
	require.Equal(t, 1, projections(e.saved))

	e.lose("")
	e.restore(1)
	require.Len(t, e.listing().Downsampled, 4)
	e.settle()
	require.Equal(t, 1, projections(e.live))
}

// countingBucket counts the downloads of manifests and the checks of files.
type countingBucket struct {
	objstore.Bucket
	manifests, files *atomic.Int64
}

func (b countingBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if block.IsManifest(name) {
		b.manifests.Add(1)
	}
	return b.Bucket.Get(ctx, name)
}

func (b countingBucket) Attributes(ctx context.Context, name string) (objstore.ObjectAttributes, error) {
	b.files.Add(1)
	return b.Bucket.Attributes(ctx, name)
}

// A backup checks all of history in both buckets, at the rate that docs/design/architecture.md states.
func TestRequestsOfARepeatedBackup(t *testing.T) {
	e := newEnv(t)
	const days = 5
	for day := range int64(days) {
		e.write(24*day, "a")
	}
	raw, err := catalogtest.Raw(t.Context(), e.live, tenant)
	require.NoError(t, err)
	var manifests, files atomic.Int64
	counted := func(bkt objstore.Bucket) *catalog.Catalog {
		return catalog.New(countingBucket{Bucket: bkt, manifests: &manifests, files: &files})
	}
	_, _, err = backup.Backup(t.Context(), catalog.New(e.live), catalog.New(e.saved), 0, e.opts)
	require.NoError(t, err)

	_, copied, err := backup.Backup(t.Context(), counted(e.live), counted(e.saved), 0, e.opts)
	require.NoError(t, err)
	require.Zero(t, copied)
	require.EqualValues(t, 2*days, manifests.Load())
	require.EqualValues(t, 2*days*len(raw[0].AllFiles()), files.Load())
}
