package promparser

import (
	"strings"

	"github.com/prometheus/prometheus/promql/parser"
)

// UnwrapSets rewrites =~"(a|b)", as Grafana generates for multi-value variables, to =~"a|b". Prometheus matches the
// latter with a set lookup but compiles the former, which is slow for thousands of values. Padding with spaces
// preserves the positions in error messages.
func UnwrapSets(text string) string {
	lexer := parser.Lex(text)
	out := []byte(text)
	isRegexp := false
	for {
		var item parser.Item
		lexer.NextItem(&item)
		switch {
		case item.Typ == parser.EOF || item.Typ == parser.ERROR:
			return string(out)
		case isRegexp && item.Typ == parser.STRING:
			quote, inner := item.Val[:1], item.Val[1:len(item.Val)-1]
			if set := UnwrapSet(inner); set != inner {
				copy(out[item.Pos:], " "+quote+set+quote+" ")
			}
		}
		isRegexp = item.Typ == parser.EQL_REGEX || item.Typ == parser.NEQ_REGEX
	}
}

// metacharacters lists the regexp metacharacters other than |.
const metacharacters = `\.+*?()[]{}^$`

// UnwrapSet strips the parentheses around an alternation of literals. It returns other patterns unchanged.
func UnwrapSet(pattern string) string {
	inner, opened := strings.CutPrefix(pattern, "(")
	inner, closed := strings.CutSuffix(inner, ")")
	if !opened || !closed || strings.ContainsAny(inner, metacharacters) {
		return pattern
	}
	return inner
}
