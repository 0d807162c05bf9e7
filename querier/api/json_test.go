package api

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/klauspost/compress/gzip"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	v1 "github.com/prometheus/prometheus/web/api/v1"
	"github.com/stretchr/testify/require"
)

func TestJSONMatchesPrometheus(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	// These lie around the limits of appendValue's formats: integers below 1e15, up to three decimals below 1e12, and
	// exponents below 1e-6 and from 1e21.
	values := []float64{
		0, math.Copysign(0, -1), 1, -17, 0.1, 1e-6, 9.9e-7, 123456.789, 1e15, 1e15 - 1, -1e15, 1e20, 1e21,
		1 << 53, -1 << 63, 5e-324,
		math.NaN(), math.Inf(1), math.Inf(-1), math.MaxFloat64, 1. / 3, .001, -.001, .0005, 1.1, -250.25, 999999999999.999,
	}
	times := []int64{0, 1, 20, 300, 1760059800000, 1760059800007, -1, -1500, -math.MaxInt64}
	texts := []string{"", "a", `"`, `\`, "<b>&", "é", "\x01\n\t", "\xff", "\u2028", "GPU-1", "a\x7f"}
	metric := func() labels.Labels {
		b := labels.NewScratchBuilder(3)
		for _, name := range []string{"__name__", "a", "gpu.uuid é"}[:rng.IntN(4)] {
			b.Add(name, texts[rng.IntN(len(texts))])
		}
		return b.Labels()
	}
	at := func() int64 { return times[rng.IntN(len(times))] }
	value := func() float64 {
		if rng.IntN(2) == 0 {
			digits := 1 + rng.IntN(17)
			mantissa := rng.Int64N(int64(math.Pow10(digits)))
			decimals := rng.IntN(5)
			return float64(mantissa) / math.Pow10(decimals)
		}
		return values[rng.IntN(len(values))]
	}
	for i := range 3000 {
		var vector promql.Vector
		var matrix promql.Matrix
		for range rng.IntN(4) {
			vector = append(vector, promql.Sample{Metric: metric(), T: at(), F: value()})
			s := promql.Series{Metric: metric()}
			numPoints := rng.IntN(4)
			if i < 5 { // The first results span several writes.
				numPoints += 9000 * (5 - i)
			}
			for range numPoints {
				s.Floats = append(s.Floats, promql.FPoint{T: at(), F: value()})
			}
			matrix = append(matrix, s)
		}
		if i%10 == 0 && len(vector) > 0 {
			h := &histogram.FloatHistogram{Count: 1, Sum: 2}
			vector[0].H = h
			matrix[0].Histograms = slices.Repeat([]promql.HPoint{{H: h}}, 1+i)
		}
		// writeResult streams the result in place of "result":[] in an encoded envelope. The same text in a string or a
		// warning must not confuse it.
		for _, result := range []parser.Value{
			vector, matrix, promql.Scalar{T: at(), V: value()}, promql.String{V: `"result":[]`},
		} {
			r := &v1.Response{
				Status: "success", Data: &v1.QueryData{ResultType: result.Type(), Result: result},
				Warnings: []string{`"result":[]`},
			}
			want, err := v1.JSONCodec{}.Encode(r)
			require.NoError(t, err)
			var buf bytes.Buffer
			require.NoError(t, writeResult(&buf, r))
			got := buf.Bytes()
			if string(got) != string(want) { // escaping may differ
				var a, b any
				require.NoError(t, json.Unmarshal(want, &a))
				require.NoError(t, json.Unmarshal(got, &b), string(got))
				require.Equal(t, a, b)
			}
		}
	}
}

func BenchmarkJSON(b *testing.B) {
	matrix := make(promql.Matrix, 100)
	rng := rand.New(rand.NewPCG(1, 2))
	divisors := []float64{1000, 1, 7} // Values with three decimals, with none, and with full precision.
	for i := range matrix {
		matrix[i].Metric = labels.FromStrings("__name__", "util", "cluster", "a", "UUID", "GPU-c0ffee",
			"node", "gpu-node-17")
		for k := range int64(720) {
			p := promql.FPoint{T: 1760059800000 + k*120_000, F: float64(rng.IntN(100_000)) / divisors[i%3]}
			matrix[i].Floats = append(matrix[i].Floats, p)
		}
	}
	r := &v1.Response{Status: "success", Data: &v1.QueryData{ResultType: matrix.Type(), Result: matrix}}
	for _, level := range []int{compressionLevel, gzip.DefaultCompression} {
		b.Run(fmt.Sprint("gzip", level), func(b *testing.B) {
			var buf bytes.Buffer
			w, _ := gzip.NewWriterLevel(&buf, level)
			for b.Loop() {
				buf.Reset()
				w.Reset(&buf)
				require.NoError(b, writeResult(w, r))
				w.Close()
			}
			b.ReportMetric(float64(buf.Len()), "bytes")
		})
	}
	b.Run("Varve", func(b *testing.B) {
		for b.Loop() {
			require.NoError(b, writeResult(io.Discard, r))
		}
	})
	b.Run("Prometheus", func(b *testing.B) {
		for b.Loop() {
			_, err := v1.JSONCodec{}.Encode(r)
			require.NoError(b, err)
		}
	})
}
