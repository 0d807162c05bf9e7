package api

import (
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/pkg/series"
)

// As in Prometheus, expression length is not limited, since Grafana may list every GPU of a fleet in one matcher. These
// limits reject only input that would exhaust memory or take minutes in the parser or printer, which cannot be
// canceled.
const (
	// maxTerms limits the operators and brackets in an expression, and the match[] selectors in a request. Parse time
	// is quadratic in nesting depth (9 s at 10,000), and each selector is a separate read on every ingester.
	maxTerms = 10_000
	// maxFormatCost limits terms² × bytes for format_query, which reprints a subexpression for every enclosing level.
	// The limit corresponds to about 10 s.
	maxFormatCost = 3e10
	// maxRegexpBytes limits the total size of a request's regular expressions, excluding literal sets such as a|b. A
	// compiled regular expression takes about 280 times the size of its text.
	maxRegexpBytes = 2 << 20
)

// dedupSelectors removes duplicate match[] parameters and limits their number.
func dedupSelectors(form url.Values) error {
	selectors := form["match[]"]
	if len(selectors) < 2 {
		return nil
	}
	slices.Sort(selectors) // the result is a union, so order is irrelevant
	selectors = slices.Compact(selectors)
	if len(selectors) > maxTerms {
		return series.Errorf(series.Invalid, "invalid parameter %q: %d distinct selectors, limit is %d",
			"match[]", len(selectors), maxTerms)
	}
	form["match[]"] = selectors
	return nil
}

// checkQueries rejects expressions that are too expensive to parse or, if format is set, to format.
func checkQueries(form url.Values, format bool) error {
	regexpBytes := 0
	for _, parameter := range []string{"query", "match[]", "match"} {
		for _, text := range form[parameter] {
			s := measureExpr(text)
			if s.terms > maxTerms {
				return series.Errorf(series.Invalid, "invalid parameter %q: %d operators and brackets, limit is %d",
					parameter, s.terms, maxTerms)
			}
			if cost := float64(s.terms) * float64(s.terms) * float64(len(text)); format && cost > maxFormatCost {
				return series.Errorf(series.Invalid,
					"invalid parameter %q: %d operators and brackets in %d bytes are too many to format",
					parameter, s.terms, len(text))
			}
			regexpBytes += s.regexpBytes
		}
	}
	return checkRegexpBytes(regexpBytes)
}

func checkRegexpBytes(bytes int) error {
	if bytes > maxRegexpBytes {
		return series.Errorf(series.Invalid,
			"regular expressions total %d bytes, limit is %d (excluding literal sets such as a|b)",
			bytes, maxRegexpBytes)
	}
	return nil
}

// exprSize measures the cost of parsing an expression.
type exprSize struct {
	terms       int // operators and brackets outside of braces
	regexpBytes int // size of the regular expressions that need compiling
}

// measureExpr tokenizes an expression up to the first lexical error, where the parser also stops.
func measureExpr(text string) (s exprSize) {
	lexer := parser.Lex(text)
	inBraces, isRegexp := false, false
	for {
		var item parser.Item
		lexer.NextItem(&item)
		switch {
		case item.Typ == parser.EOF || item.Typ == parser.ERROR:
			return s
		case item.Typ == parser.LEFT_BRACE || item.Typ == parser.RIGHT_BRACE:
			inBraces = item.Typ == parser.LEFT_BRACE
		case inBraces && isRegexp && item.Typ == parser.STRING:
			s.regexpBytes += compiledBytes(item.Val[1 : len(item.Val)-1])
		case inBraces:
		case item.Typ == parser.LEFT_PAREN || item.Typ == parser.LEFT_BRACKET || item.Typ.IsOperator():
			s.terms++
		}
		isRegexp = item.Typ == parser.EQL_REGEX || item.Typ == parser.NEQ_REGEX
	}
}

// unwrapSets rewrites =~"(a|b)", as Grafana generates for multi-value variables, to =~"a|b". Prometheus matches the
// latter with a set lookup but compiles the former, which is slow for thousands of values. Padding with spaces
// preserves the positions in error messages.
func unwrapSets(text string) string {
	lexer := parser.Lex(text)
	var out []byte
	isRegexp := false
	for {
		var item parser.Item
		lexer.NextItem(&item)
		switch {
		case item.Typ == parser.EOF || item.Typ == parser.ERROR:
			if out == nil {
				return text
			}
			return string(out)
		case isRegexp && item.Typ == parser.STRING:
			quote, inner := item.Val[:1], item.Val[1:len(item.Val)-1]
			if set := unwrapSet(inner); set != inner {
				if out == nil {
					out = []byte(text)
				}
				copy(out[item.Pos:], " "+quote+set+quote+" ")
			}
		}
		isRegexp = item.Typ == parser.EQL_REGEX || item.Typ == parser.NEQ_REGEX
	}
}

// metacharacters lists the regexp metacharacters other than |.
const metacharacters = `\.+*?()[]{}^$`

// unwrapSet strips the parentheses around an alternation of literals. It returns other patterns unchanged.
func unwrapSet(pattern string) string {
	inner, opened := strings.CutPrefix(pattern, "(")
	inner, closed := strings.CutSuffix(inner, ")")
	if !opened || !closed || strings.ContainsAny(inner, metacharacters) {
		return pattern
	}
	return inner
}

// compiledBytes returns the length of pattern, or 0 if Prometheus does not need to compile it.
func compiledBytes(pattern string) int {
	if strings.ContainsAny(unwrapSet(pattern), metacharacters) {
		return len(pattern)
	}
	return 0
}

// checkStep rejects steps that the engine would truncate to 0 ms. Prometheus' API does all other step validation.
func checkStep(form url.Values) error {
	step, err := strconv.ParseFloat(form.Get("step"), 64)
	if err == nil && step > 0 && step < .001 {
		return series.Errorf(series.Invalid, "invalid parameter %q: must be at least 1ms, got %gs", "step", step)
	}
	return nil
}
