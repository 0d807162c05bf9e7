package live_test

import (
	"context"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// The evaluation in minute 3 takes three minutes. The next one, in minute 6, takes 50 seconds.
func TestOverrunIsReported(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Temp(0, 10)
		w.SetRules(rulertest.HotRule)
		w.Configure = func(_ *ruler.Config, o *ruler.Options) {
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				switch q.Steps.Start {
				case w.Minute(2).UnixMilli():
					time.Sleep(3 * time.Minute)
				case w.Minute(5).UnixMilli():
					time.Sleep(50 * time.Second)
				}
				return w.Query(ctx, q)
			}
		}
		w.Until(1.5)
		m := w.Run("r1")
		for _, c := range []struct {
			minute  float64
			problem string
		}{
			{minute: 3.9},
			{minute: 5.5, problem: "has been running for 2m.*longer than the interval of 1m0s"},
			{minute: 6.5, problem: "the last evaluation took 3m0s"},
			{minute: 7.5},
		} {
			w.Until(c.minute)
			response := m.Get("a", "rules")
			rule := response.Data.Groups[0].Rules[0]
			if c.problem == "" {
				require.Equal(t, "ok", rule.Health, c.minute)
				require.Empty(t, response.Warnings, c.minute)
				continue
			}
			require.Equal(t, "err", rule.Health, c.minute)
			require.Regexp(t, c.problem, rule.LastError)
			require.Len(t, response.Warnings, 1)
			require.Contains(t, response.Warnings[0], rule.LastError)
		}
	})
}
