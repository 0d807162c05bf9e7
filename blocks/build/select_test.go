package build

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/samples"
)

// A selection decodes neighboring series in batches and recycles their buffers. That must not show, whichever series
// are read, how often, and by how many goroutines.
func TestSelectInAnyOrder(t *testing.T) {
	const numSeries, numSamples, step = 150, 1000, 60_000
	valueAt := func(series, i int) float64 {
		if i%200 == 0 {
			return float64(series) + 1./3 // stored in a second file
		}
		return float64(series*numSamples + i)
	}
	all := make([]testSeries, numSeries)
	for k := range all {
		all[k].labels = labels.FromStrings("__name__", "m", "k", fmt.Sprint(k))
		for i := range numSamples {
			all[k].points = append(all[k].points, promql.FPoint{T: from + int64(i)*step, F: valueAt(k, i)})
		}
	}
	m, dir := mustWrite(t, dayInput(createTSDBBlock(t, all)))
	q := newDirReader(dir).Querier("tenant", []*block.Manifest{m}, from, from+24*hour)
	defer q.Close()
	var selected []storage.Series
	for set := q.Select(t.Context(), true, nil, block.MetricSelector("m")...); set.Next(); {
		selected = append(selected, set.At())
	}
	require.Len(t, selected, numSeries)
	var readers sync.WaitGroup
	for seed := range uint64(3) {
		readers.Go(func() {
			rng := rand.New(rand.NewPCG(seed, 0))
			for _, n := range rng.Perm(3 * numSeries) {
				s, first, last := selected[n%numSeries], rng.IntN(numSamples/2), numSamples-1-rng.IntN(numSamples/2)
				k, _ := strconv.Atoi(s.Labels().Get("k"))
				var got, want samples.Floats
				for i := first; i <= last; i++ {
					want.Add(from+int64(i)*step, valueAt(k, i), 0)
				}
				assert.NoError(t, samples.Append(&got, s, want.Times[0], want.Times[last-first], samples.All))
				assert.Equal(t, want, got)
			}
		})
	}
	readers.Wait()
}
