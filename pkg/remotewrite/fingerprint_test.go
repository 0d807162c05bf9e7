package remotewrite

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/varvedb/varve/pkg/series"
)

// Each half of a fingerprint must tell any two lists of labels apart, and be the same in every request.
func TestFingerprintIdentifiesLabels(t *testing.T) {
	// With so few texts, series differ only in the order of labels, in swapped names and values, or in repetitions.
	pair := rapid.SliceOfN(rapid.SampledFrom([]string{"", "a", "b", "ab"}), 2, 2)
	request := rapid.SliceOfN(rapid.SliceOfN(pair, 0, 3), 1, 50)
	for _, p := range []Protocol{Protocol1, Protocol2} {
		t.Run(fmt.Sprint("remote write ", p), rapid.MakeCheck(func(t *rapid.T) {
			hasher := NewHasher()
			byLabels := map[string]Fingerprint{}
			byHalf := map[uint64]string{}
			var c Cursor
			for range 3 { // Each request numbers its symbols differently.
				e := NewEncoder(p)
				for _, pairs := range request.Draw(t, "series") {
					var ls []byte
					for _, pair := range pairs {
						ls = series.AppendLabel(ls, pair[0], pair[1])
					}
					e.Series(ls)
					e.Sample(0, 1, 2)
				}
				c.Reset(p, e.AppendBody(nil), &series.Batch{}, noLimits)
				resolved := map[string][]byte{}
				for c.Next() {
					got, size, ok := c.Fingerprint(hasher)
					require.True(t, ok)
					raw, _ := c.Labels()
					require.Len(t, raw, size)
					if want, ok := byLabels[string(raw)]; ok {
						require.Equal(t, want, got)
					} else {
						require.NotContains(t, byHalf, got.Lo)
						require.NotContains(t, byHalf, got.Hi)
					}
					byLabels[string(raw)], byHalf[got.Lo], byHalf[got.Hi] = got, string(raw), string(raw)
					resolved[string(raw)] = c.Series().Encoded
				}
				require.NoError(t, c.Err())
				for want, encoded := range resolved {
					if p == Protocol2 {
						require.Equal(t, want, string(c.AppendLabels(nil, encoded)))
					}
				}
			}
		}))
	}
}

func TestFingerprintChecksReferences(t *testing.T) {
	for want, refs := range map[string][]byte{
		"odd number of label references: 3":                   {1, 1, 1},
		"label references 1 and 2 out of range for 2 symbols": {1, 1, 1, 2},
		"label references 2 and 1 out of range for 2 symbols": {2, 1, 1, 1},
	} {
		t.Run(want, func(t *testing.T) {
			body := field(field(field(nil, 4, nil), 4, []byte("a")), 5, field(nil, 1, refs))
			var c Cursor
			c.Reset(Protocol2, body, &series.Batch{}, noLimits)
			require.True(t, c.Next())
			_, _, ok := c.Fingerprint(NewHasher())
			require.False(t, ok)
			require.ErrorContains(t, c.Err(), want)
		})
	}
}
