package rules_test

import (
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
)

func TestNeeds(t *testing.T) {
	p := parser.NewParser(parser.Options{EnableBinopFillModifiers: true})
	for want, exprs := range map[bool]string{
		false: `b; 2 * b > 1; sum(rate(b[1h])); a and b; a / on () b; b unless a; b or (c and a); {__name__=~"b|c"}`,
		true: `a unless b; b or a; b or vector(0); absent(b); absent_over_time(b[1m]); vector(scalar(b)); a > scalar(b);
			b offset 1d; b @ 1; rate(b[2h]); rate(b[1h] anchored); max_over_time(b[1d:1m]); a + fill (0) b; hour();
			{__name__=~"a|b"}; {__name__!="b", x="y"}; topk(scalar(b), a)`,
	} {
		for text := range strings.SplitSeq(exprs, ";") {
			expr, err := p.ParseExpr(text)
			require.NoError(t, err)
			assert.Equal(t, want, rules.NeedsOf(expr, time.Hour).AreMet(map[string]bool{"a": true}), text)
		}
	}
}
