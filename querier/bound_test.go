package querier_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// The GPUs 0 and 1 have a flood of zeros at base+hour. Then each GPU reports a fault. An hour earlier, the GPU 0 has as
// many series, which come and go within five minutes.
func TestBoundSparesOtherSubjectsAndFaults(t *testing.T) {
	t.Parallel()
	const flood, gpus = 3 * queriertest.BoundBytes / source.QuotaSeriesBytes, 20
	fillFrom := func(app storage.AppenderV2, senders ...[]string) {
		add := func(gpu, pod int, at int64, v float64) {
			own := []string{"__name__", "xid", "gpu", fmt.Sprint(gpu), "pod", fmt.Sprint(pod)}
			for _, external := range senders {
				mustAppend(t, app, labelSet(slices.Concat(own, external)...), at, v)
			}
		}
		for pod := range flood {
			add(0, -1-pod, base+int64(pod)*hour/2/flood, 0)
		}
		for pod := range flood {
			add(pod%2, pod, base+hour, 0)
		}
		for gpu := range gpus {
			add(gpu, flood, base+hour, 79)
			add(gpu, flood, base+hour+10*minute, 0) // A past step must still find the fault.
			add(gpu, flood+1, base+hour, 0)
		}
		for pod := range flood { // The flood goes on.
			add(pod%2, 2*flood+pod, base+hour, 0)
		}
	}
	fill := func(app storage.AppenderV2) { fillFrom(app, nil) }
	fillFromPair := func(app storage.AppenderV2) {
		fillFrom(app, []string{"prometheus_replica", "a"}, []string{"prometheus_replica", "b"})
	}
	inHead, remote, inBucket := newServer(t, nil), newServer(t, remoteIngester(t, 0, nil)), newServer(t, nil)
	queriertest.Fill(t, inHead.Ingester.DB, fill)
	queriertest.Fill(t, remote.Ingester.DB, fill)
	inBucket.Upload(fill)
	inBlock := newServer(t, nil)
	queriertest.Fill(t, inBlock.Ingester.DB, fill)
	require.NoError(t, inBlock.Ingester.DB.CompactHead(rangeHead(inBlock.Ingester.DB, base, base+2*hour)))
	cluster := newReplicatedServer(t, fillFromPair)

	for name, c := range map[string]struct {
		s     *server
		bytes int64
	}{
		"head": {inHead, 1 << 30}, "remote head": {remote, 1 << 30}, "bucket": {inBucket, queriertest.BoundBytes},
		"three ingesters behind a pair": {cluster, 2 * queriertest.BoundBytes}, "local block": {inBlock, 1 << 30},
	} {
		t.Run(name, func(t *testing.T) {
			count := func(expr string, at int64) (n int, isThinned bool) {
				m, err := c.s.Querier.Evaluate(tenant.NewContext(t.Context(), testTenant), rules.Query{
					Expr: expr, Steps: rules.At(at), Bound: &rules.Bound{Subjects: []string{"id", "gpu"}, Bytes: c.bytes},
					OnAnnotations: func(annos annotations.Annotations) {
						isThinned = slices.Contains(annos.AsErrors(), rules.ErrThinned)
					},
				})
				require.NoError(t, err)
				return len(m), isThinned
			}
			n, isThinned := count("xid", base+hour)
			require.True(t, isThinned)
			require.Less(t, n, flood/2)
			n, _ = count("xid == 79", base+hour)
			require.Equal(t, gpus, n)
			n, _ = count("count by (gpu) (xid) == 2", base+hour)
			require.Equal(t, gpus-2, n)

			n, isThinned = count("last_over_time(xid[2m])", base+20*minute)
			require.False(t, isThinned)
			require.InDelta(t, flood/15, n, 1)
		})
	}
}

// newReplicatedServer returns a querier with many cores, and three ingesters that have the same data.
func newReplicatedServer(t *testing.T, data replicaData) *server {
	return newServer(t, func(cfg *querier.Config, opts *querier.Options) {
		withReplicas(t, data, data, data)(cfg, opts)
		cfg.Tune(16, 0)
	})
}

// If the subject itself runs away, on all nodes, only their age tells the real GPUs from the flood.
func TestBoundKeepsTheOldestSeriesInACluster(t *testing.T) {
	t.Parallel()
	const gpus, flood, nodes = 200, 20_000, 200
	s := newReplicatedServer(t, func(app storage.AppenderV2) {
		for id := range gpus + flood {
			node := fmt.Sprint("n", id%nodes)
			for _, replica := range []string{"a", "b"} {
				ls := labelSet("__name__", "x", "id", fmt.Sprint("gpu", id), "node", node, "prometheus_replica", replica)
				mustAppend(t, app, ls, base, float64(1+id))
			}
		}
	})
	m, err := s.Querier.Evaluate(tenant.NewContext(t.Context(), testTenant), rules.Query{
		Expr: "x", Steps: rules.At(base), Bound: &rules.Bound{Subjects: []string{"id"}, Bytes: 2 * queriertest.BoundBytes},
	})
	require.NoError(t, err)
	require.Less(t, len(m), flood/2)
	isFlood := func(s promql.Series) bool { return s.Floats[0].F > gpus }
	require.Len(t, slices.DeleteFunc(m, isFlood), gpus)
}
