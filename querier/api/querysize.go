package api

import (
	"cmp"
	"net/url"
	"regexp"
	"regexp/syntax"
	"slices"
	"strconv"
	"strings"

	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/strutil"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/varvedb/varve/pkg/budget"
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
	// maxRegexpBytes limits the total size of a request's regular expressions, excluding literal sets such as a|b.
	maxRegexpBytes = 2 << 20
	// maxRepeatedTerms limits what counted repetitions add to a request's regular expressions. They are compiled by
	// copying, so that a kilobyte of a{1000} takes tens of megabytes, and seconds to match.
	maxRepeatedTerms = 20_000
	// maxWideClasses limits the character classes that can cover much of Unicode, such as [^a] and \pL. Compiling one
	// takes milliseconds or kilobytes, on the querier and again on every ingester.
	maxWideClasses = 250
	// maxMatchers limits the label matchers of a request. Ingesters build each of them outside of any memory budget.
	maxMatchers = 50_000
	// maxSearchBytes limits the search[] terms of a request. Fuzzy matching takes the product of two lengths per value.
	maxSearchBytes = 4 << 10
)

// Approximate memory of a parsed expression.
const (
	parsedTextFactor     = 8   // per byte of text, most of which is in sets such as a|b
	compiledRegexpFactor = 280 // per byte of a regular expression
	parsedTermBytes      = 512 // also of a matcher
	alternativeBytes     = 64  // per literal in a set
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

// checkQueries rejects expressions that are too expensive to parse or, if format is set, to format. It reserves the
// memory that parsing takes.
func checkQueries(form url.Values, format bool, memory *budget.Budget) error {
	if n := len(strings.Join(form["search[]"], "")); n > maxSearchBytes {
		return series.Errorf(series.Invalid, "invalid parameter %q: %d bytes, limit is %d", "search[]", n, maxSearchBytes)
	}
	var size requestSize
	for _, parameter := range []string{"query", "match[]", "match"} {
		for _, text := range form[parameter] {
			terms := size.addExpr(text)
			if terms > maxTerms {
				return series.Errorf(series.Invalid, "invalid parameter %q: %d operators and brackets, limit is %d",
					parameter, terms, maxTerms)
			}
			if cost := float64(terms) * float64(terms) * float64(len(text)); format && cost > maxFormatCost {
				return series.Errorf(series.Invalid,
					"invalid parameter %q: %d operators and brackets in %d bytes are too many to format",
					parameter, terms, len(text))
			}
		}
	}
	return size.reserve(memory)
}

// requestSize adds up the cost of parsing a request, in time that is linear in its length.
type requestSize struct {
	parsedBytes int
	matchers    int
	patterns    []string // the regular expressions that need compiling
}

// addExpr tokenizes an expression up to the first lexical error, where the parser also stops. It returns the number of
// operators and brackets outside of braces.
func (s *requestSize) addExpr(text string) (terms int) {
	lexer := parser.Lex(text)
	inBraces, isRegexp, replaces := false, false, false
	for {
		var item parser.Item
		lexer.NextItem(&item)
		switch {
		case item.Typ == parser.EOF || item.Typ == parser.ERROR:
			s.parsedBytes += len(text)*parsedTextFactor + terms*parsedTermBytes
			return terms
		case item.Typ == parser.LEFT_BRACE || item.Typ == parser.RIGHT_BRACE:
			inBraces = item.Typ == parser.LEFT_BRACE
		case item.Typ == parser.STRING && inBraces:
			if s.matchers++; isRegexp {
				pattern, _ := strutil.Unquote(item.Val) // the parser reports errors
				s.addMatcherRegexp(pattern)
			}
		case item.Typ == parser.STRING && replaces:
			pattern, _ := strutil.Unquote(item.Val)
			s.addPattern(pattern)
		case inBraces:
		case item.Val == "label_replace":
			replaces = true // any later argument may be its pattern
		case item.Typ == parser.LEFT_PAREN || item.Typ == parser.LEFT_BRACKET || item.Typ.IsOperator():
			terms++
		}
		isRegexp = item.Typ == parser.EQL_REGEX || item.Typ == parser.NEQ_REGEX
	}
}

// addMatcherRegexp adds the pattern of a matcher, which Prometheus does not compile if it is a set of literals.
func (s *requestSize) addMatcherRegexp(pattern string) {
	if strings.ContainsAny(pattern, metacharacters) {
		s.addPattern(pattern)
	} else {
		s.parsedBytes += strings.Count(pattern, "|") * alternativeBytes
	}
}

func (s *requestSize) addPattern(pattern string) {
	if pattern != "" {
		s.patterns = append(s.patterns, pattern)
	}
}

// wideClass finds negated and Unicode classes, and wideRange the ranges that end beyond ASCII. They may find too many.
var (
	wideClass = regexp.MustCompile(`\\[pPDSW]|\[:?\^`)
	wideRange = regexp.MustCompile(`-(\\x|[^[:ascii:]])`)
)

// reserve fails if the request exceeds a limit. It parses regular expressions only once that is known to be affordable.
func (s *requestSize) reserve(memory *budget.Budget) error {
	if s.matchers > maxMatchers {
		return series.Errorf(series.Invalid, "%d label matchers, limit is %d", s.matchers, maxMatchers)
	}
	bytes, wide, repeated := 0, 0, 0
	for _, pattern := range s.patterns {
		bytes += len(pattern)
	}
	if bytes > maxRegexpBytes {
		return series.Errorf(series.Invalid,
			"regular expressions total %d bytes, limit is %d (excluding literal sets such as a|b)", bytes, maxRegexpBytes)
	}
	for _, pattern := range s.patterns {
		wide += len(wideClass.FindAllStringIndex(pattern, maxWideClasses+1))
		if _, class, ok := strings.Cut(pattern, "["); ok {
			wide += len(wideRange.FindAllStringIndex(class, maxWideClasses+1))
		}
	}
	if wide > maxWideClasses {
		return series.Errorf(series.Invalid,
			`regular expressions have more than %d negated or Unicode character classes, such as [^a] or \pL`,
			maxWideClasses)
	}
	if err := memory.Reserve(int64(s.parsedBytes + s.matchers*parsedTermBytes + bytes*compiledRegexpFactor)); err != nil {
		return err
	}
	for _, pattern := range s.patterns {
		repeated += repeatedTerms(pattern)
	}
	if repeated > maxRepeatedTerms {
		return series.Errorf(series.Invalid,
			"counted repetitions such as a{100} add %d terms to the regular expressions, limit is %d",
			repeated, maxRepeatedTerms)
	}
	return memory.Reserve(int64(repeated) * compiledRegexpFactor)
}

// checkReadRequest limits the queries and matchers of an encoded remote read request, because two bytes can decode into
// a hundred. It rejects malformed protobuf, some of which the decoder would accept.
func checkReadRequest(encoded []byte) error {
	const queriesField, matchersField, hintsField, groupingField = 1, 3, 4, 5
	queries, matchers := 0, 0
	count := func([]byte) error { matchers++; return nil }
	err := eachField(encoded, queriesField, func(query []byte) error {
		queries++
		return cmp.Or(eachField(query, matchersField, count), eachField(query, hintsField, func(hints []byte) error {
			return eachField(hints, groupingField, count)
		}))
	})
	switch {
	case err != nil:
		return series.Errorf(series.Invalid, "decode remote read request: %w", err)
	case queries > maxTerms:
		return series.Errorf(series.Invalid, "remote read request has %d queries, limit is %d", queries, maxTerms)
	case matchers > maxMatchers:
		return series.Errorf(series.Invalid, "%d label matchers, limit is %d", matchers, maxMatchers)
	}
	return nil
}

// eachField calls f with the content of each length-delimited field of a protobuf message that has the given number.
func eachField(message []byte, number protowire.Number, f func([]byte) error) error {
	for len(message) > 0 {
		n, typ, size := protowire.ConsumeField(message)
		if size < 0 {
			return protowire.ParseError(size)
		}
		if n == number && typ == protowire.BytesType {
			_, _, tagSize := protowire.ConsumeTag(message)
			content, _ := protowire.ConsumeBytes(message[tagSize:])
			if err := f(content); err != nil {
				return err
			}
		}
		message = message[size:]
	}
	return nil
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

// repeatedTerms returns how many terms the counted repetitions in pattern add when it is compiled.
func repeatedTerms(pattern string) int {
	if !strings.Contains(pattern, "{") {
		return 0
	}
	tree, err := syntax.Parse(pattern, syntax.Perl)
	if err != nil {
		return 0 // compiling it fails just as early
	}
	written, expanded := countTerms(tree)
	return expanded - written
}

func countTerms(tree *syntax.Regexp) (written, expanded int) {
	if written = 1; tree.Op == syntax.OpLiteral {
		written = len(tree.Rune)
	}
	expanded = written
	for _, sub := range tree.Sub {
		w, e := countTerms(sub)
		if tree.Op == syntax.OpRepeat {
			e *= max(1, tree.Min, tree.Max)
		}
		written, expanded = written+w, expanded+e
	}
	return written, expanded
}

// checkStep rejects steps that the engine would truncate to 0 ms. Prometheus' API does all other step validation.
func checkStep(form url.Values) error {
	step, err := strconv.ParseFloat(form.Get("step"), 64)
	if err == nil && step > 0 && step < .001 {
		return series.Errorf(series.Invalid, "invalid parameter %q: must be at least 1ms, got %gs", "step", step)
	}
	return nil
}
