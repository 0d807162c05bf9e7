package plan_test

import (
	"cmp"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier/plan"
)

// TestPlans compares plans with the files in testdata. Pass -rewrite to update them. The commands are:
//
//	plan [step=DURATION] [replica-labels=(NAME, ...)] [label-aliases] [start-timestamps]
//
// prints the plan of the query in its input, at noon or, with a step, for the hour before.
//
//	shared [arguments of plan]
//
// takes lines with two expressions, separated by " ~ ", and says whether each pair is evaluated once.
func TestPlans(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			if d.Cmd == "plan" {
				return plan.Explain(newPlan(t, d, d.Input)).String()
			}
			require.Equal(t, "shared", d.Cmd)
			var out strings.Builder
			for line := range strings.Lines(d.Input) {
				a, b, _ := strings.Cut(strings.TrimSpace(line), " ~ ")
				root := newPlan(t, d, "("+a+") or ("+b+")")
				// A step-invariant query is wrapped in a repeat, whose input is the "or".
				if root.Op == plan.OpRepeat {
					root = root.Inputs[0]
				}
				verdict := "separate"
				if root.Inputs[0] == root.Inputs[1] {
					verdict = "shared  "
				}
				out.WriteString(verdict + "  " + a + " ~ " + b + "\n")
			}
			return out.String()
		})
	})
}

func newPlan(t *testing.T, d *datadriven.TestData, query string) *plan.Node {
	opts := plan.Options{
		SubqueryStep: 60_000, LabelAliases: d.HasArg("label-aliases"), StartTimestamps: d.HasArg("start-timestamps"),
	}
	var stepText string
	d.MaybeScanArgs(t, "replica-labels", &opts.ReplicaLabels)
	d.MaybeScanArgs(t, "step", &stepText)
	step, err := time.ParseDuration(cmp.Or(stepText, "0"))
	require.NoError(t, err)
	noon := time.Date(2026, 1, 1, 12, 0, 0, 0, time.UTC)
	s := &parser.EvalStmt{Start: noon, End: noon, Interval: step, LookbackDelta: 5 * time.Minute}
	if step > 0 {
		s.Start = noon.Add(-time.Hour)
	}
	p := parser.NewParser(parser.Options{EnableExperimentalFunctions: true, EnableBinopFillModifiers: true})
	s.Expr, err = p.ParseExpr(query)
	require.NoError(t, err)
	s.Expr, err = promql.PreprocessExpr(s.Expr, s.Start, s.End, s.Interval)
	require.NoError(t, err)
	return plan.New(s, opts)
}

// A vectorizable scan can read projections (the values of all series at each 5m instant) instead of streaming each
// series. All of its uses must be inside an aggregation.
func TestVectorizableScans(t *testing.T) {
	d := &datadriven.TestData{CmdArgs: []datadriven.CmdArg{{Key: "step", Vals: []string{"5m"}}}}
	for _, c := range []struct {
		name  string
		query string
		want  int
	}{
		{name: "aggregation", query: `avg(x)`, want: 1},
		{name: "aggregation of a join", query: `avg(x / y)`, want: 2},
		{name: "operand outside the aggregation", query: `avg(x) > y`, want: 1},
		{name: "no aggregation", query: `x`, want: 0},
		{name: "scan that is also streamed", query: `x > scalar(avg(x))`, want: 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Len(t, plan.VectorizableScans(newPlan(t, d, c.query)), c.want)
		})
	}
}
