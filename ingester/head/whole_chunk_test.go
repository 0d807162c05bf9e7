package head

import (
	"math"
	"math/rand/v2"
	"testing"

	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"
)

func TestWholeChunksAreThoseOfTSDB(t *testing.T) {
	for seed := range uint64(5000) {
		want := chunkenc.NewXOR2Chunk()
		app, err := want.Appender()
		require.NoError(t, err)
		var times, values []int64
		for _, s := range randomSamples(rand.New(rand.NewPCG(seed, 0))) {
			if len(times) == maxChunkSamples || (len(times) > 0 && s.T-times[0] > math.MaxUint32) {
				break
			}
			app.Append(0, s.T, s.V)
			times, values = append(times, s.T), append(values, int64(math.Float64bits(s.V)))
		}
		if len(times) > 0 {
			require.Equal(t, want.Bytes(), appendWholeChunk(nil, times, values), "seed %d", seed)
		}
	}
}
