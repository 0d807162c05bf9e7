package ruler_test

import (
	"context"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler"
)

// The evaluation in minute 3 takes three minutes. The next one, in minute 6, takes 50 seconds.
func TestOverrunIsReported(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.temp(0, 10)
		w.setRules(hotRule)
		w.configure = func(_ *ruler.Config, o *ruler.Options) {
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				switch q.Steps.Start {
				case w.minute(2).UnixMilli():
					time.Sleep(3 * time.Minute)
				case w.minute(5).UnixMilli():
					time.Sleep(50 * time.Second)
				}
				return w.query(ctx, q)
			}
		}
		w.until(1.5)
		m := w.run("r1")
		for _, c := range []struct {
			minute  float64
			problem string
		}{
			{minute: 3.9},
			{minute: 5.5, problem: "has been running for 2m.*longer than the interval of 1m0s"},
			{minute: 6.5, problem: "the last evaluation took 3m0s"},
			{minute: 7.5},
		} {
			w.until(c.minute)
			response := m.get("a", "rules")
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
