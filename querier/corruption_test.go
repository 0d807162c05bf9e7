package querier_test

import (
	"context"
	"fmt"
	"path"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/querier/exec"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/reader"
)

// A flipped bit anywhere in a block's files must either cause an error or leave the result unchanged.
func TestScansDetectBitFlips(t *testing.T) {
	s := newServer(t, nil)
	s.writeBlock(base, base+2*hour, s.Upload(func(app storage.AppenderV2) {
		for i := range int64(60) {
			for gpu := range 4 {
				for name, v := range map[string]float64{"energy_total": float64(int(i) * gpu), "ratio": 1 / float64(i+3)} {
					ls := labels.FromStrings("__name__", name, "gpu", fmt.Sprint(gpu), "node", fmt.Sprint("n", gpu%2))
					mustAppend(t, app, ls, base+i*120_000, v)
				}
			}
		}
	}))
	written := s.compacted(nil, 0)
	require.Len(t, written, 1)
	// evaluate reads the block with empty caches, and returns the result of each query, or "" if it fails.
	evaluate := func() (values []string) {
		r := scan.NewReader(&s.Objects, 1<<20, nil)
		open := func(ctx context.Context, sc *plan.Scan) (exec.Leaf, error) {
			req := plan.Request{Scan: sc, Ranges: scan.FullRanges(written)}
			rules := merge.Rules{Spellings: sc.Spellings}
			rules.Start, rules.End = sc.Bounds()
			selection, err := scan.Blocks{Reader: r, Ranges: req.Ranges}.Scan(ctx,
				source.Request{Tenant: testTenant, Selectors: req.Selectors(), Start: rules.Start, End: rules.End})
			if err != nil {
				return nil, err
			}
			leaf, err := reader.New(ctx, req, merge.New(rules, merge.Inputs{Compacted: selection}), false)
			if err != nil {
				return nil, err
			}
			return leaf, nil
		}
		for _, text := range []string{"energy_total", `sum by (node) (rate(ratio{gpu!="3"}[20m]))`} {
			expr, err := corpusParser().ParseExpr(text)
			if err != nil {
				t.Fatal(err)
			}
			root := plan.New(&parser.EvalStmt{
				Expr: expr, Start: time.UnixMilli(base), End: time.UnixMilli(base + 2*hour),
				Interval: 10 * time.Minute, LookbackDelta: 5 * time.Minute,
			}, plan.Options{})
			found, _, err := exec.New(root, exec.Env{Open: open, RowsPerWorker: 1}).Run(t.Context(), false)
			if err != nil {
				values = append(values, "")
				continue
			}
			values = append(values, fmt.Sprint(found, err))
		}
		return values
	}
	want := evaluate()
	if slices.Contains(want, "") {
		t.Fatal("evaluation failed on the intact block")
	}
	for _, o := range append([]block.File{written[0].SeriesTable}, written[0].Data...) {
		name := path.Join(block.TenantPrefix(testTenant), o.Name)
		intact := s.readObject(name)
		// Both strides are odd, so i%8 reaches every bit position.
		for i := 0; i < len(intact); i += size(23, 5) {
			corrupt := slices.Clone(intact)
			corrupt[i] ^= 1 << (i % 8)
			s.writeObject(name, corrupt)
			for k, got := range evaluate() {
				if got != "" && got != want[k] {
					t.Errorf("%s, byte %d of %d: got %.300s", o.Name, i, len(intact), got)
				}
			}
		}
		s.writeObject(name, intact)
	}
}
