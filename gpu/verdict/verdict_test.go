package verdict_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/verdict"
	"github.com/varvedb/varve/pkg/httpapi"
)

// on returns a verdict on the node n1 between two hours.
func on(kind verdict.Kind, start, end int64) verdict.Verdict {
	return verdict.Verdict{
		Target: verdict.Target{Node: "n1"}, Kind: kind,
		Start: time.Unix(start*3600, 0).UTC(), End: time.Unix(end*3600, 0).UTC(),
	}
}

func TestWithdrawalEndsOnlyTheVerdictsWithinIt(t *testing.T) {
	log := verdict.Log{on(verdict.Failure, 1, 2), on(verdict.NoFailure, 3, 5), on(verdict.Withdrawn, 0, 4)}
	list := log.List()
	require.Len(t, list, 2)
	require.Equal(t, verdict.Withdrawn, list[0].EndedBy.Kind)
	require.Nil(t, list[1].EndedBy)
	const start, end = 3 * 3_600_000, 5 * 3_600_000
	want := []failure.Verdict{{Node: "n1", From: start, To: start + 1}, {Node: "n1", From: start + 1, To: end + 1}}
	require.Equal(t, want, log.ForModel())

	require.NoError(t, log.CheckReplacement(on(verdict.NoFailure, 1, 2)), "that one has been withdrawn")
	require.ErrorContains(t, log.CheckReplacement(on(verdict.Failure, 3, 5)), "remove that first")
}

func TestStoreKeepsOneVerdictUnderEachNumber(t *testing.T) {
	s := verdict.NewStore(objstore.NewInMemBucket())
	first, rival := on(verdict.Failure, 1, 2), on(verdict.NoFailure, 1, 2)
	first.Number, rival.Number = 1, 1
	require.NoError(t, s.Append(t.Context(), "a", first))
	require.Error(t, s.Append(t.Context(), "a", rival))

	log, err := s.Read(t.Context(), "a")
	require.NoError(t, err)
	require.Equal(t, verdict.Log{first}, log)
	require.Equal(t, 2, log.NextNumber())
	log, err = s.Read(t.Context(), "b")
	require.NoError(t, err)
	require.Empty(t, log)
}

func TestCorruptVerdictIsNotAnOutage(t *testing.T) {
	for name, content := range map[string]string{"malformed": "{corrupt", "oversized": "{}" + strings.Repeat(" ", 1<<20)} {
		t.Run(name, func(t *testing.T) {
			bkt := objstore.NewInMemBucket()
			v := on(verdict.Failure, 1, 2)
			v.Number = 1
			require.NoError(t, verdict.NewStore(bkt).Append(t.Context(), "a", v))
			for object := range bkt.Objects() {
				require.NoError(t, bkt.Upload(t.Context(), object, strings.NewReader(content)))
			}

			_, err := verdict.NewStore(bkt).Read(t.Context(), "a")
			require.Error(t, err)
			require.Equal(t, httpapi.Internal, httpapi.StatusOf(err))
		})
	}
}
