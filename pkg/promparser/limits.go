package promparser

import (
	"regexp"
	"regexp/syntax"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/strutil"

	"github.com/varvedb/varve/pkg/series"
)

// As in Prometheus, expression length is not limited, since Grafana may list every GPU of a fleet in one matcher. These
// limits reject only input that would exhaust memory or take minutes in the parser or printer, which cannot be
// canceled.
const (
	// maxTerms limits the operators and brackets in an expression. Parse time is quadratic in nesting depth (9 s at
	// 10,000), so the expressions of a request may together take as long as one that is at the limit.
	maxTerms = 10_000
	// maxPrintCost limits terms × bytes over the expressions of a request. Expr.String copies a subexpression for every
	// enclosing level, and rules, plans and Prometheus' engine all call it. The limit corresponds to about 1 s.
	maxPrintCost = 500_000_000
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
	// MaxMatchers limits the label matchers of a request. Ingesters build each of them outside of any memory budget.
	MaxMatchers = 50_000
	// maxJoinPairs limits the labels of on(...) times those of group_left(...) in an expression. The parser compares
	// each pair, and keeps an error for each that is equal.
	maxJoinPairs = 10_000
)

// Approximate memory of a parsed expression.
const (
	parsedTextFactor     = 8   // per byte of text, most of which is in sets such as a|b
	compiledRegexpFactor = 280 // per byte of a regular expression
	parsedTermBytes      = 512 // also of a matcher, and of a pair of labels in a join
	alternativeBytes     = 64  // per literal in a set
	classRangeBytes      = 16  // per range of characters in a class, of which \pL has about 700
	expandedStringBytes  = 96  // per string that Prometheus derives from a pattern such as [a-p][a-p]
)

// Limiter applies the limits to all PromQL of one request or rule file, in time that is linear in its length. Its own
// errors are of kind series.Invalid. The zero value is ready to use. It is not safe for concurrent use.
type Limiter struct {
	// Format also rejects the expressions that are too expensive to pretty-print.
	Format bool
	// MaxBytes limits Bytes, unless it is zero.
	MaxBytes int64
	// Reserve, if set, is asked for the memory that parsing takes.
	Reserve func(bytes int64) error

	bytes, squaredTerms, printCost                    int64
	matchers, regexpBytes, wideClasses, repeatedTerms int
}

// Bytes returns the approximate memory of all that has been checked, once it is parsed.
func (l *Limiter) Bytes() int64 { return l.bytes }

// Check adds an expression or a selector, and returns an error if it must not be parsed.
func (l *Limiter) Check(text string) error {
	c := measure(text)
	squaredTerms := int64(c.terms) * int64(c.terms)
	l.squaredTerms += squaredTerms
	l.printCost += int64(c.terms) * int64(len(text))
	switch {
	case c.terms > maxTerms:
		return invalid("%d operators and brackets, limit is %d", c.terms, maxTerms)
	case l.squaredTerms > maxTerms*maxTerms:
		return invalid("too many expressions with hundreds of operators and brackets")
	case l.printCost > maxPrintCost:
		return invalid("operators and brackets times the length in bytes total %d, limit is %d", l.printCost, maxPrintCost)
	case c.joinPairs > maxJoinPairs:
		return invalid("on and group_left or group_right have %d pairs of labels, limit is %d", c.joinPairs, maxJoinPairs)
	case l.Format && float64(squaredTerms)*float64(len(text)) > maxFormatCost:
		return invalid("%d operators and brackets in %d bytes are too many to format", c.terms, len(text))
	}
	return l.add(c)
}

// CheckMatchers is like Check for n label matchers that do not come as text. regexps are the patterns among them.
func (l *Limiter) CheckMatchers(n int, regexps []string) error {
	c := cost{matchers: n}
	for _, pattern := range regexps {
		c.addMatcherRegexp(pattern)
	}
	return l.add(c)
}

// add applies the limits on matchers, regular expressions and memory. The checks that need only the text come first,
// so that it parses regular expressions only once that is known to be affordable.
func (l *Limiter) add(c cost) error {
	l.matchers += c.matchers
	if l.matchers > MaxMatchers {
		return invalid("%d label matchers, limit is %d", l.matchers, MaxMatchers)
	}
	regexpBytes := 0
	for _, pattern := range c.patterns {
		regexpBytes += len(pattern)
	}
	l.regexpBytes += regexpBytes
	if l.regexpBytes > maxRegexpBytes {
		return invalid("regular expressions total %d bytes, limit is %d (excluding literal sets such as a|b)",
			l.regexpBytes, maxRegexpBytes)
	}
	for _, pattern := range c.patterns {
		l.wideClasses += wideClasses(pattern)
	}
	if l.wideClasses > maxWideClasses {
		return invalid(`regular expressions have more than %d negated or Unicode character classes, such as [^a] or \pL`,
			maxWideClasses)
	}
	nodes := c.terms + c.matchers + c.joinPairs
	if err := l.reserve(c.textBytes + nodes*parsedTermBytes + regexpBytes*compiledRegexpFactor); err != nil {
		return err
	}

	var repeated, tableBytes int
	for _, pattern := range c.patterns {
		size := measureRegexp(pattern)
		repeated += size.expanded - size.written
		tableBytes += size.classRanges*classRangeBytes + size.setStrings*expandedStringBytes
	}
	l.repeatedTerms += repeated
	if l.repeatedTerms > maxRepeatedTerms {
		return invalid("counted repetitions such as a{100} add %d terms to the regular expressions, limit is %d",
			l.repeatedTerms, maxRepeatedTerms)
	}
	return l.reserve(repeated*compiledRegexpFactor + tableBytes)
}

func (l *Limiter) reserve(bytes int) error {
	l.bytes += int64(bytes)
	if l.MaxBytes > 0 && l.bytes > l.MaxBytes {
		return invalid("the parsed expressions would take more than %d bytes", l.MaxBytes)
	}
	if l.Reserve == nil {
		return nil
	}
	return l.Reserve(int64(bytes))
}

func invalid(format string, args ...any) error { return series.Errorf(series.Invalid, format, args...) }

// cost describes what it takes to parse an expression.
type cost struct {
	terms     int // operators and brackets outside of braces
	joinPairs int
	matchers  int
	textBytes int      // the memory of names, strings and literal sets
	patterns  []string // the regular expressions that need compiling
}

// measure tokenizes an expression up to the first lexical error, where the parser also stops.
func measure(text string) cost {
	c := cost{textBytes: len(text) * parsedTextFactor}
	lexer := parser.Lex(text)
	var (
		previous   parser.ItemType
		inBraces   bool
		replaces   bool // a label_replace has been seen
		listLength int  // of the list in the last parentheses
		onLength   int  // of the list before the group_left or group_right that is being read
	)
	for {
		var item parser.Item
		lexer.NextItem(&item)
		switch {
		case item.Typ == parser.EOF || item.Typ == parser.ERROR:
			return c
		case item.Typ == parser.COMMENT:
			continue
		case item.Typ == parser.LEFT_BRACE || item.Typ == parser.RIGHT_BRACE:
			inBraces = item.Typ == parser.LEFT_BRACE
		case item.Typ == parser.STRING && inBraces:
			c.matchers++
			if previous == parser.EQL_REGEX || previous == parser.NEQ_REGEX {
				pattern, _ := strutil.Unquote(item.Val) // the parser reports errors
				c.addMatcherRegexp(pattern)
			}
		case item.Typ == parser.STRING && replaces:
			pattern, _ := strutil.Unquote(item.Val)
			c.patterns = append(c.patterns, pattern)
		case inBraces:
			// The operators and commas of a selector are covered by its matchers.
		case item.Val == "label_replace":
			replaces = true // any later argument may be its pattern
		case item.Typ == parser.LEFT_PAREN:
			c.terms++
			listLength = 1
		case item.Typ == parser.COMMA:
			listLength++
		case item.Typ == parser.RIGHT_PAREN:
			// "on(a, b) group_left(c, d, e)" makes 2 × 3 pairs. Without a group modifier, onLength is 0.
			c.joinPairs += onLength * listLength
			onLength = 0
		case (item.Typ == parser.GROUP_LEFT || item.Typ == parser.GROUP_RIGHT) && previous == parser.RIGHT_PAREN:
			onLength = listLength
		case item.Typ == parser.LEFT_BRACKET || item.Typ.IsOperator():
			c.terms++
		}
		previous = item.Typ
	}
}

// addMatcherRegexp adds the pattern of a matcher, which Prometheus does not compile if it is a set of literals.
func (c *cost) addMatcherRegexp(pattern string) {
	if strings.ContainsAny(pattern, metacharacters) {
		c.patterns = append(c.patterns, pattern)
	} else {
		c.textBytes += strings.Count(pattern, "|") * alternativeBytes
	}
}

// wideClass finds negated and Unicode classes, and wideRange the ranges that end beyond ASCII. They may find too many.
var (
	wideClass = regexp.MustCompile(`\\[pPDSW]|\[:?\^`)
	wideRange = regexp.MustCompile(`-(\\x|[^[:ascii:]])`)
)

// wideClasses counts the wide classes in pattern, but not far beyond the limit.
func wideClasses(pattern string) int {
	// A hyphen before the first bracket cannot be part of a range.
	_, classes, _ := strings.Cut(pattern, "[")
	return len(wideClass.FindAllStringIndex(pattern, maxWideClasses+1)) +
		len(wideRange.FindAllStringIndex(classes, maxWideClasses+1))
}

// maxExpandedStrings is the number of strings up to which Prometheus turns a pattern into a set.
const maxExpandedStrings = 256

// regexpSize describes how a regular expression grows when it is compiled.
// For example, a{100} has 2 written and 101 expanded terms, and [a-c][xy] stands for 6 strings.
type regexpSize struct {
	written, expanded int // Terms before and after counted repetitions have been copied.
	strings           int // The number of strings that it stands for, up to maxExpandedStrings.
	setStrings        int // The strings of all sets that its parts may become.
	classRanges       int // The ranges of its character classes, which each repetition copies.
}

func measureRegexp(pattern string) regexpSize {
	tree, err := syntax.Parse(pattern, syntax.Perl)
	if err != nil {
		return regexpSize{} // Compiling it fails just as early.
	}
	return measureTree(tree)
}

func measureTree(tree *syntax.Regexp) regexpSize {
	size := regexpSize{written: 1, strings: 1}
	copies := 1
	switch tree.Op {
	case syntax.OpLiteral:
		size.written = len(tree.Rune)
	case syntax.OpRepeat:
		copies = max(1, tree.Min, tree.Max)
	case syntax.OpAlternate:
		size.strings = 0
	case syntax.OpCharClass:
		size.strings = 0
		for bounds := range slices.Chunk(tree.Rune, 2) {
			size.strings = min(size.strings+int(bounds[1]-bounds[0])+1, maxExpandedStrings)
			size.classRanges++
		}
	}
	size.expanded = size.written
	for _, child := range tree.Sub {
		sub := measureTree(child)
		size.written += sub.written
		size.expanded += copies * sub.expanded
		size.classRanges += copies * sub.classRanges
		size.setStrings += sub.setStrings
		switch tree.Op {
		case syntax.OpAlternate:
			size.strings = min(size.strings+sub.strings, maxExpandedStrings)
		case syntax.OpConcat, syntax.OpCapture:
			size.strings = min(size.strings*sub.strings, maxExpandedStrings)
		}
	}
	// Count a set at every level, since any may become one: [a-c][xy] has 3 + 2 + 6 setStrings.
	if tree.Op == syntax.OpConcat || tree.Op == syntax.OpCharClass {
		size.setStrings += size.strings
	}
	return size
}
