package store

import (
	"context"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

const day = 24 * hour

// manifestBucket counts the reads of manifests, and lets a test delay or fail them.
type manifestBucket struct {
	objstore.Bucket
	reads  atomic.Int64
	onRead func(context.Context) error // May be nil.
}

func (b *manifestBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if !block.IsManifest(name) {
		return b.Bucket.Get(ctx, name)
	}
	if b.onRead != nil {
		if err := b.onRead(ctx); err != nil {
			return nil, err
		}
	}
	b.reads.Add(1)
	return b.Bucket.Get(ctx, name)
}

// agedTenant is a tenant whose blocks have manifests, but no files. Its first day starts at time 0.
type agedTenant struct {
	t      *testing.T
	bucket *manifestBucket
	writer *catalog.Catalog
	now    atomic.Int64 // Unix ms.
	rules  retention.Rules
	lastID uint64
	memory *budget.Pool
}

// newAgedTenant returns a tenant with one raw block for each of the given days. The clock is at noon of the next day.
func newAgedTenant(t *testing.T, days int64) *agedTenant {
	mem := objstore.NewInMemBucket()
	a := &agedTenant{t: t, bucket: &manifestBucket{Bucket: mem}, writer: catalog.New(mem)}
	a.now.Store(days*day + 12*hour)
	require.NoError(t, a.writer.Create(t.Context(), testTenant))
	var blocks []*block.Manifest
	for d := range days {
		blocks = append(blocks, a.newBlock(d*day, (d+1)*day))
	}
	a.add(blocks...)
	return a
}

func (a *agedTenant) newID() ulid.ULID {
	a.lastID++
	var id ulid.ULID
	require.NoError(a.t, id.SetTime(a.lastID))
	return id
}

// newBlock returns a raw block of an HA pair, with a new source.
func (a *agedTenant) newBlock(from, to int64) *block.Manifest {
	m := &block.Manifest{
		Version: block.Version, From: from, To: to, Sources: []ulid.ULID{a.newID()}, Labels: []string{"replica"},
	}
	m.SeriesTable.Name = block.FileDirPrefix + "/series.parquet"
	return m
}

func (a *agedTenant) add(blocks ...*block.Manifest) {
	for _, m := range blocks {
		require.NoError(a.t, a.writer.UploadManifest(a.t.Context(), testTenant, m))
	}
	a.commit(&catalog.Commit{Add: catalog.Refs(blocks...)})
}

func (a *agedTenant) commit(c *catalog.Commit) {
	_, err := a.writer.Update(a.t.Context(), testTenant, func(*catalog.Version) (*catalog.Commit, error) { return c, nil })
	require.NoError(a.t, err)
}

func (a *agedTenant) setRetention(texts ...string) {
	var err error
	a.rules, err = retention.Parse(texts)
	require.NoError(a.t, err)
}

// open returns a store that has synced the tenant. configure may be nil.
func (a *agedTenant) open(configure func(*Config)) *Store {
	cfg := DefaultConfig()
	if configure != nil {
		configure(&cfg)
	}
	s, err := Open(cfg, Options{
		Catalog:   catalog.New(a.bucket),
		Retention: func(string) retention.Rules { return a.rules },
		Now:       func() time.Time { return time.UnixMilli(a.now.Load()) },
		Memory:    a.memory,
	})
	require.NoError(a.t, err)
	a.t.Cleanup(func() { require.NoError(a.t, s.Close()) })
	a.sync(s)
	return s
}

func (a *agedTenant) sync(s *Store) { require.NoError(a.t, s.Sync(a.t.Context(), testTenant)) }

// requireDays checks that the days from first to last have a block each, and that finding them reads wantReads
// manifests.
func (a *agedTenant) requireDays(s *Store, first, last, wantReads int64) {
	a.t.Helper()
	a.bucket.reads.Store(0)
	view, err := s.View(a.t.Context(), testTenant, first*day, (last+1)*day-1)
	require.NoError(a.t, err)
	raw := view.Raw(first*day, (last+1)*day-1)
	require.Len(a.t, raw, int(last-first+1))
	for _, m := range raw {
		require.NoError(a.t, m.Err())
	}
	require.Equal(a.t, wantReads, a.bucket.reads.Load())
}

func TestOnlyNeededManifestsAreRead(t *testing.T) {
	a := newAgedTenant(t, 100)
	s := a.open(nil)
	require.EqualValues(t, 3, a.bucket.reads.Load(), "a sync reads the last three days")
	a.requireDays(s, 97, 99, 0)
	require.Zero(t, s.CachedBytes())

	a.requireDays(s, 50, 50, 2) // The day and the hour after it.
	a.requireDays(s, 50, 50, 0)
	a.requireDays(s, 90, 99, 7)
	a.requireDays(s, 40, 99, 60-3-2-7)

	a.add(a.newBlock(100*day, 100*day+blockRange))
	a.sync(s)
	a.requireDays(s, 40, 99, 0)

	a.now.Add(2 * day)
	a.bucket.reads.Store(0)
	a.sync(s)
	require.Zero(t, a.bucket.reads.Load())
	a.requireDays(s, 97, 97, 2) // These are no longer recent.
}

func TestIdleDaysAreReleased(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newAgedTenant(t, 100)
		s := a.open(nil)
		pass := func(d time.Duration) {
			a.now.Add(d.Milliseconds())
			time.Sleep(d)
		}
		a.requireDays(s, 0, 99, 97)
		all := s.CachedBytes()
		for range 3 {
			a.requireDays(s, 10, 10, 0)
			pass(cacheIdleTimeout / 2)
		}
		require.Positive(t, s.CachedBytes())
		require.Less(t, s.CachedBytes(), all/10, "a day that is in use must not keep the others")

		pass(cacheIdleTimeout)
		require.Zero(t, s.CachedBytes())
		require.Empty(t, s.cache.manifests)
		a.requireDays(s, 10, 10, 2)
	})
}

func TestManifestCacheLimit(t *testing.T) {
	a := newAgedTenant(t, 100)
	unlimited := a.open(nil)
	a.requireDays(unlimited, 0, 19, 21)
	limit := unlimited.CachedBytes() * 5 / 2

	t.Run("evicts the least recently used days", func(*testing.T) {
		s := a.open(func(c *Config) { c.ManifestCacheBytes = limit })
		for _, step := range []struct{ first, wantReads int64 }{{0, 21}, {30, 21}, {0, 0}, {60, 21}, {0, 0}, {30, 21}} {
			a.now.Add(1)
			a.requireDays(s, step.first, step.first+19, step.wantReads)
			require.LessOrEqual(t, s.CachedBytes(), limit)
		}
	})
	t.Run("keeps part of a range that is too large", func(*testing.T) {
		s := a.open(func(c *Config) { c.ManifestCacheBytes = limit / 10 })
		a.requireDays(s, 0, 99, 97)
		require.LessOrEqual(t, s.CachedBytes(), limit/10)
		kept := int64(len(s.cache.manifests))
		require.Positive(t, kept)
		require.Less(t, kept, int64(97))
		a.requireDays(s, 0, 99, 97-kept)
	})
	t.Run("counts the entries of failed loads", func(t *testing.T) {
		s := a.open(nil)
		a.requireDays(s, 0, 99, 97)
		before := s.CachedBytes()
		const requests = 10
		for i := range int64(requests) { // Each has other days, but the same manifests.
			ctx := budget.NewContext(t.Context(), budget.NewPool(1).NewBudget(1))
			_, err := s.View(ctx, testTenant, -(i+1)*day, 100*day)
			require.ErrorIs(t, err, budget.ErrExceeded)
		}
		require.Greater(t, s.CachedBytes()-before, int64(requests*97*8), "an entry has a pointer to each manifest")
	})
	t.Run("can be disabled", func(*testing.T) {
		s := a.open(func(c *Config) { c.ManifestCacheBytes = 0 })
		a.requireDays(s, 0, 99, 97)
		a.requireDays(s, 0, 99, 97)
		require.Empty(t, s.cache.manifests)
	})
}

func TestLoadingCountsAgainstBudget(t *testing.T) {
	a := newAgedTenant(t, 300)
	view := func(s *Store, limit int64) (used int64, _ error) {
		b := budget.NewPool(math.MaxInt32).NewBudget(limit)
		defer b.Close()
		_, err := s.View(budget.NewContext(t.Context(), b), testTenant, math.MinInt64, math.MaxInt64)
		return b.Used(), err
	}
	s := a.open(nil)
	needed, err := view(s, math.MaxInt32)
	require.NoError(t, err)
	require.InEpsilon(t, s.CachedBytes(), needed, 0.05)
	used, err := view(s, math.MaxInt32)
	require.NoError(t, err)
	require.Zero(t, used, "the cache accounts for what it holds")

	s = a.open(nil)
	a.bucket.reads.Store(0)
	_, err = view(s, needed/100)
	require.ErrorIs(t, err, budget.ErrExceeded)
	require.Equal(t, series.Limited, series.KindOf(err))
	require.Less(t, a.bucket.reads.Load(), int64(150), "the load must stop once the budget is exhausted")

	a.memory = budget.NewPool(needed / 2)
	_, err = a.open(nil).View(t.Context(), testTenant, math.MinInt64, math.MaxInt64)
	require.ErrorIs(t, err, budget.ErrExceeded, "a caller without a budget must draw from the pool")
	require.Zero(t, a.memory.Used())
}

func TestLoadingDelaysNothingElse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newAgedTenant(t, 100)
		s := a.open(nil)
		type slowKey struct{}
		resume := make(chan struct{})
		a.bucket.onRead = func(ctx context.Context) error {
			if ctx.Value(slowKey{}) != nil {
				<-resume
			}
			return nil
		}
		var panels sync.WaitGroup
		for i := range int64(10) {
			panels.Go(func() {
				view, err := s.View(context.WithValue(t.Context(), slowKey{}, true), testTenant, i%2*day, 60*day-1)
				if assert.NoError(t, err) {
					assert.Len(t, view.Raw(day, 60*day-1), 59)
				}
			})
		}
		synctest.Wait()

		a.add(a.newBlock(100*day, 101*day))
		a.sync(s)
		a.requireDays(s, 97, 100, 0)
		a.requireDays(s, 80, 80, 2)

		a.bucket.reads.Store(0)
		close(resume)
		panels.Wait()
		require.EqualValues(t, 61, a.bucket.reads.Load(), "concurrent loads must share their reads")
	})
}

func TestCanceledLoadDoesNotFailOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newAgedTenant(t, 10)
		s := a.open(nil)
		resume := make(chan struct{})
		a.bucket.onRead = func(ctx context.Context) error {
			select {
			case <-resume:
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		}
		view := func(ctx context.Context) chan error {
			result := make(chan error, 1)
			go func() {
				_, err := s.View(ctx, testTenant, 0, day)
				result <- err
			}()
			synctest.Wait()
			return result
		}
		ctx, cancel := context.WithCancel(t.Context())
		first := view(ctx)
		second := view(t.Context())
		cancel()
		require.ErrorIs(t, <-first, context.Canceled)
		close(resume)
		require.NoError(t, <-second)
	})
}

// A load that fails is an error, and never an empty day. The next one goes on from there.
func TestFailedLoadResumes(t *testing.T) {
	a := newAgedTenant(t, 100)
	s := a.open(nil)
	a.bucket.reads.Store(0)
	a.bucket.onRead = func(context.Context) error {
		if a.bucket.reads.Load() >= 10 {
			return errDown
		}
		return nil
	}
	for range 2 {
		_, err := s.View(t.Context(), testTenant, 0, 100*day-1)
		require.ErrorIs(t, err, errDown)
		require.Equal(t, series.Unavailable, series.KindOf(err))
	}
	a.bucket.onRead = nil
	a.requireDays(s, 0, 99, 97-a.bucket.reads.Load())
}

func TestReadOutsideViewFails(t *testing.T) {
	a := newAgedTenant(t, 10)
	s := a.open(nil)
	view, err := s.View(t.Context(), testTenant, 2*day, 3*day-1)
	require.NoError(t, err)
	for name, tr := range map[string]block.TimeRange{
		"earlier day":     {From: 0, To: day},
		"next day":        {From: 3 * day, To: 4 * day},
		"one millisecond": {From: 2*day - 1, To: 3 * day},
	} {
		t.Run(name, func(t *testing.T) {
			src := scan.Blocks{Reader: s.Reader(), Ranges: scan.FullRanges(view.Raw(tr.From, tr.MaxTime()))}
			_, err := scantest.Select(t.Context(), src, scantest.Request(testTenant, tr.From, tr.MaxTime()))
			require.ErrorContains(t, err, "is loaded")
			_, ok := view.WithRange(tr.From, tr.MaxTime())
			require.False(t, ok)
		})
	}
	require.Len(t, view.Periods(nil).All(), 1, "the next day is loaded only in part")
	require.Error(t, view.Listing().CheckVersion(), "nothing may be modified by a partial listing")
}

// A snapshot loads the blocks of its own version, even after the cache has those of a later one.
func TestSnapshotKeepsItsVersion(t *testing.T) {
	a := newAgedTenant(t, 10)
	s := a.open(nil)
	before, err := s.Snapshot(t.Context(), testTenant)
	require.NoError(t, err)
	a.add(a.newBlock(0, blockRange))
	a.sync(s)
	after, err := s.Snapshot(t.Context(), testTenant)
	require.NoError(t, err)

	for range 2 {
		for snap, want := range map[*Snapshot]int{before: 1, after: 2} {
			view, err := snap.View(t.Context(), 0, day-1)
			require.NoError(t, err)
			require.Len(t, view.Raw(0, day-1), want)
		}
	}
}

func TestCatchUpAwaitsSlowSync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newAgedTenant(t, 10)
		s := a.open(nil)
		require.NoError(t, s.CatchUp(t.Context(), "other"))
		require.Equal(t, 1, numTenants(s), "a tenant that is not being queried must stay unloaded")

		a.add(a.newBlock(10*day, 11*day))
		a.bucket.onRead = func(context.Context) error {
			time.Sleep(3 * maxRefreshWait)
			return nil
		}
		_, err := s.opts.Catalog.Read(t.Context(), testTenant)
		require.NoError(t, err)
		require.NoError(t, s.CatchUp(t.Context(), testTenant))
		a.requireDays(s, 10, 10, 0)
	})
}

func TestRepairedOldManifestIsReadAgain(t *testing.T) {
	a := newAgedTenant(t, 10)
	s := a.open(nil)
	name := a.writer.Known(testTenant).Blocks[0].Manifest
	saved := objstore.NewInMemBucket()
	require.NoError(t, catalog.CopyManifest(t.Context(), a.writer.Bucket, saved, name))
	require.NoError(t, catalog.DeleteObjects(t.Context(), a.writer.Bucket, []string{name}))
	view, err := s.View(t.Context(), testTenant, 0, day-1)
	require.NoError(t, err)
	require.Equal(t, series.Corrupt, series.KindOf(view.Raw(0, day-1)[0].Err()))

	require.NoError(t, catalog.CopyManifest(t.Context(), saved, a.writer.Bucket, name))
	a.now.Add(1)
	a.sync(s)
	a.requireDays(s, 0, 0, 1)
}

// addRandomDay adds the blocks of a day at a random point of its life.
func (a *agedTenant) addRandomDay(rng *rand.Rand, from int64, nextSources []ulid.ULID) (opening []ulid.ULID) {
	sometimes := func() bool { return rng.IntN(3) == 0 }
	var blocks []*block.Manifest
	if !sometimes() {
		raw := a.newBlock(from, from+day)
		opening = raw.Sources
		blocks = append(blocks, raw)
		for _, resolution := range []time.Duration{5 * time.Minute, time.Hour} {
			m := *raw
			m.Resolution = resolution.Milliseconds()
			m.Labels = nil
			m.RemovedReplicaLabels = raw.Labels
			m.NextSources = nextSources
			blocks = append(blocks, &m)
		}
	}
	for _, start := range []int64{from, from + 10*hour, from + 22*hour} {
		if !sometimes() {
			continue
		}
		late := a.newBlock(start, start+blockRange)
		if sometimes() {
			selector := block.Selector(block.MetricSelector("result"))
			late.Replacements = []*block.Replacement{
				{ID: late.Sources[0], From: start, To: start + hour, Series: []block.Selector{selector}},
			}
		}
		blocks = append(blocks, late)
	}
	a.add(blocks...)
	if len(blocks) > 0 && sometimes() {
		a.commit(&catalog.Commit{Retire: catalog.Refs(blocks[rng.IntN(len(blocks))])})
	}
	return opening
}

// describe returns all that a query can learn of [mint, maxt].
func describe(t *testing.T, s *Store, mint, maxt int64) (lines []string) {
	view, err := s.View(t.Context(), testTenant, mint, maxt)
	require.NoError(t, err)
	addBlocks := func(role string, blocks []*block.Manifest) {
		for _, m := range blocks {
			lines = append(lines, fmt.Sprint(role, " ", m.Name(), m.Expired, len(m.Tombstones())))
		}
	}
	addBlocks("raw", view.Raw(mint, maxt))
	addBlocks("downsampled only", view.DownsampledOnly(mint, maxt))
	for _, tombstone := range view.Tombstones(mint, maxt) {
		lines = append(lines, tombstone.ID.String())
	}
	for _, p := range view.Periods([]string{"replica"}).Overlapping(block.Inclusive(mint, maxt)) {
		lines = append(lines, fmt.Sprint(p.TimeRange, p.Aggregates[0].State, p.Aggregates[1].State))
		addBlocks("received", p.Received)
		addBlocks("current", p.Current())
		for _, m := range p.Next {
			lines = append(lines, "next "+m.Name())
		}
	}
	return lines
}

// Loading a range gives the same periods as loading everything, although a period depends on the hour after it.
func TestRangeMatchesWholeHistory(t *testing.T) {
	const days = 60
	rng := rand.New(rand.NewPCG(1, 2))
	a := newAgedTenant(t, 0)
	a.now.Store(days * day)
	a.setRetention("raw 20d, downsampled 50d")
	a.commit(&catalog.Commit{Settings: &catalog.Settings{ReplicaLabels: []string{"replica"}}})
	var nextSources []ulid.ULID
	for d := int64(days - 1); d >= 0; d-- {
		nextSources = a.addRandomDay(rng, d*day, nextSources)
	}

	whole := a.open(func(c *Config) { c.RecentDays = days })
	stores := []*Store{a.open(nil), a.open(func(c *Config) { c.RecentDays = 0 })}
	var seen []string
	for range 500 {
		mint := rng.Int64N(days*24)*hour - rng.Int64N(2)
		maxt := mint + rng.Int64N(1<<rng.IntN(8))*hour
		want := describe(t, whole, mint, maxt)
		for _, s := range stores {
			require.Equal(t, want, describe(t, s, mint, maxt), "from %d to %d", mint, maxt)
		}
		seen = append(seen, want...)
	}
	for _, text := range []string{"outdated", "current", "next", "downsampled only"} {
		require.Contains(t, strings.Join(seen, " "), text)
	}
}

// The versions for the results cache follow changes to days that are not loaded, and loading changes none.
func TestVersionsNeedNoManifests(t *testing.T) {
	aggregatesOf := func(a *agedTenant, d int64) *block.Manifest {
		m := a.newBlock(d*day, (d+1)*day)
		m.Resolution = hour
		return m
	}
	target := func(a *agedTenant, kind catalog.Kind) {
		ref := a.writer.Known(testTenant).Blocks[50]
		a.commit(catalog.Begin(catalog.Operation{
			Kind: kind, Targets: []catalog.Target{{Ref: ref, Filter: block.Filter{{Hidden: true}}}},
		}))
	}
	for _, c := range []struct {
		name        string
		change      func(*agedTenant, *Store)
		first, last int64 // The hours whose versions change.
	}{
		{
			name:   "late block",
			change: func(a *agedTenant, _ *Store) { a.add(a.newBlock(50*day, 50*day+blockRange)) },
			first:  50 * 24, last: 50*24 + 1,
		},
		{
			name:   "late block in a day with aggregates",
			change: func(a *agedTenant, _ *Store) { a.add(a.newBlock(60*day+blockRange, 60*day+2*blockRange)) },
			first:  60 * 24, last: 61*24 - 1,
		},
		{
			name:   "late block after a day whose raw samples have expired",
			change: func(a *agedTenant, _ *Store) { a.add(a.newBlock(6*day, 6*day+blockRange)) },
			first:  5 * 24, last: 6*24 + 1,
		},
		{
			name:   "end of a retention period",
			change: func(a *agedTenant, _ *Store) { a.now.Add(day) },
			first:  10*24 - 1, last: 12*24 - 1,
		},
		{
			name:   "retention by the compactor's rules",
			change: func(a *agedTenant, _ *Store) { target(a, catalog.KindRetention) },
			first:  50 * 24, last: 51*24 - 1,
		},
		{
			name:   "removal of HA replicas",
			change: func(a *agedTenant, _ *Store) { target(a, catalog.KindDeduplication) },
			first:  50 * 24, last: 51*24 - 1,
		},
		{
			name: "deletion",
			change: func(a *agedTenant, _ *Store) {
				tombstone, err := block.NewTombstone(50*day, 50*day+1, time.Now(), block.MetricSelector("x"))
				require.NoError(a.t, err)
				_, err = a.writer.Update(a.t.Context(), testTenant, catalog.Delete(tombstone))
				require.NoError(a.t, err)
			},
			first: 50 * 24, last: 50 * 24,
		},
		{
			name: "corrupt block",
			change: func(a *agedTenant, s *Store) {
				ref := a.writer.Known(testTenant).Blocks[50]
				s.markCorrupt(testTenant, block.CorruptManifest(ref.Manifest, ref.TimeRange(), 0, errDown), errDown)
			},
			first: 50 * 24, last: 51*24 - 1,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			a := newAgedTenant(t, 100)
			a.add(aggregatesOf(a, 5), aggregatesOf(a, 60))
			a.setRetention("raw 90d, downsampled 1y")
			s := a.open(nil)
			current := func(s *Store) (hash uint64, hours []uint64) {
				dst, _ := versions.ForDays(0, 100*day)
				require.NoError(t, s.AddVersions(t.Context(), testTenant, dst))
				hash, _, err := s.ListVersion(t.Context(), testTenant)
				require.NoError(t, err)
				return hash, dst.Values
			}
			hash, before := current(s)
			require.Zero(t, s.CachedBytes())
			otherHash, _ := current(a.open(func(c *Config) { c.RecentDays = 100 }))
			require.Equal(t, hash, otherHash)
			a.requireDays(s, 20, 30, 12)

			c.change(a, s)
			a.sync(s)
			newHash, after := current(s)
			require.NotEqual(t, hash, newHash)
			var changed []int64
			for i := range after {
				if after[i] != before[i] {
					changed = append(changed, int64(i))
				}
			}
			require.NotEmpty(t, changed)
			require.Equal(t, [2]int64{c.first, c.last}, [2]int64{slices.Min(changed), slices.Max(changed)})
		})
	}
}

// Cached days follow retention, although the catalog does not change.
func TestCachedDaysExpire(t *testing.T) {
	a := newAgedTenant(t, 100)
	a.setRetention("90d")
	s := a.open(nil)
	isRetained := func() bool {
		view, err := s.View(t.Context(), testTenant, 10*day, 11*day-1)
		require.NoError(t, err)
		return view.Raw(10*day, 11*day-1)[0].FullyRetained()
	}
	require.True(t, isRetained())
	a.now.Add(day)
	require.False(t, isRetained())
	a.setRetention("1y")
	require.True(t, isRetained())
}

// The size of the cache is within a factor of two of the heap that it keeps.
func TestManifestCacheSize(t *testing.T) {
	for name, replacements := range map[string]int{"without replacements": 0, "with replacements": 50} {
		t.Run(name, func(t *testing.T) {
			const days = 500
			a := newAgedTenant(t, 0)
			a.now.Store((days + 10) * day)
			var blocks []*block.Manifest
			for d := range int64(days) {
				m := a.newBlock(d*day, (d+1)*day)
				for range replacements {
					r := &block.Replacement{ID: a.newID(), From: m.From, To: m.To}
					r.Series = []block.Selector{block.MetricSelector("result")}
					m.Replacements = append(m.Replacements, r)
					m.Sources = append(m.Sources, r.ID)
				}
				aggregates := *m
				aggregates.Resolution = hour
				aggregates.Replacements = nil
				blocks = append(blocks, m, &aggregates)
			}
			a.add(blocks...)
			s := a.open(nil)

			heap := func() float64 {
				runtime.GC()
				runtime.GC() // The second one empties the pools.
				var stats runtime.MemStats
				runtime.ReadMemStats(&stats)
				return float64(stats.HeapAlloc)
			}
			before := heap()
			describe(t, s, 0, days*day)
			ratio := float64(s.CachedBytes()) / (heap() - before)
			t.Logf("the estimate is %.2f times the heap", ratio)
			require.InDelta(t, 1.25, ratio, 0.75)
		})
	}
}
