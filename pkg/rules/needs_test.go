package rules_test

import (
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
)

// The needs of an expression are met unless it provably has no result, given the metrics with samples in the last hour.
func TestNeeds(t *testing.T) {
	p := parser.NewParser(parser.Options{EnableBinopFillModifiers: true})
	present := map[string]bool{"a": true} // The metrics b and c have no recent samples.
	for _, c := range []struct {
		name  string
		met   bool
		exprs []string
	}{
		{name: "only absent metrics", exprs: []string{"b", "2 * b > 1", "sum(rate(b[1h]))", `{__name__=~"b|c"}`}},
		{name: "required side is absent", exprs: []string{"a and b", "a / on () b", "b unless a", "b or (c and a)"}},
		{name: "optional side is absent", met: true, exprs: []string{
			"a unless b", "b or a", "b or vector(0)", "a + fill (0) b",
		}},
		{name: "result without input", met: true, exprs: []string{"absent(b)", "absent_over_time(b[1m])", "hour()"}},
		{name: "scalars", met: true, exprs: []string{"vector(scalar(b))", "a > scalar(b)", "topk(scalar(b), a)"}},
		{name: "reads beyond the window", met: true, exprs: []string{
			"b offset 1d", "b @ 1", "rate(b[2h])", "rate(b[1h] anchored)", "max_over_time(b[1d:1m])",
		}},
		{name: "may select a present metric", met: true, exprs: []string{`{__name__=~"a|b"}`, `{__name__!="b", x="y"}`}},
	} {
		t.Run(c.name, func(t *testing.T) {
			for _, text := range c.exprs {
				expr, err := p.ParseExpr(text)
				require.NoError(t, err)
				assert.Equal(t, c.met, rules.NeedsOf(expr, time.Hour).AreMet(present), text)
			}
		})
	}
}
