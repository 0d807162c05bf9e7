package ruler_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/clusterpb"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// The process that answers a request is often not the one that has found the problem.
func TestWarningsKeepTheirRemediesAcrossProcesses(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.FailGPUs(1, 0)
		w.SetRules("{alert: A, expr: vector(1)}")
		w.Also(func(c *ruler.Config, o *ruler.Options) {
			c.Alertmanager.URLs = nil
			o.Write = func(_ context.Context, _ string, m promql.Matrix) (*series.Rejections, error) {
				rejected := &series.Rejections{}
				rejected.Add(series.ReasonSeriesLimit, len(m), nil)
				return rejected, nil
			}
		})
		r, querier := w.Run("r1"), w.Run("querier")
		w.Until(3.5)
		require.Error(t, w.SetFile("a/bad.yml", "groups: ["))

		_, local := r.Survey(t.Context(), "a")
		for _, fix := range []string{"Correct the file", "To have them delivered", "If a limit has been reached"} {
			require.Contains(t, fmt.Sprint(local), fix)
		}
		_, remote := querier.Survey(t.Context(), "a")
		require.Equal(t, local, remote)
	})
}

func TestRemedyOfAPeersWarningFollowsItsKind(t *testing.T) {
	const text = "not loaded: f.yml: bad indentation"
	for _, c := range []struct {
		name  string
		kinds []clusterpb.WarningKind
		fix   string
	}{
		{name: "no kind", fix: "check that the rulers run"},
		{name: "not loaded", kinds: []clusterpb.WarningKind{clusterpb.WarningKind_NOT_LOADED}, fix: "Correct the file"},
		{name: "other", kinds: []clusterpb.WarningKind{clusterpb.WarningKind_OTHER}, fix: "check that the rulers run"},
	} {
		rulertest.SimulateCase(t, c.name, func(t *testing.T, w *rulertest.World) {
			w.Also(func(_ *ruler.Config, o *ruler.Options) {
				o.Peers = func(context.Context, string) ([]*clusterpb.RuleStatesResponse, error) {
					return []*clusterpb.RuleStatesResponse{{Warnings: []string{text}, WarningKinds: c.kinds}}, nil
				}
			})
			_, problems := w.Run("querier").Survey(t.Context(), "a")
			require.Len(t, problems, 1)
			require.Equal(t, text, problems[0].Summary)
			require.Contains(t, problems[0].Fix, c.fix)
		})
	}
}
