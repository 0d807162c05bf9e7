package distributor

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/remotewrite"
)

func TestReportsOnlyLateSamplesThatWereStored(t *testing.T) {
	const minute, year = 60_000, 365 * 24 * 60 * 60_000
	s, bkt := newTestServer(t, nil), objstore.NewInMemBucket()
	s.SetBucket(bkt)
	now := ms(testNow)
	s.store.oldest = now - 60*minute
	s.writeBefore(remotewrite.Protocol1, "punctual", 1, 0)
	s.writeBefore(remotewrite.Protocol1, "rejected", 1, year)
	s.writeBefore(remotewrite.Protocol1, "corrected_clock", 1, year, 0)
	s.writeBefore(remotewrite.Protocol1, "backlog", 1, 61*minute, 60*minute, 5*minute)
	s.ReportLate(t.Context())

	names, err := late.List(t.Context(), bkt)
	require.NoError(t, err)
	require.Len(t, names["anonymous"], 1)
	ranges, err := late.Read(t.Context(), bkt, names["anonymous"][0])
	require.NoError(t, err)
	require.Equal(t, []late.Range{{Metric: "backlog", From: now - 60*minute, To: now - 5*minute, Seen: now}}, ranges)
}
