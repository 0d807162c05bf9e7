package source

import (
	"math"
	"strings"
)

// span is the range of the values that can be readings. It includes both ends.
type span struct{ min, max float64 }

// positive is the minimum of a sensor that cannot read 0 on a device that runs. Exporters send 0 for a sensor that the
// device lacks, such as the power of an MI250's second die.
const positive = math.SmallestNonzeroFloat64

// MaxRatio is the highest reading. It is above 1, because a ratio of sampled hardware counters can overshoot.
const MaxRatio = 1.1

// MaxWatts is the highest reading of power.
const MaxWatts = 1e4

// units has the ranges of fields by the end of their names. The first match counts. The bounds are far beyond current
// hardware, but exclude the sentinels for an unknown value, such as -1, 65535 W or 2^64 - 1 errors.
var units = []struct {
	suffix string
	span
}{
	{"_ratio", span{0, MaxRatio}},
	{"_watts", span{positive, MaxWatts}},
	{"_joules_total", span{0, 5e12}}, // 10 kW for 15 years. It is 0 after a reset; see Device.updateVitals.
	{"_hertz", span{1e5, 1e10}},
	{"_headroom_celsius", span{-250, 250}},
	{"_celsius", span{positive, 250}},
	{"_bytes", span{0, 1 << 44}},
	{"_bytes_per_second", span{0, 1e14}},
	{"_width", span{1, 64}},
	{"uncorrected_ecc_errors", span{0, 1e9}},
	{"_errors", span{0, 1e14}},
	{"_replays", span{0, 1e14}},
	{"_rows", span{0, 1e4}},
	{"_remap_pending", span{0, 1e4}},
	{"_remap_failed", span{0, 1e4}},
}

// readingsOf returns the range of a field that a function computes.
func readingsOf(f Field, by Function) span {
	// A scheduler may oversubscribe a GPU. The reads of ports and histograms give differences and sums.
	isMeasured := Traits[f]&(ofScheduler|ofSharing|ofPort) == 0 && !by.isOfHistogram()
	for _, u := range units {
		if !isMeasured || !strings.HasSuffix(string(f), u.suffix) {
			continue
		}
		if by == rate { // The exporter's samples are up to a collection interval older than their timestamps.
			u.max *= 2
		}
		return u.span
	}
	return span{math.Inf(-1), math.Inf(1)}
}

// IsReading reports whether a value in the field's unit can be a measurement. The model treats any other value like an
// absent sample. NaN counts as a reading, because it is one for the loss of a training job.
func (r *Read) IsReading(v float64) bool {
	isOutside := v < r.readings.min || v > r.readings.max
	return !isOutside || r.Field == FieldFailedRead
}
