package rpc

import (
	"context"
	"math"
	"testing"

	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/transport/transporttest"
	"github.com/varvedb/varve/proto/storepb"
)

// FuzzReadRequests checks that no request to the store service crashes an ingester.
func FuzzReadRequests(f *testing.F) {
	i := newIngester(f)
	lbls := series.FromStrings("__name__", "x", "a", "b")
	require.NoError(f, i.Append(f.Context(), "a", &series.Batch{
		Samples: []series.Sample{{T: at(0), V: 1}}, Entries: []series.Entry{{Labels: lbls, Samples: series.Range{To: 1}}},
	}, &series.AppendResult{}))
	// Type 2 is labels.MatchRegexp.
	matchers := []*storepb.LabelMatcher{{Type: 2, Name: []byte("a"), Value: []byte("b|.+")}}
	scan := &storepb.ScanRequest{
		Tenant: "a", End: math.MaxInt64, Selectors: []*storepb.LabelMatchers{{Matchers: matchers}}, Limit: 1,
		ShardCount: 1, ReplicaLabels: []string{"a"}, Renames: []string{"a", "b"},
		Probe: []*storepb.TimeRange{{To: math.MaxInt64}}, SkipBlocks: [][]byte{make([]byte, 16)},
	}
	for _, m := range []proto.Message{
		scan,
		&storepb.ReadRequest{Scan: scan, From: &storepb.SeriesID{Hash: 1}, To: &storepb.SeriesID{Locality: math.MaxUint64}},
		&storepb.LabelsRequest{Scan: scan, Name: []byte("a")},
		&storepb.ExemplarsRequest{Tenant: "a", Selectors: []*storepb.LabelMatchers{{Matchers: matchers}}},
		&storepb.HeadStatsRequest{Tenant: "a", Selectors: []*storepb.LabelMatchers{{}}},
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

// FuzzReadResponses checks that no response of the store service, including the chunks in it, crashes a querier.
func FuzzReadResponses(f *testing.F) {
	lbls := series.FromStrings("a", "b")
	for _, c := range sampleChunks(f) {
		frame := &storepb.ScanFrame{
			Labels: lbls, LabelSizes: []uint32{uint32(len(lbls))}, Ids: []uint64{0, 0}, ChunkCounts: []uint32{1},
			Encodings: []uint32{uint32(c.Encoding())}, MinTimes: []int64{0}, Durations: []int64{2},
			Sizes: []uint32{uint32(len(c.Bytes()))}, Data: c.Bytes(),
		}
		// A scan begins with a summary, which says whether the series follow inline or must be read with another call.
		f.Add(transporttest.Encode(inlineSummary), transporttest.Encode(frame))
		f.Add(transporttest.Encode(&storepb.ScanFrame{Summary: &storepb.Summary{}}), transporttest.Encode(frame))
	}
	for _, m := range []proto.Message{
		&storepb.LabelsFrame{Values: [][]byte{{1}}},
		&storepb.ExemplarsResponse{Series: []*storepb.ExemplarSeries{{Labels: lbls, Exemplars: []*storepb.Exemplar{{}}}}},
		&storepb.HeadStatsResponse{Stats: &storepb.HeadStats{Series: 1}},
		&storepb.VersionsResponse{Versions: []uint64{1}},
	} {
		f.Add(transporttest.Encode(m), []byte{})
	}
	f.Fuzz(func(t *testing.T, first, second []byte) {
		ctx := t.Context()
		c := NewReadClient("ingester", transporttest.Respond(first, second))
		_, _ = c.Metadata(ctx, "a", "")
		_, _ = c.HeadStats(ctx, "a", nil)
		_ = c.AddVersions(ctx, "a", versions.Hours{Values: make([]uint64, 1)})
		_, _ = c.Exemplars(ctx, "a", 0, 1)
		_, _, _ = c.Labels(ctx, everything(), "")
		decodeAll(ctx, c)
	})
}

// decodeAll reads the labels and samples of all series, and ignores errors.
func decodeAll(ctx context.Context, c *ReadClient) {
	sel, err := c.Scan(ctx, everything())
	if err != nil {
		return
	}
	defer sel.Close()
	all, _ := readChunks(ctx, sel, source.IDRange{})
	for _, chunks := range all {
		for _, chunk := range chunks {
			for it := chunk.Samples.Iterator(nil); it.Next() != chunkenc.ValNone; {
				it.AtT()
			}
		}
	}
}

// FuzzFrame is like FuzzReadResponses, but gets past the checks of a frame's structure more often.
func FuzzFrame(f *testing.F) {
	// The seed is one series with 8 bytes of labels, and one XOR chunk of 4 bytes that starts at 0 and lasts 10ms.
	f.Add(eightBytes, []byte{8, 1, 1, 0, 10, 4}, []byte{0, 2, 1, 2})
	f.Fuzz(func(t *testing.T, ls, numbers, data []byte) {
		in := &storepb.ScanFrame{Labels: ls, Data: data}
		for i, n := range numbers {
			switch i % 6 {
			case 0:
				in.LabelSizes = append(in.LabelSizes, uint32(n))
			case 1:
				in.ChunkCounts = append(in.ChunkCounts, uint32(n))
			case 2:
				in.Encodings = append(in.Encodings, uint32(n))
			case 3:
				in.MinTimes = append(in.MinTimes, int64(n))
			case 4:
				in.Durations = append(in.Durations, int64(n))
			case 5:
				in.Sizes = append(in.Sizes, uint32(n))
			}
		}
		in.Ids = make([]uint64, 2*len(in.LabelSizes)) // An ID has two words.
		conn := transporttest.Respond(transporttest.Encode(inlineSummary), transporttest.Encode(in))
		decodeAll(t.Context(), NewReadClient("ingester", conn))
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
