package catalog

import (
	"fmt"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
)

func deletionOf(id int64, selector string) Operation {
	tombstone := block.StoredTombstone{ID: ulid.Make(), To: 1, Series: []string{selector}}
	return Operation{
		ID: id, Kind: KindDeletion, State: block.TombstonePending, Tombstones: []block.StoredTombstone{tombstone},
	}
}

// The selector has an invalid regular expression, so Load fails if and only if it compiles the selector.
func TestOnlyActiveDeletionsAreCompiled(t *testing.T) {
	bkt := objstore.NewInMemBucket()
	op := deletionOf(1, `{a=~"("}`)
	mustCommit(t, New(bkt), *Begin(op))
	_, err := New(bkt).Load(t.Context(), "t", Listing{})
	require.ErrorContains(t, err, "deletion 1 has an invalid selector")

	for _, state := range []block.TombstoneState{block.TombstoneCanceled, block.TombstoneCompleted} {
		mustCommit(t, New(bkt), Commit{Operations: []Operation{op.With(state)}})
		l, err := New(bkt).Load(t.Context(), "t", Listing{})
		require.NoError(t, err)
		require.Equal(t, op.Tombstones, l.Version.Deletions()[0].Tombstones)
	}
}

func TestLimitOnActiveDeletions(t *testing.T) {
	v := &Version{}
	for id := range int64(maxActiveDeletions) {
		v.Operations = append(v.Operations, deletionOf(id+1, "x"))
	}
	tombstone, err := block.NewTombstone(0, 1, time.Now(), block.MetricSelector("x"))
	require.NoError(t, err)
	_, err = Delete(tombstone)(v)
	require.ErrorContains(t, err, "limit is 1000")
	v.Operations[0].State = block.TombstoneCompleted
	_, err = Delete(tombstone)(v)
	require.NoError(t, err)
}

// The operator commits between the server's read and its write. That write conflicts, and the retry sees the deletion.
// A context without AsTenant stands for an operator.
func TestTenantCannotCommitAfterItsDeletion(t *testing.T) {
	bkt := objstore.NewInMemBucket()
	server := New(bkt)
	var deletion Entry
	_, err := server.Update(AsTenant(t.Context()), "t", func(*Version) (_ *Commit, err error) {
		deletion, err = New(bkt).DeleteTenant(t.Context(), "t") // The operator comes first.
		return Begin(deletionOf(0, "x")), err
	})
	require.ErrorIs(t, err, ErrDeleted)
	_, err = server.Undo(AsTenant(t.Context()), "t", fmt.Sprint(deletion.ID))
	require.ErrorIs(t, err, ErrDeleted)
	_, err = server.Undo(t.Context(), "t", fmt.Sprint(deletion.ID))
	require.NoError(t, err)
}
