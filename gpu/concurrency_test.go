package gpu_test

import (
	"context"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/simulator/fleet"
)

// Reads finish in a random order. Each first delivers its series without labels and then starts over, while others are
// reading series with the same IDs.
func TestConcurrentReadsGiveTheSameResults(t *testing.T) {
	t.Parallel()
	_, db := scrapeFleet(t, quietFleet(fleet.Operator, 2, 4), minute(6))
	db.Constant(`node_infiniband_state_id{instance="n:9100", device="mlx5_0"}`, 0, 6, 4)
	spec := defaultSpec(t, time.Minute)
	values := func(m promql.Matrix) map[string][]promql.FPoint {
		byLabels := map[string][]promql.FPoint{}
		for _, s := range m {
			byLabels[s.Metric.String()] = append(byLabels[s.Metric.String()], s.Floats...)
		}
		return byLabels
	}
	want := values(gputest.Record(t, gpu.NewRecorder(spec, gpu.Options{}), db.Query, 0, 6))
	require.NotEmpty(t, want)

	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		var running, peak int
		count := func(n int) int {
			mu.Lock()
			defer mu.Unlock()
			running += n
			peak = max(peak, running)
			return running
		}
		query := func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
			isAlone := count(1) == 1
			defer count(-1)
			m, err := db.Query(ctx, q)
			if q.Sink == nil || err != nil {
				return m, err
			}
			id := func(s promql.Series) uint64 {
				hash, _ := s.Metric.HashWithoutLabels(nil) // It omits the metric name.
				if isAlone {
					return ^hash // Otherwise, the read of presence would have cached all IDs.
				}
				return hash
			}
			for _, s := range m {
				q.Sink.Add(id(s), labels.EmptyLabels(), s.Floats)
			}
			time.Sleep(rand.N(time.Second))
			q.Sink.Retract(q.Steps.Start)
			time.Sleep(rand.N(time.Second))
			for _, s := range m {
				q.Sink.Add(id(s), s.Metric, s.Floats)
			}
			return nil, nil
		}
		require.Equal(t, want, values(gputest.Record(t, gpu.NewRecorder(spec, gpu.Options{Concurrency: 4}), query, 0, 6)))
		require.Equal(t, 4, peak)
	})
}
