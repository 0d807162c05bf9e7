package rpc

import (
	"testing"

	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/transport/transporttest"
	"github.com/varvedb/varve/proto/ingesterpb"
)

// fuzzBatch has one series with labels and one with a reference.
func fuzzBatch() *series.Batch {
	return &series.Batch{
		Samples:    []series.Sample{{T: at(0), V: 1}, {ST: at(0) - 1, T: at(0) + 1, V: 2}},
		Histograms: []series.Histogram{{T: at(0) + 1, H: tsdbutil.GenerateTestHistogram(1)}},
		Entries: []series.Entry{
			{Labels: series.FromStrings("__name__", "x"), Samples: series.Range{To: 1}, Histograms: series.Range{To: 1}},
			{
				Labels: series.FromStrings("__name__", "y"), Ref: series.Ref{Epoch: 1, ID: 1},
				Samples: series.Range{From: 1, To: 2},
			},
		},
	}
}

// FuzzWriteRequests checks that no append request crashes an ingester.
func FuzzWriteRequests(f *testing.F) {
	f.Add(transporttest.Encode(&NewWriteClient("i", nil).NewCall("a", fuzzBatch(), nil).in))
	server := NewWriteServer(newIngester(f), 1<<30, nil)
	f.Fuzz(func(t *testing.T, request []byte) {
		// A later field overrides an earlier one, so this keeps the number of tenants at one.
		request = append(request[:len(request):len(request)], transporttest.Encode(&ingesterpb.AppendRequest{Tenant: "a"})...)
		transporttest.Request(t.Context(), &ingesterpb.Ingester_ServiceDesc, server, request)
	})
}

// FuzzWriteResponses checks that no response crashes a distributor, or makes it report an entry that it has not sent or
// more unstored samples than the size of the response accounts for.
func FuzzWriteResponses(f *testing.F) {
	f.Add(transporttest.Encode(&ingesterpb.AppendResponse{
		Epoch: 1, Refs: []uint64{7}, Unknown: []uint32{1}, Samples: 1,
		NotStored: []*ingesterpb.NotStored{
			{Reason: "r", Positions: []uint32{1}}, {Entry: 1, Positions: []uint32{0}},
		},
		Dropped: []*ingesterpb.Count{{Reason: "r", Count: 1}},
	}))
	huge := []*ingesterpb.NotStored{{Positions: []uint32{1 << 31}}}
	f.Add(transporttest.Encode(&ingesterpb.AppendResponse{Refs: []uint64{7}, NotStored: huge}))
	f.Fuzz(func(t *testing.T, response []byte) {
		b := fuzzBatch()
		reported := 0
		check := func(entry, _ int, _ series.Reason) {
			reported++
			require.Less(t, entry, len(b.Entries))
			// Each position takes at least a byte of the response, which a resend receives again. The factor of 4 leaves
			// slack.
			require.Less(t, reported, 4*len(response))
		}
		res := series.AppendResult{OnNotStored: check}
		_ = NewWriteClient("i", transporttest.Respond(response)).Append(t.Context(), "a", b, &res)
	})
}
