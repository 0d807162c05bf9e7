package promparser

import (
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

// The sizes straddle the limits in limits.go. For example, 21 times a.{1000} exceeds the 20,000 of maxRepeatedTerms,
// and a join of 200 by 200 labels the 10,000 of maxJoinPairs. Formatting 3000 selectors costs 3000² × 15,000 bytes,
// which exceeds the 3e10 of maxFormatCost.
func TestLimits(t *testing.T) {
	const uuid = "GPU-f62e3e46-d5a0-4e53-8f76-0a5d9d0b3a6c"
	const longSelector = `DCGM_FI_DEV_GPU_TEMP{UUID="` + uuid + `"}`
	names := strings.Repeat("l,", 200)
	for _, c := range []struct {
		name, text          string
		canParse, canFormat bool
	}{
		{"simple query", `sum by (node) (rate(x{a="b"}[5m]))`, true, true},
		// In a matcher, a set of literals is exempt from maxRegexpBytes (2 MiB). In a function's argument, it is not.
		{"1 MB literal set", `x{node=~"` + strings.Repeat("node-00001|", 100_000) + `"}`, true, true},
		{"2 MB regexp", `x{node=~"(` + strings.Repeat(`node\\.1|`, 270_000) + `)"}`, false, false},
		{
			"brackets in strings",
			`x{a="` + strings.Repeat("(", 20_000) + `", b='\'` + strings.Repeat("[", 20_000) + `'}`, true, true,
		},
		{"repetition", `x{a=~"GPU-[0-9a-f]{8}(-[0-9a-f]{4}){3}.{1000}"}`, true, true},
		{"many repetitions", `x{a=~"` + strings.Repeat("(a.{1000})", 21) + `"}`, false, false},
		// \x7b is "{", and \x5c below is a backslash. Escapes must not hide anything from the limits.
		{"escaped repetitions", `x{a=~"` + strings.Repeat(`(a.\x7b1000})`, 21) + `"}`, false, false},
		// (.?) is three terms, so this adds about 3 × 900 × 9 = 24,300.
		{"repetitions in a call", `label_replace(x,"a","","b","` + strings.Repeat("(.?){900}", 9) + `")`, false, false},
		{"many matchers", "a{" + strings.Repeat(`b!="c",`, 20_000) + "}", true, true},
		{"too many matchers", "a{" + strings.Repeat(`b!="",`, MaxMatchers+1) + "}", false, false},
		{"quoted names", "{" + strings.Repeat(`"b",`, MaxMatchers+1) + "}", false, false},
		{"narrow classes", `x{a=~"` + strings.Repeat(`n-[0-9]\\d|`, 1000) + `"}`, true, true},
		{"negated classes", `{` + strings.Repeat(`a=~"[^-]+",`, maxWideClasses+1) + `}`, false, false},
		{"Unicode classes", `x{a=~"` + strings.Repeat(`\x5cpL`, maxWideClasses+1) + `"}`, false, false},
		{"wide ranges", `x{a=~"(?i)` + strings.Repeat("[B-\U0001e942]", maxWideClasses+1) + `"}`, false, false},
		{"literal set in a call", `label_replace(x,"a","","b","` + strings.Repeat("node-1|", 300_000) + `")`, false, false},
		{"600 long selectors", strings.Repeat(longSelector+" or ", 600) + "a", true, true},
		{"3000 selectors", strings.Repeat("a or ", 3000) + "a", true, false},
		// maxTerms allows 10,000 operators and brackets.
		{"sum of 10,000", strings.Repeat("1+", 9999) + "1", true, false},
		{"sum of 10,002", strings.Repeat("1+", 10_001) + "1", false, false},
		{"10,000 parentheses", strings.Repeat("(", 10_000) + "1" + strings.Repeat(")", 10_000), true, false},
		{"10,001 parentheses", strings.Repeat("(", 10_001) + "1" + strings.Repeat(")", 10_001), false, false},
		{"many signs", strings.Repeat("-", 10_001) + "a", false, false},
		// Terms × bytes is 1.5e10 here and 3.3e8 in the next case, on either side of maxPrintCost (5e8).
		{"deep and long", strings.Repeat("-", 9990) + `a{x="` + strings.Repeat("x", 1_500_000) + `"}`, false, false},
		{"100,000 GPUs", strings.Repeat("-", 80) + `a{x=~"` + strings.Repeat(uuid+"|", 100_000) + `"}`, true, true},
		{"many subqueries", "a" + strings.Repeat("[1h:]", 10_001), false, false},
		// A comment must not hide what follows it.
		{"quote in comment", "#\"\n" + strings.Repeat("(", 10_001), false, false},
		{"comment in matcher", "x{a=~ #\n'" + strings.Repeat("(a.{1000})", 21) + "'}", false, false},
		// Each name takes two bytes, so this joins 20 by 100 labels.
		{"wide join", "a * on(" + names[:40] + ") group_left(" + names[:200] + ") b", true, true},
		{"quadratic join", "a * on(" + names + ") #\n group_right(" + names + ") b", false, false},
		{"unterminated string", `x{a="`, true, true}, // left for the parser to reject
		{"trailing backslash", `"\`, true, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			check := func(l Limiter, allowed bool) {
				t.Helper()
				err := l.Check(c.text)
				if allowed {
					require.NoError(t, err)
				} else {
					require.Equal(t, series.Invalid, series.KindOf(err))
				}
			}
			check(Limiter{}, c.canParse)
			check(Limiter{Format: true}, c.canFormat)
		})
	}
}

// Each text uses more than half of one limit in limits.go, so it passes once but not twice. For example, 8000² is 64%
// of maxTerms², and 100,000 bytes of a regular expression count as 28 MB.
func TestLimitsApplyToAllExpressionsTogether(t *testing.T) {
	for _, c := range []struct{ name, text, want string }{
		{"terms", strings.Repeat("-", 8000) + "a", "too many expressions"},
		{"print cost", strings.Repeat("-"+strings.Repeat(" ", 300), 1000), "times the length"},
		{"matchers", "a{" + strings.Repeat(`b!="",`, 30_000) + "}", "label matchers"},
		{"wide classes", `a{b=~"` + strings.Repeat("[^a]", 200) + `"}`, "character classes"},
		{"repetitions", `a{b=~"` + strings.Repeat("(a{1000})", 15) + `"}`, "counted repetitions"},
		{"memory", `a{b=~"` + strings.Repeat("a.", 50_000) + `"}`, "would take more than"},
	} {
		t.Run(c.name, func(t *testing.T) {
			l := Limiter{MaxBytes: 40 << 20}
			require.NoError(t, l.Check(c.text))
			require.ErrorContains(t, l.Check(c.text), c.want)
		})
	}
}

// Spaces replace the parentheses, so that the positions in error messages stay the same.
func TestUnwrapSets(t *testing.T) {
	for _, c := range []struct{ name, text, want string }{
		{"set", `x{a=~"(b|c)"}`, `x{a=~ "b|c" }`},
		{
			"negated matcher and invalid operator",
			"x{a!~`(b|c)`} + on (d) y{b = ~ '(b)'}",
			"x{a!~ `b|c` } + on (d) y{b = ~ '(b)'}",
		},
		{"multibyte characters", `{"größe"=~'(ä|"ö")',b=~"(1)"} or y`, `{"größe"=~ 'ä|"ö"' ,b=~ "1" } or y`},
		{"empty set", `x{a=~"()"}`, `x{a=~ "" }`},
		{"not sets of literals", `x{a="(b|c)",b=~"(b)|(c)",c=~"(b.c)"}`, `x{a="(b|c)",b=~"(b)|(c)",c=~"(b.c)"}`},
		{
			"escapes and unbalanced parentheses",
			`x{a=~"(b\\.c|d)",b=~"(",c=~")",d=~""}`,
			`x{a=~"(b\\.c|d)",b=~"(",c=~")",d=~""}`,
		},
		{"unclosed brace", `x{a=~"(b)"`, `x{a=~ "b" `},
		{"unclosed string", `x{a=~"(b)`, `x{a=~"(b)`},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.want, UnwrapSets(c.text))
		})
	}
}

// These patterns compile to far more than their text. Limiter.Bytes is approximate, so the test requires only that it
// covers half of the measured memory. That factor is a tolerance, and does not follow from the limits.
func TestEstimateCoversCompiledSize(t *testing.T) {
	liveHeap := func() int64 {
		runtime.GC()
		var stats runtime.MemStats
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	for _, c := range []struct {
		name, pattern string
		matchers      int
	}{
		{"repeated Unicode classes", `[\pL\pN\pM]{990}`, 2},
		{"classes that become a set", `[a-p][a-p]`, 500},
		{"alternatives that become a set", strings.Repeat("(ab|cd)", 8), 500},
		{"a set of long strings", `[a-p][a-p]` + strings.Repeat("x", 900), 20},
		{"one class", `[!-~]`, 1000},
		{"wildcards", strings.Repeat("ab.", 10_000), 1},
	} {
		t.Run(c.name, func(t *testing.T) {
			var limiter Limiter
			text := "m{" + strings.Repeat("a=~`"+c.pattern+"`,", c.matchers) + "}"
			before := liveHeap()
			matchers, err := Parser{Limiter: &limiter}.ParseMetricSelector(text)
			require.NoError(t, err)
			require.Less(t, liveHeap()-before, 2*limiter.Bytes())
			runtime.KeepAlive(matchers)
		})
	}
}
