package source_test

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/ingester/local"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

const (
	hour     = int64(3_600_000)
	numNodes = 40
)

type scanFunc func(context.Context, source.Request) (source.Selection, error)

// openSources returns sources with two metrics of numNodes nodes. Each HA replica spells the node's label differently
// if respell is set.
func openSources(t *testing.T, respell bool, haReplicas ...string) map[string]scanFunc {
	db, err := head.Open(t.Context(), t.TempDir(), head.Options{ChunkRange: hour})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	for _, at := range []int64{0, 2 * hour} {
		var app head.Appender
		app.Begin(t.Context(), db)
		for i := range 2 * numNodes {
			for k, replica := range haReplicas {
				nodeLabel := "Hostname"
				if respell && k > 0 {
					nodeLabel = "hostname"
				}
				s := app.GetOrCreate(series.FromStrings(
					"__name__", fmt.Sprint("DCGM_FI_", i%2), nodeLabel, fmt.Sprint("node-", i/2), "replica", replica,
				))
				_, err := app.Append(s, &head.Sample{T: at, V: 1})
				require.NoError(t, err)
			}
		}
		require.NoError(t, app.Commit())
	}
	// The samples at 0 move to a TSDB block, from which the Parquet blocks are written. Those at 2h stay in the head.
	cut := head.CutOptions{Before: 2 * hour, BlockWidth: func(int64) int64 { return 2 * hour }}
	require.NoError(t, db.Cut(t.Context(), cut))

	sources := map[string]scanFunc{"local": local.DB{Head: db, Cache: local.NewCache(1 << 20)}.Scan}
	// A block that knows the replica labels may leave them out of the IDs that it stores.
	for name, keep := range map[string][]string{"Parquet": nil, "Parquet with replica labels": {"replica"}} {
		dir := t.TempDir()
		in := build.Input{To: 2 * hour, TSDBBlocks: []tsdb.BlockReader{db.Blocks()[0]}, KeepReplicaLabels: keep}
		m, err := build.Write(t.Context(), build.Output{Dir: dir}, in)
		require.NoError(t, err)
		ranges := []scan.Range{{TimeRange: m.TimeRange(), Manifest: m}}
		sources[name] = scan.Blocks{Reader: scan.NewReader(scan.Dir(dir), 1<<20, nil), Ranges: ranges}.Scan
	}
	return sources
}

// stored is a series as a source returns it.
type stored struct {
	batchMetric   string
	id            encoding.ID
	name, replica string
}

func compareOrder(a, b stored) int {
	return cmp.Or(cmp.Compare(a.batchMetric, b.batchMetric), a.id.Compare(b.id))
}

func compareAll(a, b stored) int { return cmp.Or(compareOrder(a, b), cmp.Compare(a.name, b.name)) }

// list returns the series of a request, sorted. It checks that each stream is in order, and that no memory leaks.
func list(t *testing.T, scan scanFunc, req source.Request) (all []stored) {
	ctx, memory, err := budget.NewPool(1<<30).Admit(t.Context(), 1<<30)
	require.NoError(t, err)
	defer memory.Close()
	sel, err := scan(ctx, req)
	require.NoError(t, err)
	for _, next := range sel.Streams(ctx, source.IDRange{}) {
		start := len(all)
		for {
			b, err := next()
			require.NoError(t, err)
			if b == nil {
				break
			}
			for _, ref := range b.Refs {
				name := fmt.Sprint(b.Table.Get(ref.Row, "__name__"), b.Table.Append(nil, ref.Row))
				all = append(all, stored{batchMetric: b.Metric, id: ref.ID, name: name, replica: b.Table.HAReplica(ref.Row)})
			}
		}
		require.True(t, slices.IsSortedFunc(all[start:], compareOrder))
	}
	require.Equal(t, len(all), sel.Summary().Series)
	sel.Close()
	require.Zero(t, memory.Used())
	slices.SortFunc(all, compareAll)
	return all
}

// All sources must agree on the ID and the shard of each series, or else its copies would not be merged.
func TestSourcesAgree(t *testing.T) {
	byReplica := []string{"replica"}
	for name, c := range map[string]struct {
		haReplicas []string
		identity   source.Identity
		perID      int // How many stored series share a position in a stream.
	}{
		// perID is the product of what the identity ignores: 2 replicas, 2 metrics, or numNodes nodes.
		"one replica":         {[]string{"a"}, source.Identity{ReplicaLabels: byReplica}, 1},
		"one replica, kept":   {[]string{"a"}, source.Identity{}, 1},
		"two replicas":        {[]string{"a", "b"}, source.Identity{ReplicaLabels: byReplica}, 2},
		"two replicas, kept":  {[]string{"a", "b"}, source.Identity{}, 1},
		"metrics are aliases": {[]string{"a", "b"}, source.Identity{ReplicaLabels: byReplica, IgnoreMetric: true}, 4},
		"labels are aliases": {
			[]string{"a", "b"}, source.Identity{ReplicaLabels: byReplica, Renames: [][2]string{{"hostname", "Hostname"}}}, 2,
		},
		"node is a replica label": {[]string{"a"}, source.Identity{ReplicaLabels: []string{"Hostname"}}, numNodes},
	} {
		t.Run(name, func(t *testing.T) {
			sources := openSources(t, c.identity.Renames != nil, c.haReplicas...)
			// A nil selector matches all series.
			req := source.Request{Selectors: [][]*labels.Matcher{nil}, End: math.MaxInt64, Identity: c.identity}
			want := list(t, sources["local"], req)
			require.Len(t, want, 2*numNodes*len(c.haReplicas))
			distinct := slices.CompactFunc(slices.Clone(want), func(a, b stored) bool { return compareOrder(a, b) == 0 })
			require.Len(t, distinct, len(want)/c.perID)

			for name, scan := range sources {
				// A count of 0 means no sharding.
				for _, count := range []uint32{0, 1, 3, 16} {
					var got []stored
					for index := range max(1, count) {
						req.Shard = encoding.Shard{Index: index, Count: count}
						inShard := list(t, scan, req)
						for _, s := range inShard {
							require.True(t, req.Shard.Contains(s.id), name)
						}
						allShareOneID := c.perID == numNodes
						if count > 1 && !allShareOneID {
							require.Less(t, len(inShard), len(want), name)
						}
						got = append(got, inShard...)
					}
					slices.SortFunc(got, compareAll)
					require.Equal(t, want, got, "%s in %d shards", name, count)
				}
			}
		})
	}
}
