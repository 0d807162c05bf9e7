package block

import (
	"math"
	"time"

	"github.com/prometheus/prometheus/tsdb"
)

// TimeRange is the half-open interval [From, To) in Unix milliseconds.
//
// Throughout Varve, the name of a range's end says whether it belongs to the range: "to" does not, whereas "max" (as in
// MaxTime and maxt) and "last" do. From 0 To 1000 is thus MinTime 0 and MaxTime 999. [Inclusive] and
// [TimeRange.MaxTime] convert between the two. "Start" and "end" follow the query or API that they come from.
type TimeRange struct{ From, To int64 }

// Inclusive returns the range [mint, maxt]. No TimeRange can contain math.MaxInt64, which as maxt means "no limit", so
// that timestamp is left out.
func Inclusive(mint, maxt int64) TimeRange { return TimeRange{mint, min(maxt, math.MaxInt64-1) + 1} }

// AllTime returns the range that contains every other.
func AllTime() TimeRange { return TimeRange{math.MinInt64, math.MaxInt64} }

// MaxTime returns the last timestamp in r.
func (r TimeRange) MaxTime() int64 { return r.To - 1 }

// Intersect returns the part of r that is also in o. If there is none, From is not before To.
func (r TimeRange) Intersect(o TimeRange) TimeRange {
	return TimeRange{max(r.From, o.From), min(r.To, o.To)}
}

// Overlaps reports whether r and o intersect.
func (r TimeRange) Overlaps(o TimeRange) bool { return r.From < o.To && o.From < r.To }

// Contains reports whether o lies within r.
func (r TimeRange) Contains(o TimeRange) bool { return r.From <= o.From && o.To <= r.To }

// TSDBRange returns the time range of a TSDB block, extended to at least one millisecond.
func TSDBRange(b tsdb.BlockMeta) TimeRange { return TimeRange{b.MinTime, max(b.MaxTime, b.MinTime+1)} }

// TSDBMaxTime returns the last timestamp in the range of a TSDB block. Despite its name, the MaxTime that Prometheus
// gives a block is exclusive.
func TSDBMaxTime(b tsdb.BlockMeta) int64 { return b.MaxTime - 1 }

// Ranges defines the time ranges that blocks may have. Its value is the base range, the duration of an ingester's
// block, in milliseconds (normally 2h). A day is 12 base ranges. Both are aligned to the Unix epoch, so they nest.
type Ranges int64

// UTCDays has base ranges of 2h, which makes its days those of UTC.
const UTCDays = Ranges(2 * time.Hour / time.Millisecond)

const baseRangesPerDay = 12

// Base returns the base range that contains t.
func (r Ranges) Base(t int64) TimeRange { return alignedRange(t, int64(r)) }

// Day returns the range of the daily block that contains t.
func (r Ranges) Day(t int64) TimeRange { return alignedRange(t, baseRangesPerDay*int64(r)) }

// IsPeriod reports whether tr is a base range or a day.
func (r Ranges) IsPeriod(tr TimeRange) bool { return tr == r.Base(tr.From) || tr == r.Day(tr.From) }

// Days returns the ranges of the daily blocks that overlap tr.
func (r Ranges) Days(tr TimeRange) (days []TimeRange) {
	for from := tr.From; from < tr.To; from = r.Day(from).To {
		days = append(days, r.Day(from))
	}
	return days
}

func alignedRange(t, width int64) TimeRange {
	offset := (t%width + width) % width // Not negative, even before 1970.
	from := t - offset
	return TimeRange{from, from + width}
}
