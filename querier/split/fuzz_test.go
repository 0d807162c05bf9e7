package split

import (
	"encoding/binary"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser/posrange"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/transport/transporttest"
	"github.com/varvedb/varve/proto/querierpb"
)

// FuzzResult checks that no result from another querier crashes this one.
func FuzzResult(f *testing.F) {
	const query = "rate(x[5m])"
	position := posrange.PositionRange{Start: 5, End: 6}
	var annos annotations.Annotations
	annos.Add(annotations.NewPossibleNonCounterInfo("x", position))
	annos.Add(annotations.NewStartTimeOverlapWarning("x", position))
	annos.Add(annotations.NewHistogramQuantileForcedMonotonicityInfo("x", position, 1, 1, 2, 3))
	f.Add(transporttest.Encode(&querierpb.Frame{
		Series: []*querierpb.Series{encodeSeries(promql.Series{
			Metric: labels.FromStrings("a", "b"), Floats: []promql.FPoint{{T: 1, F: 1}},
			Histograms: []promql.HPoint{
				{T: 2, H: tsdbutil.GenerateTestFloatHistogram(1)},
				{T: 3, H: tsdbutil.GenerateTestCustomBucketsFloatHistogram(1)},
			},
		})},
		Summary: &querierpb.Summary{Annotations: encodeAnnotations(annos, query), Stats: []int64{1, 2}},
	}))
	// The second seed is a histogram that claims 2^60 spans, which the decoder must not allocate.
	const headerBytes = 1 + 1 + 4*8 // The hint, the schema and four floats precede the number of spans.
	manySpans := binary.AppendUvarint(make([]byte, headerBytes), 1<<60)
	f.Add(transporttest.Encode(&querierpb.Frame{Series: []*querierpb.Series{{Times: []int64{1}, Histograms: manySpans}}}))
	f.Fuzz(func(t *testing.T, frame []byte) {
		result, err := NewClient("q", transporttest.Respond(frame)).Evaluate(t.Context(), &Piece{Query: []byte(query)})
		if err == nil {
			result.Annotations.AsStrings(query, 0, 0)
		}
	})
}
