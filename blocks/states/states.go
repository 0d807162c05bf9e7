// Package states computes and reads the running states of a projection, from which range functions such as rate and
// avg_over_time are evaluated without reading the samples of their windows.
//
// The state of a series at an instant describes its samples up to and including that instant: their count, their sum
// and the last of them. It also has the sample that follows. A window is then the difference of two states. If a
// series has 120 samples with a sum of 9,000 at 01:00, and 360 with a sum of 21,000 at 03:00, then
// avg_over_time(x[2h]) at 03:00 is (21,000-9,000) / (360-120) = 50.
//
// A header has each series' first and last sample and its totals. It takes the place of the states before the series
// begins and after it ends, and it predicts the others, so that only their deviations are stored. Stale markers do not
// count as samples. All times are in milliseconds since the start of the block, unless they are said to be Unix times.
//
// See docs/design/downsampling.md, and docs/reference/storage-format.md for the format.
package states

import (
	"math"
	"slices"

	"github.com/varvedb/varve/blocks/encoding"
)

// interval is the time between two instants.
const interval = encoding.InstantInterval

// MaxBoundaryWidth is the most by which a window may start before an instant, in milliseconds. The samples in that
// time are the boundary samples of the instant. See downsample.Resolution.
const MaxBoundaryWidth = 60_000

// The columns of a part's header. Up to headerSum, they have an entry for each series. The entries are sorted by the
// time of the first sample, so that the GPUs of a pod are adjacent, and a reader treats many series in a row alike.
const (
	headerSeries    = iota // The index of the series in its encoding.ProjectionPart.
	headerScale            // Of the series' values; see encoding.Float.
	headerFirstTime        // noSamples if the series has only stale markers.
	headerDuration         // From the first to the last sample.
	headerCount
	headerPace // The usual time between two samples.
	headerFirst
	headerLast // Less the first value.
	headerSum  // 0 if the series' sum is kept as terms.

	// Two lists of terms, of three columns each.
	headerSumTerms
	headerCorrectionTerms = headerSumTerms + termColumns
	headerColumns         = headerCorrectionTerms + termColumns
)

// noSamples is later than any window.
const noSamples = math.MaxInt32

// A term is a float that counts for each window that contains its time. Running totals cannot hold floats: one NaN
// would spoil all later totals, and after a term of 1e18, a difference of two totals would lose the term 5. So counter
// resets, and the sums of series that are not decimals, are listed one by one. Lists are sorted by series and time.
const (
	termSeries = iota // As in headerSeries.
	termTime
	termValue // float64 bits.
	termColumns
)

// The columns of an instant. Up to stateBoundaryCount, they have a value for each series that has a state, in the
// order of the header. Each is stored less what the comment names.
const (
	stateCount    = iota // The count if the series had kept its pace.
	stateSum             // The count times the series' mean.
	stateLastTime        // The time of the last sample if the series had kept its pace.
	stateLast            // The value that the projection has for an instant selector, if any; see isDayEnd.
	stateNextTime        // The time of the last sample, plus the pace.
	stateNext            // The last value.

	// The boundary samples before the last sample: their number, and then a value for each of them, newest first.
	stateBoundaryCount
	stateBoundaryTime // The time of the following sample, less the pace.
	stateBoundary     // The following value.
	stateColumns
)

// hasState reports whether a series with samples from first to last has a state at the instant at. States continue
// through gaps, and for as long as the last sample can be a boundary sample.
func hasState(first, last, at int64) bool { return first <= at && at < last+MaxBoundaryWidth }

// isDayEnd reports whether an instant is encoding.LastInstant. There, the header predicts the last value, so that the
// projection's values need not be read.
func isDayEnd(at int64) bool { return at == encoding.LastInstant*interval }

// onPace returns the count and the time of the last sample at an instant, for a series that keeps its pace.
func onPace(first, pace, at int64) (count, lastTime int64) {
	gaps := int64(uint32(at-first) / uint32(pace)) // A day fits into 32 bits, which are faster to divide.
	return gaps + 1, first + gaps*pace
}

// mean returns an integer that is close to the mean of a series.
func mean(sum, count int64) int64 { return int64(float64(sum) / float64(max(1, count))) }

// fromFloat returns the integer that stands for v at a scale, or one that is close to it. It is an inverse of
// encoding.Float.
func fromFloat(v float64, scale int) int64 {
	if scale == 0 { // This case is inlined.
		return int64(v)
	}
	return fromScaledFloat(v, scale)
}

func fromScaledFloat(v float64, scale int) int64 {
	if scale == encoding.FloatScale {
		return int64(math.Float64bits(v))
	}
	return int64(math.RoundToEven(v * math.Pow10(scale)))
}

// Needs says which fields of a downsample.Summary a function needs, apart from the count.
type Needs struct {
	Sum   bool
	Last  bool // The last sample.
	First bool // The first and the last sample, and the correction for counter resets.
	// BoundaryWidth is the time by which the windows start before an instant, in milliseconds.
	BoundaryWidth int64
}

// NeedsOf returns the needs of a function that reads the given columns of aggregates, for windows of a length (ms)
// that end at instants. It returns false if states lack one of the columns.
func NeedsOf(columns []encoding.Column, length int64) (_ Needs, ok bool) {
	n := Needs{BoundaryWidth: length % interval}
	for _, c := range columns {
		switch c {
		case encoding.Sum:
			n.Sum = true
		case encoding.Last, encoding.LastTime:
			n.Last = true
		case encoding.First, encoding.FirstTime, encoding.ResetCorrection:
			n.First = true
		default:
			return Needs{}, false
		}
	}
	return n, true
}

// ReadsValues reports whether a Reader also needs the projection's values for instant selectors.
func (n Needs) ReadsValues() bool { return n.Last || n.First || n.BoundaryWidth > 0 }

// headerColumns returns the columns of the header that a Reader needs.
func (n Needs) headerColumns() []int {
	columns := []int{headerSeries, headerScale, headerFirstTime, headerDuration, headerCount, headerPace}
	if n.Sum {
		columns = append(columns, headerSum, headerSumTerms+termSeries, headerSumTerms+termTime, headerSumTerms+termValue)
	}
	if n.ReadsValues() {
		columns = append(columns, headerFirst, headerLast)
	}
	if n.First {
		const terms = headerCorrectionTerms
		columns = append(columns, terms+termSeries, terms+termTime, terms+termValue)
	}
	return columns
}

// endColumns returns the columns of an instant that the end of a window needs.
func (n Needs) endColumns() []int {
	columns := []int{stateCount}
	if n.Sum {
		columns = append(columns, stateSum)
	}
	if n.ReadsValues() {
		columns = append(columns, stateLastTime, stateLast)
	}
	return columns
}

// startColumns returns the columns that the start of a window needs in addition.
func (n Needs) startColumns() (columns []int) {
	if n.First {
		columns = append(columns, stateNextTime, stateNext)
	}
	if n.BoundaryWidth > 0 {
		columns = append(columns, stateBoundaryCount, stateBoundaryTime, stateBoundary)
	}
	return columns
}

// ByteRanges returns what a Reader may read of a part's states for the given instants.
func (n Needs) ByteRanges(part *encoding.StatePart, instants []int) []encoding.ByteRange {
	return part.ByteRanges(n.headerColumns(), instants, slices.Concat(n.endColumns(), n.startColumns()))
}

// The numbers in encoding.StatePart.Info. A part without states has none.
const (
	infoHasSums   = iota // 1 or 0.
	infoHasFirsts        // 1 or 0; see Needs.First.
	infoBoundaryWidth
	infoMinTime // Of all samples.
	infoNumbers
)

// AreMetBy reports whether all parts of an index have the columns that are needed.
func (n Needs) AreMetBy(index encoding.StateIndex) bool {
	lacksColumns := func(part encoding.StatePart) bool {
		if len(part.Info) < infoNumbers {
			return true
		}
		lacksSums := n.Sum && part.Info[infoHasSums] == 0
		lacksFirsts := n.First && part.Info[infoHasFirsts] == 0
		return lacksSums || lacksFirsts || n.BoundaryWidth > part.Info[infoBoundaryWidth]
	}
	return !slices.ContainsFunc(index, lacksColumns)
}

// MinTime returns the time of the first sample in a part that has states.
func MinTime(part *encoding.StatePart) int64 { return part.Info[infoMinTime] }
