package plan

import (
	"strings"
	"testing"

	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/require"
)

// The expected value lists the selectors in order, each followed by the replica labels (q and r) it must retain. For
// example, "x:qr y" means that x retains both and y is fully deduplicated.
// A selector retains a label that a "by" clause names if the label can reach that clause from the selector, or if it is
// needed to match an operand that retains it.
func TestKeepReplicaLabels(t *testing.T) {
	p := parser.NewParser(parser.Options{EnableExperimentalFunctions: true})
	for text, want := range map[string]string{
		`x`:                        `x`,
		`sum by (r) (x)`:           `x:r`,
		`sum by (r, q, a) (x)`:     `x:qr`,
		`sum by (a) (x)`:           `x`,
		`sum without (r) (x)`:      `x`,
		`sum by (r) (rate(x[5m]))`: `x:r`,
		`sum by (r) (-(max_over_time(rate(x[5m])[1h:])))`:              `x:r`,
		`sum by (r) (rate(x[5m])) / on () group_left sum(rate(x[5m]))`: `x:r x`,
		`sum by (r) (sum by (a) (x))`:                                  `x`,
		`sum by (a) (sum by (r) (x))`:                                  `x:r`,
		`sum by (r) (max without (a) (x))`:                             `x:r`,
		`sum by (r) (max without (r) (x))`:                             `x`,
		`sum by (r) (topk(3, x))`:                                      `x:r`,
		`sum by (r) (topk by (q) (3, x))`:                              `x:qr`,
		`sum by (r) (topk without (r) (3, x))`:                         `x:r`,
		`topk by (r) (scalar(y), x)`:                                   `x:r y`,
		`count_values by (r) ("v", x)`:                                 `x:r`,
		`histogram_quantile(.9, sum by (le, r) (rate(x[5m])))`:         `x:r`,
		`sum by (r) (absent(x))`:                                       `x`,
		`sum by (r) (round(x, scalar(y)))`:                             `x:r y`,
		`sum by (r) (info(x, {__name__="y"}))`:                         `x:r y`,
		`sum by (r) (x + y)`:                                           `x:r y:r`,
		`sum by (r) (x + 1)`:                                           `x:r`,
		`sum by (r) (x + on (a) y)`:                                    `x y`,
		`sum by (r) (x + on (a, r) y)`:                                 `x:r y:r`,
		`sum by (r) (x + ignoring (r) y)`:                              `x y`,
		`sum by (r) (x * on (a) group_left (b) y)`:                     `x:r y`,
		`sum by (r) (x * on (a, r) group_left y)`:                      `x:r y:r`,
		`sum by (r) (x * on (a) group_left (r) y)`:                     `x y:r`,
		`sum by (r) (x * on (a) group_right y)`:                        `x y:r`,
		`sum by (r) (x and on (a) y)`:                                  `x:r y`,
		`sum by (r) (x unless y)`:                                      `x:r y:r`,
		`sum by (r) (x or on (a) y)`:                                   `x:r y:r`,
	} {
		expr, err := p.ParseExpr(text)
		require.NoError(t, err, text)
		usages := FindUsages(expr, Options{ReplicaLabels: []string{"q", "r"}})
		var got []string
		parser.Inspect(expr, func(node parser.Node, _ []parser.Node) error {
			if s, ok := node.(*parser.VectorSelector); ok {
				marked := usages.Of(s.LabelMatchers).GroupedBy
				desc := s.LabelMatchers[0].Value
				if len(marked) > 0 {
					desc += ":" + strings.Join(marked, "")
				}
				got = append(got, desc)
			}
			return nil
		})
		require.Equal(t, want, strings.Join(got, " "), text)
	}
}
