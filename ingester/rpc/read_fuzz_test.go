package rpc

import (
	"math"
	"testing"

	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/transport/transporttest"
	"github.com/varvedb/varve/proto/storepb"
)

// FuzzRequests checks that no request to the store service crashes an ingester.
func FuzzRequests(f *testing.F) {
	i, lbls := newIngester(f), series.FromStrings("__name__", "x", "a", "b")
	require.NoError(f, i.Append(f.Context(), "a", &series.Batch{
		Samples: []series.Sample{{T: at(0), V: 1}}, Entries: []series.Entry{{Labels: lbls, Samples: series.Range{To: 1}}},
	}, &series.AppendResult{}))
	matchers := []*storepb.LabelMatcher{{Type: 2, Name: []byte("a"), Value: []byte("b|.+")}}
	hints := &storepb.ReadHints{End: math.MaxInt64, Limit: 1, ShardCount: 2, ShardIndex: 1, Grouping: []string{"a"}}
	for _, m := range []proto.Message{
		&storepb.SelectRequest{Tenant: "a", Maxt: math.MaxInt64, Matchers: matchers, SkipBlocks: [][]byte{make([]byte, 16)}},
		&storepb.SelectRequest{Tenant: "a", Maxt: math.MaxInt64, Matchers: matchers, Hints: hints},
		&storepb.LabelsRequest{Tenant: "a", Maxt: math.MaxInt64, Name: "a", Matchers: matchers, Limit: 1},
		&storepb.ExemplarsRequest{Tenant: "a", Selectors: []*storepb.LabelMatchers{{Matchers: matchers}}},
		&storepb.HeadStatsRequest{Tenant: "a", LabelName: "a", Limit: math.MaxInt32},
		&storepb.VersionsRequest{Tenant: "a", FirstHour: math.MaxInt64, Hours: 2},
		&storepb.MetadataRequest{Tenant: "../a"},
	} {
		f.Add(transporttest.Encode(m))
	}
	server := &readServer{ingester: i}
	f.Fuzz(func(t *testing.T, request []byte) {
		transporttest.Request(t.Context(), &storepb.Store_ServiceDesc, server, request)
	})
}

// FuzzResponses checks that no response of the store service, including the chunks in it, crashes a querier.
func FuzzResponses(f *testing.F) {
	lbls := series.FromStrings("a", "b")
	for _, c := range sampleChunks(f) {
		frame := &storepb.SelectFrame{
			Labels: lbls, LabelSizes: []uint32{uint32(len(lbls))}, ChunkCounts: []uint32{1},
			Encodings: []uint32{uint32(c.Encoding())}, MinTimes: []int64{0}, Durations: []int64{2},
			Sizes: []uint32{uint32(len(c.Bytes()))}, Data: c.Bytes(),
		}
		first := transporttest.Encode(frame)
		frame.Labels, frame.LabelSizes, frame.Continuation = nil, nil, true
		f.Add(first, transporttest.Encode(frame))
	}
	for _, m := range []proto.Message{
		&storepb.LabelsFrame{Data: []byte("ab"), Sizes: []uint32{1, 1}, Warnings: []string{"w"}},
		&storepb.ExemplarsResponse{Series: []*storepb.ExemplarSeries{{Labels: lbls, Exemplars: []*storepb.Exemplar{{}}}}},
		&storepb.HeadStatsResponse{HasHead: true, SeriesByMetric: []*storepb.Stat{{Name: "x"}}},
		&storepb.VersionsResponse{Versions: []uint64{1}},
	} {
		f.Add(transporttest.Encode(m), []byte{})
	}
	f.Fuzz(func(t *testing.T, first, second []byte) {
		ctx, c := t.Context(), NewReadClient("ingester", transporttest.Respond(first, second))
		_, _ = c.Metadata(ctx, "a", "")
		_, _, _ = c.HeadStats(ctx, "a", "", 1)
		_ = c.AddVersions(ctx, "a", versions.Hours{Values: make([]uint64, 1)})
		_, _ = exemplarQuerier{c, ctx, "a"}.Select(0, 1)
		q, _, err := c.ChunkQuerier(ctx, "a", 0, 1, nil)
		require.NoError(t, err)
		defer q.Close()
		_, _, _ = q.LabelNames(ctx, nil)
		for set := q.Select(ctx, true, nil); set.Next(); {
			require.False(t, set.At().Labels().IsEmpty())
			for chunks := set.At().Iterator(nil); chunks.Next(); {
				for it := chunks.At().Chunk.Iterator(nil); it.Next() != chunkenc.ValNone; {
					it.AtT()
				}
			}
		}
	})
}

// sampleChunks returns a chunk of three samples in each kind of encoding.
func sampleChunks(t testing.TB) []chunkenc.Chunk {
	all := []chunkenc.Chunk{
		chunkenc.NewXORChunk(), chunkenc.NewXOR2Chunk(), chunkenc.NewHistogramChunk(), chunkenc.NewFloatHistogramChunk(),
	}
	for _, c := range all {
		app, err := c.Appender()
		require.NoError(t, err)
		for i := range int64(3) {
			switch c.Encoding() {
			case chunkenc.EncHistogram:
				_, _, _, err = app.AppendHistogram(nil, 0, i, tsdbutil.GenerateTestHistogram(i), true)
			case chunkenc.EncFloatHistogram:
				_, _, _, err = app.AppendFloatHistogram(nil, 0, i, tsdbutil.GenerateTestFloatHistogram(i), true)
			default:
				app.Append(0, i, float64(i))
			}
			require.NoError(t, err)
		}
	}
	return all
}
