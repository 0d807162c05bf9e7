package rules

import (
	"context"
	"fmt"
	"reflect"
	"regexp"
	"regexp/syntax"
	"strconv"
	"strings"
	texttemplate "text/template"
	"time"

	"github.com/varvedb/varve/pkg/series"
)

// The cost of templates is counted in units of work, which stand for both a byte of memory and about 10 ns. Work is
// charged before it is done. A call is charged the size of its arguments, which bounds its result up to a small factor.
// The functions for which that does not hold are replaced.
const (
	setupWork     = 2 << 10 // Setting up Prometheus' expander.
	iterationWork = 64
	valueWork     = 16  // Each element of a value, in addition to its text.
	parseWork     = 8   // Each byte of a template.
	compileWork   = 256 // Each byte of a regular expression, and each of its instructions.
	queryWork     = 32 << 10

	// maxExpansionWork limits one label or annotation of one alert.
	maxExpansionWork = 4 << 20
	maxOutputBytes   = 64 << 10
	maxCallDepth     = 32
	maxRegexpBytes   = 1 << 10
	// throttleWork is the work of a rule from which it is subject to Env.Throttle.
	throttleWork = 256 << 10
)

// allowance is what is left for templates to spend.
type allowance struct {
	work int64
	// time includes queries, and is a backstop for operations that are slower than their work suggests.
	time time.Duration
}

var (
	// ruleAllowance covers all alerts of one rule in one live evaluation.
	ruleAllowance = allowance{work: 1 << 30, time: time.Minute}
	// replayAllowance covers all rules and steps of a replay.
	replayAllowance = allowance{work: 16 << 30, time: 5 * time.Minute}
)

// meter enforces the limits on the templates of a rule during one evaluation.
type meter struct {
	ctx      context.Context
	left     *allowance
	throttle func(context.Context) (release func(), err error)
	funcs    texttemplate.FuncMap
	regexps  map[string]*meteredRegexp

	start   time.Time
	work    int64
	release func() // Nil unless the throttle has been passed.
	// err is the first limit that was exceeded, or the error of ctx. All later work fails with it.
	err error

	// These describe the current expansion.
	sourceBytes, depth int
	expansionWork      int64
}

// The names of the functions whose calls instrument (template.go) inserts into templates. Those that only count return
// "", so that they add nothing to the output.
const (
	useFunc     = "_"
	iterateFunc = "_iterate"
	enterFunc   = "_enter"
	leaveFunc   = "_leave"
	samplesFunc = "_samples"
)

// newMeter returns a meter that draws on left. throttle may be nil. The caller must call close.
func newMeter(ctx context.Context, left *allowance, throttle func(context.Context) (func(), error)) *meter {
	m := &meter{ctx: ctx, left: left, throttle: throttle, regexps: map[string]*meteredRegexp{}, start: time.Now()}
	m.funcs = texttemplate.FuncMap{
		useFunc: m.use, iterateFunc: m.iterate, enterFunc: m.enter, leaveFunc: m.leave, samplesFunc: replaceHistograms,
		"printf": m.printf, "match": m.match, "reReplaceAll": m.reReplaceAll,
	}
	return m
}

func (m *meter) close() {
	m.left.time -= time.Since(m.start)
	if m.release != nil {
		m.release()
	}
}

func (m *meter) deadline() time.Time { return m.start.Add(m.left.time) }

// exceed records that a limit has been exceeded.
func (m *meter) exceed(format string, args ...any) error {
	if m.err == nil {
		m.err = series.Errorf(series.Invalid, format, args...)
	}
	return m.err
}

// begin starts the expansion of a template of the given length.
func (m *meter) begin(sourceBytes int) error {
	m.sourceBytes = sourceBytes
	m.depth = 0
	m.expansionWork = 0
	return m.charge(setupWork + parseWork*int64(sourceBytes)) // Prometheus' expander parses it each time.
}

// charge accounts for work of the current expansion.
func (m *meter) charge(work int64) error {
	m.expansionWork += work
	if m.expansionWork > maxExpansionWork {
		return m.exceed("template exceeds the limit on time and memory; shorten its loops, strings or query results")
	}
	return m.chargeRule(work)
}

// chargeRule accounts for work in the rule's allowance, but not in the limit of the current expansion.
func (m *meter) chargeRule(work int64) error {
	m.work += work
	m.left.work -= work
	if m.err != nil {
		return m.err
	}
	switch {
	case m.ctx.Err() != nil:
		m.err = m.ctx.Err()
	case m.left.work < 0 || !time.Now().Before(m.deadline()):
		return m.exceed("the templates of all alerts together exceed the limit on time and memory")
	case m.work > throttleWork && m.throttle != nil && m.release == nil:
		queuedAt := time.Now()
		m.release, m.err = m.throttle(m.ctx)
		m.start = m.start.Add(time.Since(queuedAt)) // Waiting does not use up the allowance.
	}
	return m.err
}

// use charges the size of a value and returns it unchanged.
func (m *meter) use(v reflect.Value) (reflect.Value, error) { return v, m.charge(sizeOf(v).work()) }

// iterate charges for one iteration of a loop whose body has the given length.
func (m *meter) iterate(bodyBytes int64) (string, error) {
	return "", m.charge(iterationWork + bodyBytes)
}

// enter charges for a call of a named template, whose body is at most as long as the whole source.
func (m *meter) enter() (string, error) {
	m.depth++
	if m.depth > maxCallDepth {
		return "", m.exceed("template calls exceed the limit of %d levels", maxCallDepth)
	}
	return m.iterate(int64(m.sourceBytes))
}

func (m *meter) leave() string {
	m.depth--
	return ""
}

// size describes a value as fmt would visit it.
type size struct{ elements, textBytes int64 }

func (s size) work() int64 { return s.elements*valueWork + s.textBytes }

func sizeOf(v reflect.Value) (s size) {
	s.add(v)
	return s
}

// add stops once no expansion could afford the value, because one that shares its parts can be exponentially large.
func (s *size) add(v reflect.Value) {
	s.elements++
	if s.work() > maxExpansionWork {
		return
	}
	switch v.Kind() {
	case reflect.String:
		s.textBytes += int64(v.Len())
	case reflect.Pointer, reflect.Interface:
		s.add(v.Elem())
	case reflect.Slice, reflect.Array:
		for i := range v.Len() {
			s.add(v.Index(i))
		}
	case reflect.Struct:
		for i := range v.NumField() {
			s.add(v.Field(i))
		}
	case reflect.Map:
		for entry := v.MapRange(); entry.Next(); {
			s.add(entry.Key())
			s.add(entry.Value())
		}
	}
}

var (
	// formatOptions matches what can stand between % and its verb.
	formatOptions = regexp.MustCompile(`%[-+# .*\d\[\]]+`)
	formatNumber  = regexp.MustCompile(`\d+`)
)

// printf also charges for padding, which applies to each element of an argument, and for repeating arguments by index.
func (m *meter) printf(format string, args ...any) (string, error) {
	all := sizeOf(reflect.ValueOf(args))
	for _, options := range formatOptions.FindAllString(format, -1) {
		padding := int64(strings.Count(options, "*")) * largestWidth(args)
		// Every number counts as a width, even a precision or an argument index, which can only overcharge.
		for _, digits := range formatNumber.FindAllString(options, -1) {
			n, _ := strconv.ParseInt(digits, 10, 32) // It returns the largest value on overflow.
			padding += n
		}
		work := min(padding, maxExpansionWork) * all.elements
		if strings.Contains(options, "[") {
			work += all.work()
		}
		if err := m.charge(work); err != nil {
			return "", err
		}
	}
	return fmt.Sprintf(format, args...), nil
}

// largestWidth returns the most padding that a * in a format can take from the arguments.
func largestWidth(args []any) (width int64) {
	for _, arg := range args {
		switch v := reflect.ValueOf(arg); {
		case v.CanInt():
			width = max(width, v.Int(), -v.Int())
		case v.CanUint():
			width = max(width, int64(min(v.Uint(), maxExpansionWork)))
		}
	}
	return min(width, maxExpansionWork)
}

type meteredRegexp struct {
	*regexp.Regexp
	instructions int64
}

// searchWork bounds the work of finding one match.
func (re *meteredRegexp) searchWork(text string) int64 { return re.instructions * int64(len(text)+1) }

// maxCachedRegexps bounds the memory of patterns that differ between alerts.
const maxCachedRegexps = 8

func (m *meter) compile(pattern string) (*meteredRegexp, error) {
	if re := m.regexps[pattern]; re != nil {
		return re, nil
	}
	if len(pattern) > maxRegexpBytes {
		return nil, m.exceed("regular expression exceeds the limit of %d bytes", maxRegexpBytes)
	}
	if err := m.charge(compileWork * int64(len(pattern))); err != nil { // A few bytes can name a large character class.
		return nil, err
	}
	parsed, err := syntax.Parse(pattern, syntax.Perl)
	if err != nil {
		return nil, err
	}
	re := &meteredRegexp{instructions: countInstructions(parsed)}
	if err := m.charge(compileWork * re.instructions); err != nil {
		return nil, err
	}
	if re.Regexp, err = regexp.Compile(pattern); err != nil {
		return nil, err
	}
	if len(m.regexps) < maxCachedRegexps {
		m.regexps[pattern] = re
	}
	return re, nil
}

// countInstructions estimates the size of a compiled regular expression, in which repetitions are unrolled.
func countInstructions(re *syntax.Regexp) int64 {
	n := int64(1)
	if re.Op == syntax.OpLiteral {
		n = int64(len(re.Rune))
	}
	for _, sub := range re.Sub {
		n += countInstructions(sub)
	}
	if re.Op == syntax.OpRepeat {
		n *= int64(max(1, re.Min, re.Max))
	}
	return n
}

func (m *meter) match(pattern, text string) (bool, error) {
	re, err := m.compile(pattern)
	if err != nil {
		return false, err
	}
	if err := m.charge(re.searchWork(text)); err != nil {
		return false, err
	}
	return re.MatchString(text), nil
}

func (m *meter) reReplaceAll(pattern, replacement, text string) (string, error) {
	re, err := m.compile(pattern)
	if err != nil {
		return "", err
	}
	// Each search may read to the end of the text. References to groups repeat at most the text, over all matches.
	matchWork := re.searchWork(text) + int64(len(replacement))
	if err := m.charge(matchWork + int64(strings.Count(replacement, "$"))*int64(len(text))); err != nil {
		return "", err
	}
	// Count the matches before replacing them, but no more than an expansion could afford.
	// If the count is cut off, its charge and the one above together exceed maxExpansionWork, so the call fails.
	matches := re.FindAllStringIndex(text, int(maxExpansionWork/matchWork))
	if err := m.charge(int64(len(matches)) * matchWork); err != nil {
		return "", err
	}
	return re.ReplaceAllString(text, replacement), nil
}
