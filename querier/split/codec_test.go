package split

import (
	"errors"
	"fmt"
	"math"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser/posrange"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/querier/steps"
)

func TestSeriesRoundTrip(t *testing.T) {
	want := promql.Series{
		Metric: labels.FromStrings("a", "b", "ü", "\xff"),
		Floats: []promql.FPoint{{T: -5, F: math.Copysign(0, -1)}, {T: 10, F: math.Inf(1)}, {T: 1 << 60, F: math.NaN()}},
		Histograms: []promql.HPoint{
			{T: 0, H: tsdbutil.GenerateTestGaugeFloatHistogram(1)},
			{T: 5, H: tsdbutil.GenerateTestCustomBucketsFloatHistogram(2)},
		},
	}
	got, err := decodeSeries(encodeSeries(want), new(labels.NewScratchBuilder(0)))
	require.NoError(t, err)
	require.Equal(t, want.String(), got.String())
	require.Equal(t, want.Histograms, got.Histograms)

	truncated := encodeSeries(want)
	truncated.Histograms = truncated.Histograms[:10]
	_, err = decodeSeries(truncated, new(labels.NewScratchBuilder(0)))
	require.Error(t, err)

	truncated = encodeSeries(want)
	truncated.Labels = truncated.Labels[:len(truncated.Labels)-1]
	_, err = decodeSeries(truncated, new(labels.NewScratchBuilder(0)))
	require.ErrorContains(t, err, "malformed label")

	_, err = decodeSeries(encodeSeries(promql.Series{}), new(labels.NewScratchBuilder(0)))
	require.NoError(t, err)
}

// A value takes eight bytes. At regular steps, the delta of deltas of its timestamp is 0, which takes one.
// The tolerance covers the first two timestamps and the protobuf framing.
func TestPointTakesNineBytes(t *testing.T) {
	var s promql.Series
	for i := range int64(1000) {
		s.Floats = append(s.Floats, promql.FPoint{T: 1_760_000_000_000 + i*3_600_000, F: float64(i)})
	}
	require.InDelta(t, 9000, proto.Size(encodeSeries(s)), 30)
}

// Annotations must merge and read the same whether or not they have crossed the network.
func TestAnnotationOfAliasComposesAfterRoundTrip(t *testing.T) {
	ofAlias := alias.Annotation("new", "old")
	lookalike := fmt.Errorf("%w: another, converted to the same unit", annotations.PromQLInfo)
	var annos annotations.Annotations
	annos.Add(ofAlias)
	annos.Add(lookalike)
	remote := decodeAnnotations(encodeAnnotations(annos, "new"))
	require.True(t, steps.Composes(remote[ofAlias.Error()]))
	require.False(t, steps.Composes(remote[lookalike.Error()]))
}

func TestAnnotationsRoundTrip(t *testing.T) {
	const query = "1 + histogram_quantile(2, rate(x[5m]))"
	position := posrange.PositionRange{Start: 4, End: 20}
	// piece returns the annotations of the steps [from, to). Those in the loop accumulate state, such as counts and
	// ranges, when they are merged.
	piece := func(from, to int64) (annos annotations.Annotations) {
		annos.Add(errors.New("partial response"))
		annos.Add(fmt.Errorf("%w: without a position", annotations.PromQLInfo))
		annos.Add(annotations.NewInvalidQuantileWarning(2, position))
		annos.Add(annotations.NewPossibleNonCounterInfo("x", position))
		for i := from; i < to; i++ {
			annos.Add(annotations.NewStartTimeOverlapWarning("x", position))
			for _, name := range []string{"", `x"`} {
				f := float64(i)
				annos.Add(annotations.NewHistogramQuantileForcedMonotonicityInfo(name, position, i*1000, f, 2*f, 1/f))
			}
		}
		return annos
	}
	remote := func(from, to int64) annotations.Annotations {
		return decodeAnnotations(encodeAnnotations(piece(from, to), query))
	}
	want := piece(1, 100)
	got := steps.MergeAnnotations(remote(1, 2), piece(2, 7), remote(7, 100))
	wantWarnings, wantInfos := want.CountWarningsAndInfo()
	gotWarnings, gotInfos := got.CountWarningsAndInfo()
	require.Equal(t, [2]int{wantWarnings, wantInfos}, [2]int{gotWarnings, gotInfos})
	wantTexts, wantInfoTexts := want.AsStrings(query, 0, 0)
	gotTexts, gotInfoTexts := got.AsStrings(query, 0, 0)
	require.ElementsMatch(t, wantTexts, gotTexts)
	require.ElementsMatch(t, wantInfoTexts, gotInfoTexts)
}
