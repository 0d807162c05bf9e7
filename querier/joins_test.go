package querier_test

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// A join reads only the series of its large operand that the small one can match, unless the others could change the
// outcome.
func TestJoinSkipsUnmatchedSeries(t *testing.T) {
	t.Parallel()
	const nodes, gpus = 20, 4
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for at := base; at <= base+hour; at += minute {
			for i := range nodes * gpus {
				node := fmt.Sprint("n", i/gpus)
				for _, name := range []string{"util", "used", "energy"} {
					mustAppend(t, app, labelSet("__name__", name, "node", node, "gpu", fmt.Sprint(i%gpus)), at, float64(i))
				}
				if i%gpus == 0 {
					mustAppend(t, app, labelSet("__name__", "info", "node", node, "rack", fmt.Sprint(i%3)), at, 1)
				}
				if i%gpus == 0 || i == nodes*gpus-1 { // the last node has two series
					mustAppend(t, app, labelSet("__name__", "owner", "node", node, "team", fmt.Sprint(i)), at, 1)
				}
			}
		}
	})
	const all = nodes * gpus
	// Each number is the series read for both operands together. util, used and energy have one series per GPU, and
	// info has one per node.
	for query, wantSeries := range map[string]int64{
		`util{node="n1"} / used`:                                      2 * gpus,
		`abs(used) * 2 / util{node="n1"}`:                             2 * gpus,
		`util{node="n1"} unless on (node) used > 5`:                   2 * gpus,
		`util{node="n1", gpu="0"} * on (node) group_left (rack) info`: 2,
		`util * on (node) group_left (rack) info{node=~"n1|n2"}`:      2*gpus + 2,
		`info{node="n1"} * on (node) group_right (rack) util`:         gpus + 1,
		`sum by (node) (util{node="n1"}) / sum by (node) (used)`:      2 * gpus,
		// topk reads all of used, and leaves two nodes to read of util.
		`avg by (node) (util) and topk(2, max by (node) (used))`:  all + 2*gpus,
		`max_over_time(util[10m:]) and on (node) info{node="n1"}`: gpus + 1,
		// Every series matters to the result, or may cause an annotation.
		`util unless on (node) info{node="n1"}`:             all + 1,
		`util or on (node) info{node="n1"}`:                 all + 1,
		`topk(3, util) and on (node) info{node="n1"}`:       all + 1,
		`sum by (gpu) (util) and on (node) info{node="n1"}`: all + 1,
		// rate may report that energy is not named like a counter. No series of info matches.
		`rate(energy[5m]) and on (node) info{node="missing"}`: all,
		// Both uses of util share one scan.
		`(util and on (node) info{node="n1"}) or util`: all + 1,
		// The two owners of n19 are duplicates on the "one" side of the join, which is an error even though the other
		// side has no n19. With -1, the number of series read is not checked.
		`util{node="n1", gpu="0"} * on (node) group_left (team) owner`: -1,
		`util{gpu="0", node!="n19"} * on (node) owner{node="n19"}`:     -1,
	} {
		ctx, stats := querystats.NewContext(tenant.NewContext(t.Context(), testTenant))
		c := corpusQuery{text: query}
		e := evaluation{start: 0, end: hour, step: 5 * time.Minute}
		want, _ := evalExact(ctx, t, referenceEngine(), s.Ingester.DB, c, e)
		got, _ := evalExact(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), c, e)
		require.Empty(t, diffExact(want, got), query)
		if wantSeries >= 0 {
			require.Equal(t, wantSeries, stats.Series.Load(), query)
		}
	}
}

// The series that "or" takes from several operands have the same ID, and a further operand must yield to all of them.
func TestChainOfOr(t *testing.T) {
	t.Parallel()
	s := newServer(t, nil)
	rng := rand.New(rand.NewPCG(3, 4))
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for at := base; at <= base+2*hour; at += 10 * minute { // Each sample counts for one step.
			for gpu := range 30 {
				for _, name := range []string{"a", "b", "c", "d"} {
					if rng.IntN(3) == 0 {
						mustAppend(t, app, labelSet("__name__", name, "gpu", fmt.Sprint(gpu)), at, float64(rng.IntN(100)))
					}
				}
			}
		}
	})
	ctx := tenant.NewContext(t.Context(), testTenant)
	for query, mergeJoins := range map[string]int{
		`a or b or c or d`: 3, `timestamp(a) or b * 2 or absent_metric or c`: 3, `a or (b or c)`: 1, `(a or b) and c`: 1,
		`(a or b) unless c`: 1, `(a or b) or on () c`: 1, `label_replace(a or b, "gpu", "1", "", "") or c`: 1,
		`sum by (gpu) (a) or sum by (gpu) (b) or sum by (gpu) (c)`: 2, `sum(a or b or c)`: 2,
	} {
		for _, e := range []evaluation{{start: hour, end: hour}, {end: 2 * hour, step: 10 * time.Minute}} {
			want, _ := evalExact(ctx, t, referenceEngine(), s.Ingester.DB, corpusQuery{text: query}, e)
			got, _ := evalExact(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), corpusQuery{text: query}, e)
			require.Empty(t, diffExact(want, got), query)
		}
		require.Equal(t, mergeJoins, strings.Count(s.explainPanel(query, "analyze", "true"), `"merge join"`), query)
	}
}
