package build

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/blocks/source"
)

// Tables recycle their cursors and buffers. That must not show, whichever series are read, how often, and by how many
// goroutines that have streams of their own.
func TestSelectInAnyOrder(t *testing.T) {
	const (
		numSeries  = 150
		numSamples = 1000
		step       = 60_000
	)
	valueAt := func(series, i int) float64 {
		if i%200 == 0 {
			return float64(series) + 1./3 // Not a decimal, so the series is split between two data files.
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

	req := scantest.Request("tenant", from, from+24*hour, block.MetricSelector("m")...)
	// The samples are read after the streams have ended.
	req.Retain = true
	src := scan.Blocks{Reader: newDirReader(dir), Ranges: scan.FullRanges([]*block.Manifest{m})}
	sel, err := src.Scan(t.Context(), req)
	require.NoError(t, err)
	defer sel.Close()

	var readers sync.WaitGroup
	for seed := range uint64(3) {
		// Each element is one series, with a Copy for each data file that has samples of it.
		var selected [][]source.Copy
		for join := source.NewJoin(sel.Streams(t.Context(), source.IDRange{})); join.Next(); {
			selected = append(selected, slices.Clone(join.Copies))
		}
		require.Len(t, selected, numSeries)
		readers.Go(func() {
			rng := rand.New(rand.NewPCG(seed, 0))
			for _, n := range rng.Perm(3 * numSeries) {
				copies := selected[n%numSeries]
				first := rng.IntN(numSamples / 2)
				last := numSamples - 1 - rng.IntN(numSamples/2)
				k, _ := strconv.Atoi(copies[0].Table.Get(copies[0].Row, "k"))
				var chunks []replicas.Chunk
				for _, c := range copies {
					more, err := c.Table.AppendChunks(chunks, c.Ref, from, math.MaxInt64)
					assert.NoError(t, err)
					chunks = more
				}
				s := replicas.Merge(chunks, req.Start, req.End)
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
