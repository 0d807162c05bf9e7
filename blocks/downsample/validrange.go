package levels

import (
	"cmp"
	"fmt"
	"math"
	"path"
	"strconv"
	"strings"

	columns "github.com/varvedb/varve/blocks/encoding"
)

// Limits are what readings of a metric can be. What is beyond is no reading: exporters send the numbers by which
// NVIDIA's libraries say that there is none, and now and then nonsense, of which one sample spoils an average for ever.
type Limits struct {
	Least, Most float64
	// Blanks tells that the numbers which mean "no reading" are none.
	Blanks bool
}

// NoLimits allow everything.
var NoLimits = Limits{Least: math.Inf(-1), Most: math.Inf(1)}

// Wide returns limits that only keep out the numbers which mean "no reading", if these did.
func (l Limits) Wide() Limits { return Limits{NoLimits.Least, NoLimits.Most, l.Blanks} }

// Allow tells whether a value can be a reading. NaN and infinities are no matter of limits.
func (l Limits) Allow(v float64) bool {
	if math.IsNaN(v) || math.IsInf(v, 0) {
		return true
	}
	return v >= l.Least && v <= l.Most && !(l.Blanks && isBlank(v))
}

// isBlank tells whether a value is one of DCGM's blanks for integers of 32 and 64 bits and for floats: see
// dcgm_structs.h.
func isBlank(v float64) bool {
	return v >= 2147483632 && v <= 2147483635 || v >= 140737488355328 && v <= 140737488355331 || v == 1<<63
}

// In returns what tells whether values of a scale are allowed.
func (l Limits) In(scale int) func(v int64) bool {
	least, most := l.decimals(scale)
	return func(v int64) bool { return v >= least && v <= most || l.Allow(columns.Float(v, scale)) }
}

// decimals returns bounds between which each decimal of a scale is allowed. Others have to be looked at.
func (l Limits) decimals(scale int) (least, most int64) {
	if scale == columns.Floats {
		return 1, 0
	}
	top := l.Most
	if l.Blanks {
		top = min(top, 2147483631)
	}
	shift := math.Pow10(scale)
	return int64(min(max(l.Least*shift+1, math.MinInt64), 1<<62+1<<61)), int64(max(min(top*shift-1, 1<<62), math.MinInt64))
}

// Table says what the readings of metrics can be. The first entry that is about a metric counts.
type Table []Entry

// Entry is a line of a Table. Its text is "dcgm", for the limits of DCGM's metrics, or NAME=LEAST..MOST. In NAME a *
// stands for any text. LEAST and MOST may be empty.
type Entry struct {
	text   string
	ranges []namedRange
}

type namedRange struct {
	pattern     string // see path.Match
	least, most float64
}

// DefaultTable has the limits of DCGM's metrics.
func DefaultTable() Table { return Table{{"dcgm", dcgm}} }

// dcgm are the limits of DCGM's metrics. They are wide: cards to come must not be cut off.
var dcgm = []namedRange{
	{"DCGM_FI_*_RATIO", 0, 1.05}, {"DCGM_FI_PROF_*_ACTIVE", 0, 1.05}, {"DCGM_FI_PROF_*_OCCUPANCY", 0, 1.05},
	{"DCGM_FI_*_TOTAL*", 0, math.Inf(1)},
	{"DCGM_FI_PROF_*X_BYTES", 0, 2e12}, // a second
	{"DCGM_FI_*_BYTES*", 0, 1 << 62},
	{"DCGM_FI_*_HERTZ", 0, 5e10},
	{"DCGM_FI_DEV_*_UTIL", 0, 100},
	{"DCGM_FI_*_TEMP*", -20, 150},
	{"DCGM_FI_*POWER_USAGE*", 0, 3000}, {"DCGM_FI_*POWER_WATTS", 0, 3000},
	{"DCGM_FI_*SM_CLOCK", 0, 5000}, {"DCGM_FI_*VIDEO_CLOCK", 0, 5000}, {"DCGM_FI_*MEM_CLOCK", 0, 50_000}, // MHz
	{"DCGM_FI_DEV_FB_*", 0, 1 << 20}, // MiB
	{"DCGM_FI_*", math.Inf(-1), math.Inf(1)},
}

// ParseTable returns the table with these entries.
func ParseTable(texts []string) (Table, error) {
	t := make(Table, len(texts))
	for i, text := range texts {
		if err := t[i].UnmarshalText([]byte(text)); err != nil {
			return nil, err
		}
	}
	return t, nil
}

// MarshalText implements encoding.TextMarshaler.
func (e Entry) MarshalText() ([]byte, error) { return []byte(e.text), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (e *Entry) UnmarshalText(text []byte) error {
	if e.text = string(text); e.text == "dcgm" {
		e.ranges = dcgm
		return nil
	}
	pattern, bounds, _ := strings.Cut(e.text, "=")
	from, to, ok := strings.Cut(bounds, "..")
	if _, err := path.Match(pattern, ""); err != nil || !ok || pattern == "" {
		return fmt.Errorf("%q is neither dcgm nor NAME=LEAST..MOST, such as coolant_*_celsius=0..90", text)
	}
	least, err := strconv.ParseFloat(cmp.Or(from, "-Inf"), 64)
	most, err2 := strconv.ParseFloat(cmp.Or(to, "+Inf"), 64)
	if err != nil || err2 != nil || !(least <= most) {
		return fmt.Errorf("in %q, %q and %q must be numbers, the smaller one first", text, from, to)
	}
	e.ranges = []namedRange{{pattern, least, most}}
	return nil
}

// Of returns the limits of a metric.
func (t Table) Of(metric string) Limits {
	for _, e := range t {
		for _, r := range e.ranges {
			if ok, _ := path.Match(r.pattern, metric); ok {
				return Limits{r.least, r.most, strings.HasPrefix(metric, "DCGM_FI_")}
			}
		}
	}
	return NoLimits
}
