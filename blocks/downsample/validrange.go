package downsample

import (
	"cmp"
	"fmt"
	"math"
	"path"
	"strconv"
	"strings"

	"github.com/varvedb/varve/blocks/encoding"
)

// ValidRange holds inclusive bounds on a metric's plausible values. Exporters emit NVIDIA's "no data" sentinels and
// occasional garbage, and one such sample would permanently distort an aggregate.
type ValidRange struct {
	lo, hi float64
	// rejectBlanks also excludes "blank" values, the sentinels with which NVIDIA's DCGM reports missing data.
	rejectBlanks bool
}

// Unbounded accepts every value.
var Unbounded = ValidRange{lo: math.Inf(-1), hi: math.Inf(1)}

// WithoutBounds returns a range with infinite bounds. It still excludes DCGM's blank values if r does.
func (r ValidRange) WithoutBounds() ValidRange {
	return ValidRange{Unbounded.lo, Unbounded.hi, r.rejectBlanks}
}

// contains reports whether v is valid. NaN and infinities always are.
func (r ValidRange) contains(v float64) bool {
	if math.IsNaN(v) || math.IsInf(v, 0) {
		return true
	}
	return v >= r.lo && v <= r.hi && !(r.rejectBlanks && isBlank(v))
}

// isBlank reports whether v is one of the int32, int64 or float64 blank values defined in dcgm_structs.h.
func isBlank(v float64) bool {
	return v >= 2147483632 && v <= 2147483635 || v >= 140737488355328 && v <= 140737488355331 || v == 1<<63
}

// Predicate returns a function that reports whether a value encoded in the given scale is valid.
func (r ValidRange) Predicate(scale int) func(v int64) bool {
	lo, hi := r.decimalBounds(scale)
	return func(v int64) bool { return v >= lo && v <= hi || r.contains(encoding.Float(v, scale)) }
}

// decimalBounds returns conservative bounds for the integer fast path. Decimals outside them need the full check.
func (r ValidRange) decimalBounds(scale int) (lo, hi int64) {
	if scale == encoding.FloatScale {
		return 1, 0 // An empty range: floats always need the full check.
	}
	top := r.hi
	if r.rejectBlanks {
		top = min(top, 2147483631) // Just below the smallest blank value.
	}
	shift := math.Pow10(scale)
	lo = int64(min(max(r.lo*shift+1, math.MinInt64), 1<<62+1<<61))
	hi = int64(max(min(top*shift-1, 1<<62), math.MinInt64))
	return lo, hi
}

// ValidRanges maps metric names to valid ranges. The first matching rule applies.
type ValidRanges []rangeRule

// rangeRule is an element of ValidRanges. Its text form is "dcgm", for the built-in DCGM ranges, or NAME=MIN..MAX. NAME
// may contain * wildcards, and either bound may be omitted.
type rangeRule struct {
	text   string
	ranges []namedRange
}

type namedRange struct {
	pattern string // In path.Match syntax.
	lo, hi  float64
}

// DefaultValidRanges returns the built-in ranges for DCGM metrics.
func DefaultValidRanges() ValidRanges { return ValidRanges{{"dcgm", dcgmRanges}} }

// dcgmRanges are deliberately wide to accommodate future GPUs.
var dcgmRanges = []namedRange{
	{"DCGM_FI_*_RATIO", 0, 1.05}, {"DCGM_FI_PROF_*_ACTIVE", 0, 1.05}, {"DCGM_FI_PROF_*_OCCUPANCY", 0, 1.05},
	{"DCGM_FI_*_TOTAL*", 0, math.Inf(1)},
	{"DCGM_FI_PROF_*X_BYTES", 0, 2e12}, // Bytes per second.
	{"DCGM_FI_*_BYTES*", 0, 1 << 62},
	{"DCGM_FI_*_HERTZ", 0, 5e10},
	{"DCGM_FI_DEV_*_UTIL", 0, 100},
	{"DCGM_FI_*_TEMP*", -20, 150},
	{"DCGM_FI_*POWER_USAGE*", 0, 3000}, {"DCGM_FI_*POWER_WATTS", 0, 3000},
	{"DCGM_FI_*SM_CLOCK", 0, 5000}, {"DCGM_FI_*VIDEO_CLOCK", 0, 5000}, {"DCGM_FI_*MEM_CLOCK", 0, 50_000}, // MHz.
	{"DCGM_FI_DEV_FB_*", 0, 1 << 20}, // MiB.
	{"DCGM_FI_*", math.Inf(-1), math.Inf(1)},
}

// ParseValidRanges parses rules in the text form of rangeRule.
func ParseValidRanges(texts []string) (ValidRanges, error) {
	rules := make(ValidRanges, len(texts))
	for i, text := range texts {
		if err := rules[i].UnmarshalText([]byte(text)); err != nil {
			return nil, err
		}
	}
	return rules, nil
}

// MarshalText implements encoding.TextMarshaler.
func (r rangeRule) MarshalText() ([]byte, error) { return []byte(r.text), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (r *rangeRule) UnmarshalText(text []byte) error {
	if r.text = string(text); r.text == "dcgm" {
		r.ranges = dcgmRanges
		return nil
	}
	pattern, bounds, _ := strings.Cut(r.text, "=")
	from, to, ok := strings.Cut(bounds, "..")
	if _, err := path.Match(pattern, ""); err != nil || !ok || pattern == "" {
		return fmt.Errorf("invalid range %q: must be dcgm or NAME=MIN..MAX, such as coolant_*_celsius=0..90", text)
	}
	lo, loErr := strconv.ParseFloat(cmp.Or(from, "-Inf"), 64)
	hi, hiErr := strconv.ParseFloat(cmp.Or(to, "+Inf"), 64)
	if loErr != nil || hiErr != nil || !(lo <= hi) {
		return fmt.Errorf("invalid range %q: bounds %q and %q must be numbers in ascending order", text, from, to)
	}
	r.ranges = []namedRange{{pattern, lo, hi}}
	return nil
}

// ForMetric returns the valid range of a metric, or Unbounded if no rule matches.
func (rules ValidRanges) ForMetric(metric string) ValidRange {
	for _, rule := range rules {
		for _, r := range rule.ranges {
			if ok, _ := path.Match(r.pattern, metric); ok {
				return ValidRange{r.lo, r.hi, strings.HasPrefix(metric, "DCGM_FI_")}
			}
		}
	}
	return Unbounded
}
