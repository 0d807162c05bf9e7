package encoding_test

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/encoding"
)

// instants holds the bits of each value, by instant and row.
// An instant is one of a day's five-minute marks, numbered 0 to 288. A row stands for a series.
type instants [encoding.LastInstant + 1]map[uint32]uint64

// noStates is an empty encoding.StateSource. Package states tests the storage of states.
type noStates struct{}

func (noStates) Info() []int64                              { return nil }
func (noStates) Header() [][]int64                          { return nil }
func (noStates) NumColumns() int                            { return 0 }
func (noStates) AppendColumn(dst []int64, _, _ int) []int64 { return dst }

func TestProjectionRoundTrip(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	special := []float64{math.NaN(), math.Inf(-1), math.Copysign(0, -1), 5e-324, 1 << 63, 0.1 + 0.2}
	metrics := map[string]func() float64{
		"constant": func() float64 { return 7 },
		"percent":  func() float64 { return float64(rng.IntN(101)) },
		"counter":  func() float64 { return float64(rng.Int64N(1e17)) },
		"watts":    func() float64 { return float64(rng.IntN(700_000)) / 1000 },
		"noise":    rng.NormFloat64,
		"outliers": func() float64 { // Mostly zeros.
			if i := rng.IntN(len(special) + 40); i < len(special) {
				return special[i]
			}
			return 0
		},
	}
	var file bytes.Buffer
	w := encoding.NewProjectionWriter(&file)
	want := map[string]*instants{}
	for metric, next := range metrics {
		want[metric] = &instants{}
		for row := uint32(0); row < 300; row += 1 + rng.Uint32N(3) {
			if rng.IntN(30) == 0 || row/3 == 50 {
				w.EndPart(noStates{})
			}
			w.AddSeries(row)
			// A series lasts about 100 instants, clipped to the day, and skips the next instant one time in five.
			from := rng.IntN(encoding.LastInstant+50) - 50
			for i := max(0, from); i <= min(from+100, encoding.LastInstant); i += 1 + rng.IntN(5)/4 {
				if want[metric][i] == nil {
					want[metric][i] = map[uint32]uint64{}
				}
				v := next()
				want[metric][i][row] = math.Float64bits(v)
				w.AddValue(i, v)
			}
		}
		w.EndPart(noStates{})
		w.End(metric)
		w.AddSeries(0)
		w.AddValue(1, 1) // A discarded value must not leak into the next metric.
		w.Discard()
	}
	require.NoError(t, w.Close())

	r := bytes.NewReader(file.Bytes())
	p, err := encoding.OpenProjection(r, r.Size())
	require.NoError(t, err)
	for metric := range metrics {
		index, err := p.ReadIndex(r, metric)
		require.NoError(t, err)
		require.Greater(t, len(index), 1)
		require.Equal(t, want[metric], readInstants(t, rng, r, index), metric)
	}
	index, err := p.ReadIndex(r, "other")
	require.NoError(t, err)
	require.Empty(t, index)
}

// readInstants reads the instants of each page in random order.
func readInstants(t *testing.T, rng *rand.Rand, r *bytes.Reader, index encoding.ProjectionIndex) *instants {
	const base = 10 // Any number for the first series.
	got := &instants{}
	byPage := map[int][]int{}
	for _, i := range rng.Perm(len(got)) {
		byPage[encoding.InstantPage(i)] = append(byPage[encoding.InstantPage(i)], i)
	}
	var page encoding.ProjectionPage
	for _, part := range index {
		rows, err := part.ReadRows(r)
		require.NoError(t, err)
		for number, inPage := range byPage {
			require.NoError(t, page.Read(r, &part, number))
			for _, i := range inPage {
				series, values, err := page.Append(i, base, nil, nil)
				require.NoError(t, err, fmt.Sprint("instant ", i))
				// Append numbers the part's series from base. rows maps them back to the rows that were written.
				for k, n := range series {
					if got[i] == nil {
						got[i] = map[uint32]uint64{}
					}
					got[i][rows[n-base]] = math.Float64bits(values[k])
				}
			}
		}
	}
	return got
}
