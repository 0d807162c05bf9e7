package catalog

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

const hour = int64(3_600_000)

// hookedBucket calls a function before each read or listing.
type hookedBucket struct {
	objstore.Bucket
	before func(name string) error
}

func (b hookedBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if err := b.before(name); err != nil {
		return nil, err
	}
	return b.Bucket.Get(ctx, name)
}

func (b hookedBucket) IterWithAttributes(
	ctx context.Context, dir string, f func(objstore.IterObjectAttributes) error, o ...objstore.IterOption,
) error {
	if err := b.before(dir); err != nil {
		return err
	}
	return b.Bucket.IterWithAttributes(ctx, dir, f, o...)
}

// publishDay adds a block to tenant "t". Publish checks only the sizes of its files, so an empty object will do.
func publishDay(t *testing.T, c *Catalog, day int64) *block.Manifest {
	m := &block.Manifest{Version: block.Version, From: day * 24 * hour, To: (day + 1) * 24 * hour}
	m.Sources = []ulid.ULID{ulid.Make()}
	m.SeriesTable.Name = validFile
	require.NoError(t, bucket.WriteObject(t.Context(), c.Bucket, m.Objects("t")[0], nil))
	_, err := c.Publish(t.Context(), "t", m, Because(KindUpload, ""))
	require.NoError(t, err)
	return m
}

func mustCommit(t *testing.T, c *Catalog, commits ...Commit) {
	for _, commit := range commits {
		_, err := c.Update(t.Context(), "t", func(*Version) (*Commit, error) { return &commit, nil })
		require.NoError(t, err)
	}
}

func TestRoundsOfANewReader(t *testing.T) {
	const blocks = 2*365 + 120 // Raw and 5m days, HA replicas, months and today.
	mem := objstore.NewInMemBucket()
	writer := New(mem)
	for day := range int64(blocks) {
		publishDay(t, writer, day)
	}
	// End the log in its second directory, just before a checkpoint, where a reader needs the most commits.
	const lastCommit = segmentSize + checkpointInterval - 1
	const commitsSoFar = 1 + blocks // The first one creates the tenant.
	mustCommit(t, writer, make([]Commit, lastCommit-commitsSoFar)...)

	synctest.Test(t, func(t *testing.T) {
		// Each request takes one simulated second, so the elapsed time counts the sequential round trips.
		slow := hookedBucket{Bucket: mem, before: func(string) error {
			time.Sleep(time.Second)
			return nil
		}}
		start := time.Now()
		lastDays := block.TimeRange{From: (blocks - 3) * 24 * hour, To: math.MaxInt64}
		l, err := New(bucket.CacheListings(slow)).LoadPeriods(t.Context(), "t", lastDays, Listing{})
		require.NoError(t, err)
		require.Len(t, l.Raw, 3)
		require.Equal(t, writer.Known("t").Blocks, l.Version.Blocks)
		// Two listings (of the log's directories, then of the last one), one round for the commits 1000 to 1049, and
		// one for the manifests.
		require.EqualValues(t, 4, time.Since(start)/time.Second)

		start = time.Now()
		l, err = LoadVersion(t.Context(), slow, l.Version, l)
		require.NoError(t, err)
		require.Len(t, l.Raw, blocks)
		require.EqualValues(t, blocks/maxConcurrentReads+1, time.Since(start)/time.Second)
	})
}

// A transient error must not be reported as corruption, after which the listing would count as complete.
func TestLoadAfterTransientError(t *testing.T) {
	mem := objstore.NewInMemBucket()
	first := publishDay(t, New(mem), 0)
	second := publishDay(t, New(mem), 1)
	failing := first.Name()
	c := New(hookedBucket{mem, func(name string) error {
		if name == failing {
			return errors.New("network error")
		}
		return nil
	}})
	l, err := c.Load(t.Context(), "t", Listing{})
	require.Error(t, err)
	require.NotEqual(t, series.Corrupt, series.KindOf(err))
	failing = second.Name() // It must not be read again.
	l, err = c.Load(t.Context(), "t", l)
	require.NoError(t, err)
	require.Equal(t, []*block.Manifest{first, second}, l.Raw)
}

// A block that is replaced and deleted between reading the version and reading its manifest is not damage.
func TestLoadAfterLongPause(t *testing.T) {
	writer := New(objstore.NewInMemBucket())
	old := publishDay(t, writer, 0)
	var next *block.Manifest
	replaceBeforeRead := func(name string) error {
		if name != old.Name() {
			return nil
		}
		next = publishDay(t, writer, 0)
		mustCommit(t, writer, Commit{Retire: Refs(old)}, Commit{Drop: Refs(old)})
		return DeleteObjects(t.Context(), writer.Bucket, []string{name})
	}
	reader := New(hookedBucket{Bucket: writer.Bucket, before: replaceBeforeRead})
	l, err := reader.Load(t.Context(), "t", Listing{})
	require.NoError(t, errors.Join(err, l.RawDamage))
	require.Equal(t, []*block.Manifest{next}, l.Raw)
}

// A flipped bit in any byte of a manifest or a commit is detected, or has no effect.
func TestCorruption(t *testing.T) {
	mem := objstore.NewInMemBucket()
	m := publishDay(t, New(mem), 0)
	// Load would otherwise fall back to the manifest's backup.
	require.NoError(t, mem.Delete(t.Context(), backupName(m.Name())))
	want, err := New(mem).Load(t.Context(), "t", Listing{})
	require.NoError(t, err)
	for _, name := range []string{m.Name(), CommitName("t", 2)} {
		data := mem.Objects()[name]
		for i := range data {
			corrupt := bytes.Clone(data)
			corrupt[i] ^= 1
			require.NoError(t, bucket.WriteObject(t.Context(), mem, name, corrupt))
			l, err := New(mem).Load(t.Context(), "t", Listing{})
			err = errors.Join(err, l.RawDamage)
			mustDetect := name == m.Name() // In a commit, some bytes of the gzip header do not matter.
			if mustDetect || err != nil {
				require.ErrorContains(t, err, name)
			} else {
				require.Equal(t, want, l)
			}
		}
		require.NoError(t, bucket.WriteObject(t.Context(), mem, name, data))
	}
}

func TestDamage(t *testing.T) {
	for _, c := range []struct {
		name    string
		deleted []int64 // Of the commits 1 to 4.
		added   int     // By a process that has never seen the deleted commits.
		wantErr string
		// tailIntact means that a running process need not notice when it writes: it knows what the lost commit said.
		tailIntact bool
	}{
		{name: "rollback", deleted: []int64{3, 4}, wantErr: "commits 3 to 4 are missing"},
		{name: "rollback, regrown", deleted: []int64{3, 4}, added: 2, wantErr: "taken the place of commit 4"},
		// Readers start at the last checkpoint, so only checkHistory finds that commit 4 has another ID.
		{name: "rollback behind checkpoints", deleted: []int64{4}, added: 2 * checkpointInterval, wantErr: "rolled back"},
		{name: "lost log", deleted: []int64{1, 2, 3, 4}, wantErr: "catalog/ is empty"},
		{name: "hole in the log", deleted: []int64{3}, wantErr: "03.json.gz is missing", tailIntact: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			ctx := t.Context()
			mem := objstore.NewInMemBucket()
			running := New(mem)
			running.Dir = t.TempDir()
			restarted := New(mem)
			restarted.Dir = running.Dir
			// Commit 1 creates the tenant, and these are commits 2 to 4. Only Dir tells restarted about them.
			for day := range int64(3) {
				publishDay(t, running, day)
			}
			for _, n := range c.deleted {
				require.NoError(t, mem.Delete(ctx, CommitName("t", n)))
			}
			mustCommit(t, New(mem), make([]Commit, c.added)...)

			_, err := restarted.Read(ctx, "t")
			require.ErrorContains(t, err, c.wantErr)
			_, err = running.Reread(ctx, "t")
			require.ErrorIs(t, err, ErrDamaged)
			if !c.tailIntact {
				_, err = running.Update(ctx, "t", Because(KindUpload, ""))
				require.ErrorIs(t, err, ErrDamaged)
			}

			// Reset starts a new epoch, which both processes accept, whatever commits they have seen.
			last, err := LastCommit(ctx, mem, "t")
			require.NoError(t, err)
			want, err := New(mem).Reset(ctx, "t", last, Version{}, KindCreate, "")
			require.NoError(t, err)
			for _, c := range []*Catalog{restarted, running} {
				v, err := c.Read(ctx, "t")
				require.NoError(t, err)
				require.Equal(t, want.ID, v.ID)
			}
		})
	}
}

func TestUndoAndEraseExcludeEachOther(t *testing.T) {
	for _, race := range []struct {
		name          string
		winner, loser func(id string) Edit
	}{
		{name: "undo wins", winner: Undo, loser: Erase},
		{name: "erase wins", winner: Erase, loser: Undo},
	} {
		t.Run(race.name, func(t *testing.T) {
			ctx := t.Context()
			c := New(objstore.NewInMemBucket())
			tomb, err := block.NewTombstone(0, 1, time.Now(), block.MetricSelector("x"))
			require.NoError(t, err)
			// This is commit 1. Unlike Publish, Update adds no commit that creates the tenant.
			_, err = c.Update(ctx, "t", Delete(tomb))
			require.NoError(t, err)
			_, err = c.Update(ctx, "t", func(v *Version) (*Commit, error) {
				// The loser's retry repeats the winner's edit, which must succeed again.
				_, err := New(c.Bucket).Update(ctx, "t", race.winner(tomb.ID.String()))
				require.NoError(t, err)
				return race.loser("1")(v) // The same deletion, by the number of its commit.
			})
			require.Equal(t, series.Invalid, series.KindOf(err))
		})
	}
}
