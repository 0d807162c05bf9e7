package block_test

import (
	"encoding/hex"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
)

func TestMeaningsOfSources(t *testing.T) {
	now := time.UnixMilli(1_800_000_000_000)
	upload := ulid.MustNew(ulid.Timestamp(now), nil)
	uploaded := block.Manifest{From: 0, To: 100}
	meta := tsdb.BlockMeta{Compaction: tsdb.BlockMetaCompaction{Sources: []ulid.ULID{upload}}}
	uploaded.AddSources(block.UploadSources(meta)...)
	tombstone := &block.Tombstone{ID: ulid.MustNew(1, nil), From: 0, To: 100}
	purged := uploaded
	purged.RecordApplied([]*block.Tombstone{tombstone})

	t.Run("an applied tombstone supersedes the original", func(t *testing.T) {
		require.Equal(t, []ulid.ULID{tombstone.ID, upload}, purged.Sources)
		require.True(t, tombstone.Masks(&uploaded))
		require.False(t, tombstone.Masks(&purged))
		require.True(t, purged.Supersedes(&uploaded))
		require.False(t, uploaded.Supersedes(&purged))
	})

	t.Run("exempt samples need a token to survive", func(t *testing.T) {
		revived := uploaded
		revived.Sources = block.WithExemptions(uploaded.Sources, tombstone.ID, tombstone.ID)
		require.Equal(t, purged.Sources, revived.Sources)

		revived.AddSources(block.RepeatableToken([]byte("restore")))
		require.False(t, tombstone.Masks(&revived))
		require.False(t, purged.Supersedes(&revived))
	})

	t.Run("only a new token counts as an arrival", func(t *testing.T) {
		arrival := func(id ulid.ULID) int64 { return block.NewestTime([]ulid.ULID{id}, now.UnixMilli()) }
		require.NotEqual(t, block.NewToken(now), block.NewToken(now))
		require.Equal(t, now.UnixMilli(), arrival(block.NewToken(now)))
		require.Zero(t, arrival(block.RepeatableToken([]byte("restore"))))
	})

	t.Run("an import is recognized by its options, not its time", func(t *testing.T) {
		first := block.ImportSources(uploaded.Sources, "a", now)
		later := block.ImportSources(uploaded.Sources, "a", now.Add(time.Hour))
		other := block.ImportSources(uploaded.Sources, "b", now)
		require.Equal(t, block.ImportKeys(first), block.ImportKeys(later))
		require.NotEqual(t, block.ImportKeys(first), block.ImportKeys(other))
		require.Equal(t, ulid.Timestamp(now), first[0].Time())
		// Buckets hold these bytes: the first ten of the SHA-256 of the upload's ID and the fingerprint.
		require.Equal(t, "5db23dbcc418400b672f", hex.EncodeToString(first[0].Entropy()))
	})
}

func TestDeletionDoesNotMakeABlockOlder(t *testing.T) {
	deleted := time.UnixMilli(1e12)
	tomb, err := block.NewTombstone(0, 1, deleted, block.MetricSelector("x"))
	require.NoError(t, err)
	upload := &block.Manifest{Sources: []ulid.ULID{block.NewToken(deleted.Add(time.Hour))}}
	sources := block.ImportSources(upload.Sources, "", deleted.Add(2*time.Hour))
	imported := &block.Manifest{Sources: block.WithExemptions(sources, tomb.ID)}
	require.Less(t, upload.OldestTime(), imported.OldestTime())

	upload.RecordApplied([]*block.Tombstone{tomb})
	require.Equal(t, deleted.Add(time.Hour).UnixMilli(), upload.OldestTime())
}
