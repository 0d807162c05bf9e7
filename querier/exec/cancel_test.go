package exec_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/querier/exec"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

const cancelAt = 10

// cancelingLeaf cancels the query once it has returned cancelAt series, and ignores that itself.
type cancelingLeaf struct {
	exec.Leaf
	cancel context.CancelFunc
	read   int
}

func (*cancelingLeaf) Schema() stream.Schema {
	return stream.Schema{Has: func(name string) bool { return name == "i" }}
}
func (*cancelingLeaf) Size() int64                          { return 0 }
func (*cancelingLeaf) Err() error                           { return nil }
func (*cancelingLeaf) Annotations() annotations.Annotations { return nil }

func (l *cancelingLeaf) Read(context.Context, *encoding.ID, *encoding.ID, func(*stream.Labels) bool) stream.Iterator {
	return func() (*stream.Series, error) {
		if l.read++; l.read == cancelAt {
			l.cancel()
		}
		ls := stream.FromLabels(labels.FromStrings("i", fmt.Sprint(l.read)))
		return &stream.Series{Labels: ls, Points: []stream.Point{{V: 1}}}, nil
	}
}

func TestCancellationStopsEveryOperator(t *testing.T) {
	for _, query := range []string{
		`x`, `-x`, `x > 5`, `sum by (i) (x)`, `topk(3, x)`, `sort(x)`, `absent(x)`, `scalar(x)`, `x / x`, `x or vector(1)`,
		`label_replace(x, "a", "b", "c", "")`, `label_join(x, "a", "", "c")`, `max_over_time((-x)[1m:1m])`,
		`limit_ratio(0.5, x)`,
	} {
		t.Run(query, func(t *testing.T) {
			expr, err := promparser.Parser{}.ParseExpr(query)
			require.NoError(t, err)
			at := time.Unix(600, 0)
			root := plan.New(&parser.EvalStmt{Expr: expr, Start: at, End: at, LookbackDelta: time.Minute}, plan.Options{})

			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			leaf := &cancelingLeaf{cancel: cancel}
			open := func(context.Context, *plan.Scan) (exec.Leaf, error) { return leaf, nil }
			_, _, err = exec.New(root, exec.Env{Open: open, Workers: 1, RowsPerWorker: 1}).Run(ctx, true)
			require.ErrorIs(t, err, context.Canceled)
			require.Equal(t, cancelAt, leaf.read)
		})
	}
}
