package catalog

import (
	"bytes"
	"context"
	"errors"
	"io"
	"strings"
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

func publishDay(t *testing.T, c *Catalog, day int64) *block.Manifest {
	m := &block.Manifest{Version: block.Version, From: day * 24 * hour, To: (day + 1) * 24 * hour}
	m.Sources, m.SeriesTable.Name = []ulid.ULID{ulid.Make()}, validFile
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
	mustCommit(t, writer, make([]Commit, segmentSize+checkpointInterval-blocks-2)...) // The longest tail.
	synctest.Test(t, func(t *testing.T) {
		// Each request takes one tick of the simulated clock, which thus counts those that follow each other.
		slow := hookedBucket{mem, func(string) error { time.Sleep(time.Second); return nil }}
		start := time.Now()
		l, err := New(bucket.CacheListings(slow)).Load(t.Context(), "t", Listing{})
		require.NoError(t, err)
		require.Len(t, l.Raw, blocks)
		require.Equal(t, writer.Known("t").Blocks, l.Version.Blocks)
		require.EqualValues(t, 5, time.Since(start)/time.Second)
	})
}

// A transient error must not be reported as corruption, after which the listing would count as complete.
func TestLoadAfterTransientError(t *testing.T) {
	mem := objstore.NewInMemBucket()
	first, second := publishDay(t, New(mem), 0), publishDay(t, New(mem), 1)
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

func TestLoadAfterLongPause(t *testing.T) {
	writer := New(objstore.NewInMemBucket())
	old := publishDay(t, writer, 0)
	var next *block.Manifest
	l, err := New(hookedBucket{writer.Bucket, func(name string) error {
		if name != old.Name() {
			return nil
		}
		next = publishDay(t, writer, 0)
		mustCommit(t, writer, Commit{Retire: Refs(old)}, Commit{Drop: Refs(old)})
		return DeleteObjects(t.Context(), writer.Bucket, []string{name})
	}}).Load(t.Context(), "t", Listing{})
	require.NoError(t, errors.Join(err, l.RawDamage))
	require.Equal(t, []*block.Manifest{next}, l.Raw)
}

// A flipped bit in any byte of a manifest or a commit is detected, or has no effect.
func TestCorruption(t *testing.T) {
	mem := objstore.NewInMemBucket()
	m := publishDay(t, New(mem), 0)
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
			if err = errors.Join(err, l.RawDamage); err != nil || name == m.Name() {
				require.ErrorContains(t, err, name)
			} else {
				require.Equal(t, want, l)
			}
		}
		require.NoError(t, bucket.WriteObject(t.Context(), mem, name, data))
	}
}

func TestDamage(t *testing.T) {
	for message, c := range map[string]struct {
		deleted []int64
		added   int // By a process that has never seen the deleted commits.
	}{
		"commits 3 to 4 are missing":  {deleted: []int64{3, 4}},
		"taken the place of commit 4": {deleted: []int64{3, 4}, added: 2},
		"rolled back":                 {deleted: []int64{4}, added: 2 * checkpointInterval},
		"catalog/ is empty":           {deleted: []int64{1, 2, 3, 4}},
		"03.json.gz is missing":       {deleted: []int64{3}},
	} {
		t.Run(message, func(t *testing.T) {
			ctx, mem, dir := t.Context(), objstore.NewInMemBucket(), t.TempDir()
			running, restarted := New(mem), New(mem)
			running.Dir, restarted.Dir = dir, dir
			for day := range int64(3) {
				publishDay(t, running, day)
			}
			for _, n := range c.deleted {
				require.NoError(t, mem.Delete(ctx, CommitName("t", n)))
			}
			mustCommit(t, New(mem), make([]Commit, c.added)...)
			_, err := restarted.Read(ctx, "t")
			require.ErrorContains(t, err, message)
			_, err = running.Reread(ctx, "t")
			require.ErrorIs(t, err, ErrDamaged)
			if !strings.Contains(message, "json") { // It still knows what that commit said.
				_, err = running.Update(ctx, "t", Because(KindUpload, ""))
				require.ErrorIs(t, err, ErrDamaged)
			}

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
	for _, edits := range [][2]func(string) Edit{{Undo, Erase}, {Erase, Undo}} {
		ctx, c := t.Context(), New(objstore.NewInMemBucket())
		tomb, err := block.NewTombstone(0, 1, time.Now(), block.MetricSelector("x"))
		require.NoError(t, err)
		_, err = c.Update(ctx, "t", Delete(tomb))
		require.NoError(t, err)
		_, err = c.Update(ctx, "t", func(v *Version) (*Commit, error) {
			_, err := New(c.Bucket).Update(ctx, "t", edits[0](tomb.ID.String())) // It wins, and can be repeated.
			require.NoError(t, err)
			return edits[1]("1")(v)
		})
		require.Equal(t, series.Invalid, series.KindOf(err))
	}
}
