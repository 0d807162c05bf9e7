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
	Min, Max float64
	// RejectBlanks also excludes DCGM's blank (sentinel) values.
	RejectBlanks bool
}

// Unbounded accepts every value.
var Unbounded = ValidRange{Min: math.Inf(-1), Max: math.Inf(1)}

// WithoutBounds returns a range with infinite bounds and the same RejectBlanks setting.
func (r ValidRange) WithoutBounds() ValidRange {
	return ValidRange{Unbounded.Min, Unbounded.Max, r.RejectBlanks}
}

// contains reports whether v is valid. NaN and infinities always are.
func (r ValidRange) contains(v float64) bool {
	if math.IsNaN(v) || math.IsInf(v, 0) {
		return true
	}
	return v >= r.Min && v <= r.Max && !(r.RejectBlanks && isBlank(v))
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
		return 1, 0
	}
	top := r.Max
	if r.RejectBlanks {
		top = min(top, 2147483631)
	}
	shift := math.Pow10(scale)
	return int64(min(max(r.Min*shift+1, math.MinInt64), 1<<62+1<<61)), int64(max(min(top*shift-1, 1<<62), math.MinInt64))
}

// ValidRanges maps metric names to valid ranges. The first matching rule applies.
type ValidRanges []RangeRule

// RangeRule is an element of ValidRanges. Its text form is "dcgm", for the built-in DCGM ranges, or NAME=MIN..MAX. NAME
// may contain * wildcards, and either bound may be omitted.
type RangeRule struct {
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
	{"DCGM_FI_*SM_CLOCK", 0, 5000}, {"DCGM_FI_*VIDEO_CLOCK", 0, 5000}, {"DCGM_FI_*MEM_CLOCK", 0, 50_000}, // MHz
	{"DCGM_FI_DEV_FB_*", 0, 1 << 20}, // MiB
	{"DCGM_FI_*", math.Inf(-1), math.Inf(1)},
}

// ParseValidRanges parses rules in the text form of RangeRule.
func ParseValidRanges(texts []string) (ValidRanges, error) {
	t := make(ValidRanges, len(texts))
	for i, text := range texts {
		if err := t[i].UnmarshalText([]byte(text)); err != nil {
			return nil, err
		}
	}
	return t, nil
}

// MarshalText implements encoding.TextMarshaler.
func (e RangeRule) MarshalText() ([]byte, error) { return []byte(e.text), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (e *RangeRule) UnmarshalText(text []byte) error {
	if e.text = string(text); e.text == "dcgm" {
		e.ranges = dcgmRanges
		return nil
	}
	pattern, bounds, _ := strings.Cut(e.text, "=")
	from, to, ok := strings.Cut(bounds, "..")
	if _, err := path.Match(pattern, ""); err != nil || !ok || pattern == "" {
		return fmt.Errorf("invalid range %q: must be dcgm or NAME=MIN..MAX, such as coolant_*_celsius=0..90", text)
	}
	lo, err := strconv.ParseFloat(cmp.Or(from, "-Inf"), 64)
	hi, err2 := strconv.ParseFloat(cmp.Or(to, "+Inf"), 64)
	if err != nil || err2 != nil || !(lo <= hi) {
		return fmt.Errorf("invalid range %q: bounds %q and %q must be numbers in ascending order", text, from, to)
	}
	e.ranges = []namedRange{{pattern, lo, hi}}
	return nil
}

// ForMetric returns the valid range of a metric, or Unbounded if no rule matches.
func (t ValidRanges) ForMetric(metric string) ValidRange {
	for _, e := range t {
		for _, r := range e.ranges {
			if ok, _ := path.Match(r.pattern, metric); ok {
				return ValidRange{r.lo, r.hi, strings.HasPrefix(metric, "DCGM_FI_")}
			}
		}
	}
	return Unbounded
}
