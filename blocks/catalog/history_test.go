package catalog

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// refOfDay refers to a block of tenant "t" that does not exist.
func refOfDay(day int64) Ref {
	return Ref{Manifest: strings.Replace(validManifest, "/a/", "/t/", 1), From: day * 24 * hour, To: (day + 1) * 24 * hour}
}

// newCatalogWithHistory returns a catalog whose operations 1 to 7 have had every outcome.
func newCatalogWithHistory(t *testing.T) *Catalog {
	automatic := func(id int64, kind Kind) Operation {
		return Operation{ID: id, Kind: kind, Targets: []Target{{Ref: refOfDay(id)}}}
	}
	undone := automatic(1, KindRetention)
	superseded := automatic(2, KindRetention)
	final := automatic(3, KindRetention)
	erased := deletionOf(7, "x")
	c := New(objstore.NewInMemBucket())
	for _, op := range []Operation{
		undone, superseded, final, automatic(4, KindRetention), automatic(5, KindDeduplication), deletionOf(6, "x"), erased,
	} {
		mustCommit(t, c, *Begin(op))
	}
	mustCommit(t, c,
		Commit{Kind: KindUndo, Operations: []Operation{undone.With(block.TombstoneCanceled)}},
		*EndWindows([]Operation{final}, ""),
		Commit{Kind: KindCompaction, Retire: []Ref{refOfDay(superseded.ID), refOfDay(final.ID)}},
		*EndWindows([]Operation{erased}, ""))
	return c
}

func formatHistory(ctx context.Context, t *testing.T, c *Catalog, commits int64, all bool) string {
	entries, err := c.History(ctx, "t", commits, all)
	require.NoError(t, err)
	var texts []string
	for _, e := range entries {
		texts = append(texts, strings.TrimSpace(fmt.Sprintf("%d %s %s", e.ID, e.Kind, e.State)))
	}
	return strings.Join(texts, ", ")
}

func TestHistory(t *testing.T) {
	cat := newCatalogWithHistory(t)
	const active = "7 deletion final, 6 deletion undoable, 5 deduplication undoable, 4 retention undoable"
	for _, c := range []struct {
		name    string
		commits int64
		all     bool
		want    string
	}{
		{"notable commits", 100, false, "11 erase, 8 undo, " + active + ", 1 retention undone"},
		{"active operations of any age", 2, true, "11 erase, 10 compaction, " + active},
		{"one commit", 1, true, "11 erase, " + active},
		{"all commits", 100, true, "11 erase, 10 compaction, 9 erase, 8 undo, " + active +
			", 3 retention final, 2 retention superseded, 1 retention undone"},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.want, formatHistory(t.Context(), t, cat, c.commits, c.all))
		})
	}
	_, err := cat.History(t.Context(), "t", 0, false)
	require.Equal(t, series.Invalid, series.KindOf(err))
}

func TestHistoryContinuesAfterAHole(t *testing.T) {
	const commits = checkpointInterval + 2
	c := New(objstore.NewInMemBucket())
	mustCommit(t, c, make([]Commit, commits)...)
	require.NoError(t, c.Bucket.Delete(t.Context(), CommitName("t", 2)))
	entries, err := c.History(t.Context(), "t", commits, true)
	require.NoError(t, err)
	require.Len(t, entries, commits)
	require.Equal(t, Entry{ID: 2, Kind: "unreadable"}, entries[commits-2])
}

func TestUndoExplainsItsOutcome(t *testing.T) {
	cat := newCatalogWithHistory(t)
	for _, c := range []struct{ name, id, want, wantErr string }{
		{name: "withdrawn", id: "1", want: "retention 1 has already been undone; retention 4 still hides data"},
		{name: "superseded", id: "2", wantErr: "its blocks have been replaced"},
		{name: "carried out", id: "3", wantErr: "its undo window has ended"},
		{name: "pending retention", id: "4", wantErr: "would repeat it: change --retention"},
		{name: "pending deduplication", id: "5", wantErr: "would repeat it: revert --deduplication"},
		{name: "pending deletion", id: "6", want: "undid deletion 6"},
		{name: "final deletion", id: "7", wantErr: "its undo window has ended"},
		{name: "other commit", id: "11", wantErr: "erase 11: it is no operation"},
	} {
		t.Run(c.name, func(t *testing.T) {
			outcome, err := cat.Undo(t.Context(), "t", c.id)
			if c.wantErr != "" {
				require.ErrorContains(t, err, c.wantErr)
				return
			}
			require.NoError(t, err)
			require.Contains(t, outcome, c.want)
			outcome, err = cat.Undo(t.Context(), "t", c.id)
			require.NoError(t, err)
			require.Contains(t, outcome, "has already been undone")
		})
	}
}

func TestDeletionRecordsItsUndoWindow(t *testing.T) {
	ctx := t.Context()
	start := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	now := start
	c := New(objstore.NewInMemBucket())
	c.Now = func() time.Time { return now }
	tombstone, err := block.NewTombstone(0, hour-1, now, selectorOf("x"))
	require.NoError(t, err)
	v, err := c.Update(ctx, "t", Delete(tombstone))
	require.NoError(t, err)
	require.Equal(t, []int64{1}, v.Waiting())
	require.Zero(t, v.Operations[0].WindowEnded)
	require.Equal(t, Entry{
		ID: 1, Time: start, Kind: KindDeletion, State: "undoable", UndoableUntil: start.Add(7 * 24 * time.Hour),
		Writer: "varve", Reason: `{__name__="x"} until 1970-01-01 01:00:00`,
	}, v.Operations[0].Entry())
	active, err := v.Tombstones()
	require.NoError(t, err)
	require.Equal(t, []*block.Tombstone{tombstone}, active)
	require.NoError(t, v.CheckRoomInHistory())

	now = start.Add(time.Hour)
	outcome, err := c.Erase(ctx, "t", "1")
	require.NoError(t, err)
	require.Contains(t, outcome, "operation 1 can no longer be undone")
	op := c.Known("t").Operations[0]
	require.Equal(t, start, op.Time)
	require.Equal(t, now, op.FinalSince())
}

func TestLifeOfADeletedTenant(t *testing.T) {
	ctx := t.Context()
	c := New(objstore.NewInMemBucket())
	add := func(kind Kind) error {
		commit := &Commit{Kind: kind, Add: []Ref{refOfDay(0)}}
		_, err := c.Update(ctx, "t", func(*Version) (*Commit, error) { return commit, nil })
		return err
	}
	mustCommit(t, c, *Begin(deletionOf(1, "x")))
	require.False(t, c.Known("t").Gone())
	require.Equal(t, "1 deletion undoable", formatHistory(AsTenant(ctx), t, c, 100, true))

	// While the deletion can be undone, existing data may still move.
	_, err := c.DeleteTenant(ctx, "t")
	require.NoError(t, err)
	require.Less(t, c.Known("t").TenantDeletion().Tombstones[0].From, int64(0))
	require.ErrorIs(t, add(KindImport), ErrDeleted)
	for _, kind := range []Kind{KindUpload, KindCompaction, KindRestore} {
		require.NoError(t, add(kind), kind)
	}

	outcome, err := c.Erase(ctx, "t", "2")
	require.NoError(t, err)
	require.Contains(t, outcome, "tenant t can no longer be brought back")
	require.ErrorIs(t, add(KindUpload), ErrDeleted)
	require.Len(t, c.Known("t").Operations, 1, "the deletion of series must not affect the next tenant")

	completed := c.Known("t").TenantDeletion().With(block.TombstoneCompleted)
	mustCommit(t, c, Commit{Retire: []Ref{refOfDay(0)}, Operations: []Operation{completed}})
	require.True(t, c.Known("t").Gone())
	require.Equal(t, completed.Tombstones[0].ID, c.Known("t").TenantGeneration())

	// The next tenant of this name sees nothing of the first.
	require.NoError(t, add(KindImport))
	require.False(t, c.Known("t").Gone())
	require.Equal(t, "8 import", formatHistory(AsTenant(ctx), t, c, 100, true))
	require.Contains(t, formatHistory(ctx, t, c, 100, true), "2 tenant-deletion completed")
}

func TestRecheckNoticesTheEndOfADeletion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		mem := objstore.NewInMemBucket()
		var outage error
		c := New(hookedBucket{Bucket: mem, before: func(string) error { return outage }})
		_, err := c.DeleteTenant(ctx, "t")
		require.NoError(t, err)
		v, err := c.Recheck(ctx, "t")
		require.NoError(t, err)
		require.True(t, v.Deleted())

		_, err = New(mem).Undo(ctx, "t", "1")
		require.NoError(t, err)
		outage = errors.New("network error")
		_, err = c.Recheck(ctx, "t")
		require.NoError(t, err, "a recent outcome must be reused")
		time.Sleep(time.Second)
		_, err = c.Recheck(ctx, "t")
		require.Equal(t, series.Unavailable, series.KindOf(err))

		outage = nil
		time.Sleep(time.Second)
		v, err = c.Recheck(ctx, "t")
		require.NoError(t, err)
		require.False(t, v.Deleted())
	})
}

func TestRulerObjectsBelongToOneTenant(t *testing.T) {
	c := New(objstore.NewInMemBucket())
	own := []string{"__varve__/rules/t/a/b", "__varve__/reads/t/a"}
	for _, name := range append(own, "__varve__/rules/t2/a") {
		require.NoError(t, bucket.WriteObject(t.Context(), c.Bucket, name, nil))
	}
	objects, err := c.RulerObjects(t.Context(), "t")
	require.NoError(t, err)
	require.Equal(t, own, objects)
}

// Each metric takes 100 bytes of each block.
func TestHiddenBytes(t *testing.T) {
	s := parseScenario(t, "day: a [0,24)\nresults: r [0,24) rule-results\nnext: b [24,48)\nhourly: a [0,24) 1h")
	results, next := RefOf(s.Raw[1]), RefOf(s.Raw[2])
	for _, c := range []struct {
		name string
		op   Operation
		want int64
	}{
		{"orphans", Operation{Kind: KindOrphans, Bytes: 7}, 7},
		{"whole block", Operation{Kind: KindDeduplication, Targets: []Target{{Ref: next}}}, 200},
		{"one metric", Operation{Kind: KindRetention, Targets: []Target{{Ref: next, Filter: hiding("x")}}}, 100},
		{"deletion on the first day", deletionOf(1, "x"), 300},
		{"backfill hides all but its results", Operation{Kind: KindRuleBackfill, Targets: []Target{{Ref: results}}}, 200},
	} {
		t.Run(c.name, func(t *testing.T) { require.Equal(t, c.want, s.HiddenBytes(c.op)) })
	}
}
