package recompute_test

import (
	"encoding/json"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ruler/recompute"
)

// These texts are frozen, because stored notes have them.
func TestStoredReasonsKeepTheirKinds(t *testing.T) {
	for _, c := range []struct {
		text          string
		kind          recompute.ReasonKind
		backfillHelps bool
	}{
		{"the model's results were imported", recompute.Imported, true},
		{"the model's results were recorded with other sources or settings", recompute.OtherSettings, true},
		{"some of the model's inputs or results were deleted (7 in varve bucket log)", recompute.Deleted, true},
		{"a deletion of the rules' inputs or results can still be canceled", recompute.PendingDeletion, false},
		{"the raw samples have expired for up", recompute.Expired, false},
		{"rule r failed: the raw samples have expired", "", false},
	} {
		t.Run(c.text, func(t *testing.T) {
			stored := fmt.Sprintf(`{"reason":%q,"expires":"2000-01-01T00:00:00Z"}`, c.text)
			var n recompute.Note
			require.NoError(t, json.Unmarshal([]byte(stored), &n))
			require.Equal(t, c.kind, n.Reason.Kind)
			require.Equal(t, c.backfillHelps, n.Reason.BackfillHelps())
			encoded, err := json.Marshal(n)
			require.NoError(t, err)
			require.Equal(t, stored, string(encoded))
		})
	}
}

func TestNotesMergeUnlessTheirRemediesDiffer(t *testing.T) {
	var notes []recompute.Note
	for i, reason := range []recompute.Reason{
		{Kind: recompute.Imported}, {Detail: "one error"}, {Detail: "another error"}, {Kind: recompute.Imported},
	} {
		notes = recompute.WithNote(notes, recompute.Note{MinTime: int64(i), MaxTime: int64(i), Reason: reason})
	}
	require.Equal(t, []recompute.Note{
		{MinTime: 0, MaxTime: 3, Reason: recompute.Reason{Kind: recompute.Imported}},
		{MinTime: 1, MaxTime: 2, Reason: recompute.Reason{Detail: "another error"}},
	}, notes)
}
