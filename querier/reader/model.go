package reader

import (
	"math"
	"math/bits"

	"github.com/varvedb/varve/pkg/samples"
)

// sampleModel is a plausible sequence of samples for an aggregate whose raw samples have expired. It is the only source
// of estimates within a downsampling interval.
//
// The samples are evenly spaced from the aggregate's first sample to its last. They have the same count, first and last
// value, minimum and maximum, and the same sum or, for a counter with resets, the same increase. Samples are computed
// on demand from a few linear runs, so the cost depends on how many are read.
type sampleModel struct {
	summary
	count int
	runs  []run
	seed  uint64 // derived from the values, so that every query sees the same samples
}

// run is a sequence of n values that change linearly, plus noise of up to the given amplitude that sums to zero.
type run struct {
	n               int
	from, to, noise float64
}

// fit models the samples that s summarizes. counter indicates that the query treats the series as a counter.
func (m *sampleModel) fit(s summary, counter bool) {
	m.summary, m.count, m.runs = s, int(s.n), m.runs[:0]
	m.seed = mix(math.Float64bits(s.sum) ^ bits.RotateLeft64(math.Float64bits(s.last), 32))
	restarts := s.resets == 1 || s.resets > 1 && 4*s.resets <= s.changes && s.min <= s.max/2
	switch {
	case m.count <= 2 || s.changes == 0:
		m.add(m.count, s.first, s.last)
	case math.IsNaN(s.sum*0 + (s.max-s.min)*0): // some value is NaN or infinite
		m.fitExtremes()
	case s.changes > 2 && (s.resets == 0 || s.resets == s.changes && !counter):
		m.fitMonotonic()
	case s.resets > 0 && (counter && s.changes > 2 || restarts && !m.isBinary()) && m.fitCounter():
	default:
		m.fitGauge()
	}
}

func (m *sampleModel) add(n int, from, to float64) {
	if n == 1 {
		from = to
	}
	if n > 0 {
		m.runs = append(m.runs, run{n: n, from: from, to: to})
	}
}

// innerExtremes returns the minimum and maximum, except for those that are the first or last value.
func (m *sampleModel) innerExtremes() (values [2]float64, n int) {
	order := [2]float64{m.max, m.min}
	if m.first < m.last {
		order = [2]float64{m.min, m.max}
	}
	for _, v := range order {
		if v != m.first && v != m.last && n < m.count-2 {
			values[n], n = v, n+1
		}
	}
	return values, n
}

// isBinary reports whether the series appears to have only two values, as up does.
func (m *sampleModel) isBinary() bool {
	highs := (m.sum - m.n*m.min) / (m.max - m.min)
	return m.isExtreme(m.first) && m.isExtreme(m.last) && math.Abs(highs-math.Round(highs)) < 1e-6
}

func (m *sampleModel) isExtreme(v float64) bool { return v == m.min || v == m.max }

// fitExtremes uses only the known values, because the sum says nothing about the others.
func (m *sampleModel) fitExtremes() {
	extremes, n := m.innerExtremes()
	half := (m.count - n) / 2
	m.add(half, m.first, m.first)
	for _, v := range extremes[:n] {
		m.add(1, v, v)
	}
	m.add(m.count-n-half, m.last, m.last)
}

// fitMonotonic joins the first and last value with two lines. The sum determines where they meet.
func (m *sampleModel) fitMonotonic() {
	level := (m.sum/m.n - m.first) / (m.last - m.first)
	k := clamp(math.Round((1-level)*(m.n-1)), 1, m.n-2)
	knee := clamp((2*m.sum-m.first*(k+1)-m.last*(m.n-k))/(m.n-1), m.min, m.max)
	m.add(int(k)+1, m.first, knee)
	m.add(m.count-int(k)-1, knee+(m.last-knee)/(m.n-k-1), m.last)
}

// fitCounter adds one rising line more than there are resets. It returns false if there are too few samples for that.
func (m *sampleModel) fitCounter() bool {
	resets := int(m.resets)
	// The values before the resets add up to the correction.
	firstPeak := clamp(m.correction/m.resets, m.first, m.max)
	if m.max > m.last && resets > 1 {
		firstPeak = clamp(m.max, m.first, m.correction)
	}
	peak := clamp((m.correction-firstPeak)/max(1, m.resets-1), m.min, m.max)
	shortest, longest := 1+boolToInt(firstPeak > m.first), m.count-2*resets+1
	if shortest > longest {
		return false
	}
	// Assume a constant rate, unless the first line lies so much higher than the others that the sum gives its length.
	firstRise, middleRise, lastRise := firstPeak-m.first, (m.resets-1)*(peak-m.min), m.last-m.min
	lastShare := fraction(lastRise, middleRise)
	length := m.n * fraction(firstRise, middleRise+lastRise)
	laterMean := (m.min + lastShare*m.last + (1-lastShare)*peak) / 2
	if drop := (m.first+firstPeak)/2 - laterMean; drop > (m.max-m.min)/4 {
		length = (m.sum - m.n*laterMean) / drop
	}
	n := clamp(int(math.Round(length)), shortest, longest)
	m.add(n, m.first, firstPeak)
	rest := m.count - n
	if resets > 1 {
		each := clamp(int((1-lastShare)*float64(rest))/(resets-1), 2, (rest-1)/(resets-1))
		for range resets - 1 {
			m.add(each, m.min, peak)
			rest -= each
		}
	}
	m.add(rest, m.min, m.last)
	return true
}

// fraction returns a / (a + b), or one half if both are zero.
func fraction(a, b float64) float64 {
	if a+b == 0 {
		return 0.5
	}
	return a / (a + b)
}

// fitGauge holds the first and the last value for as long as the number of changes and the sum allow. The samples in
// between make up the rest of the sum and include the extremes.
func (m *sampleModel) fitGauge() {
	extremes, numExtremes := m.innerExtremes()
	free, sum := m.count-2-numExtremes, m.sum-m.first-m.last-extremes[0]-extremes[1]
	unchanged := clamp(m.count-1-int(m.changes), 0, free)
	if m.isBinary() {
		unchanged = free
	}
	head, tail := m.holdLengths(free, unchanged, sum)
	n := free - head - tail
	level := clamp((sum-float64(head)*m.first-float64(tail)*m.last)/float64(max(1, n)), m.min, m.max)

	// Follow the trend from the first value to the last, and spend most of the remaining room on noise. Uniform noise
	// over 60% of the range of a few hundred normally distributed samples has about their standard deviation.
	room := min(level-m.min, m.max-level)
	rise := clamp(m.last-m.first, -2*room, 2*room)
	noise := 0.6 * (room - math.Abs(rise)/2)
	if m.resets == 0 {
		noise = 0
	}
	line := func(from, to int) {
		at := func(i int) float64 { return level + rise*(float64(i)-float64(n-1)/2)/float64(n) }
		if from < to {
			m.runs = append(m.runs, run{n: to - from, from: at(from), to: at(to - 1), noise: noise})
		}
	}
	// Vary the position of the extremes, or all series of a sum would peak together.
	split := int(m.seed % uint64(n+1))
	m.add(1+head, m.first, m.first)
	line(0, split)
	for _, v := range extremes[:numExtremes] {
		m.add(1, v, v)
	}
	line(split, n)
	m.add(tail+1, m.last, m.last)
}

// holdLengths returns how many of n samples with the given sum repeat the first value and the last value. Together they
// are at most limit, and few enough that the other samples can stay between the extremes.
func (m *sampleModel) holdLengths(n, limit int, sum float64) (head, tail int) {
	if limit == 0 {
		return 0, 0
	}
	fits := func(head, tail int) bool {
		rest := sum - float64(head)*m.first - float64(tail)*m.last
		others, tolerance := float64(n-head-tail), 1e-6*(m.max-m.min)
		return rest >= others*m.min-tolerance && rest <= others*m.max+tolerance
	}
	// A gauge is likelier to rest at an extreme, such as an idle GPU's 0, than at a value that it passes through.
	switch first, last := m.isExtreme(m.first), m.isExtreme(m.last); {
	case first && !last && fits(limit, 0):
		return limit, 0
	case last && !first && fits(0, limit):
		return 0, limit
	}
	mean, headShare := sum/float64(n), 0.5
	if m.first != m.last {
		headShare = clamp((m.last-mean)/(m.last-m.first), 0, 1)
	}
	for held := limit; held > 0; held-- {
		if head = int(math.Round(headShare * float64(held))); fits(head, held-head) {
			return head, held - head
		}
	}
	return 0, 0
}

func clamp[T int | float64](v, low, high T) T { return max(low, min(v, high)) }

// mix is a multiplicative hash.
func mix(x uint64) uint64 {
	hi, lo := bits.Mul64(x^0x2545f4914f6cdd1d, 0x9e3779b97f4a7c15)
	hi, lo = bits.Mul64(hi^lo, 0x9e3779b97f4a7c15)
	return hi ^ lo
}

// time returns the timestamp of sample i.
func (m *sampleModel) time(i int) int64 {
	if i == 0 {
		return m.firstAt
	}
	return m.firstAt + (m.lastAt-m.firstAt)*int64(i)/int64(m.count-1)
}

// countUpTo returns the number of samples at or before t.
func (m *sampleModel) countUpTo(t int64) int {
	switch {
	case t < m.firstAt:
		return 0
	case t >= m.lastAt:
		return m.count
	}
	return int(((t-m.firstAt+1)*int64(m.count-1)-1)/(m.lastAt-m.firstAt)) + 1
}

// value returns the value of sample i.
func (m *sampleModel) value(i int) float64 {
	r := 0
	for ; i >= m.runs[r].n; r++ {
		i -= m.runs[r].n
	}
	return m.valueIn(r, i)
}

// appendSamples appends the samples in [mint, maxt].
func (m *sampleModel) appendSamples(dst *samples.Floats, mint, maxt int64) {
	low, high, offset := m.countUpTo(mint-1), m.countUpTo(maxt), 0
	times, values := dst.Times, dst.Values
	for r := range m.runs {
		for i := max(low, offset); i < min(high, offset+m.runs[r].n); i++ {
			times, values = append(times, m.time(i)), append(values, int64(math.Float64bits(m.valueIn(r, i-offset))))
		}
		offset += m.runs[r].n
	}
	dst.Times, dst.Values = times, values
}

func (m *sampleModel) valueIn(r, i int) float64 {
	if m.runs[r].noise == 0 {
		return m.runs[r].line(i)
	}
	return m.runs[r].line(i) + m.noiseIn(r, i)
}

// line returns value i without noise. The ends are returned bit for bit.
func (r *run) line(i int) float64 {
	switch {
	case i == r.n-1:
		return r.to
	case i == 0 || r.from == r.to:
		return r.from
	}
	return r.from + (r.to-r.from)*float64(i)/float64(r.n-1)
}

// noiseIn returns the noise of value i of run r. It cancels out within each pair of values.
func (m *sampleModel) noiseIn(r, i int) float64 {
	if m.runs[r].noise == 0 || i|1 >= m.runs[r].n {
		return 0
	}
	unit := float64(int64(mix(m.seed+uint64(r)<<32+uint64(i/2)))) / (1 << 63)
	return m.runs[r].noise * unit * float64(1-i&1*2)
}

// summarize summarizes the samples in (start, end]. The minimum and maximum are valid only with extremes, which makes
// the cost linear in the number of samples.
func (m *sampleModel) summarize(start, end int64, extremes bool) summary {
	low, high := m.countUpTo(start), m.countUpTo(end)
	if high-low == m.count {
		return m.summary
	}
	var acc summary
	changes, offset := 0., 0 // changes counts those of the whole model
	for r, run := range m.runs {
		if r > 0 && m.runs[r-1].to != run.from {
			changes++
		}
		varies := run.from != run.to || run.noise != 0
		changes += float64(boolToInt(varies) * (run.n - 1))
		i, j := max(low-offset, 0), min(high-offset, run.n)-1
		if offset += run.n; i > j {
			continue
		}
		s := summary{n: float64(j - i + 1), first: m.valueIn(r, i), last: m.valueIn(r, j)}
		s.sum, s.min, s.max = (run.line(i)/2+run.line(j)/2)*s.n, min(s.first, s.last), max(s.first, s.last)
		s.sum += float64(i&1)*m.noiseIn(r, i) + float64(1-j&1)*m.noiseIn(r, j) // only incomplete pairs contribute
		s.changes = float64(boolToInt(varies) * (j - i))
		if run.to < run.from {
			s.resets, s.correction = s.changes, s.sum-s.last
		}
		for k := i + 1; extremes && run.noise != 0 && k < j; k++ {
			v := m.valueIn(r, k)
			s.min, s.max = min(s.min, v), max(s.max, v)
		}
		acc.merge(s)
	}
	if acc.n > 0 {
		acc.firstAt, acc.lastAt = m.time(low), m.time(high-1)
		acc.changes *= m.changes / max(1, changes)
	}
	return acc
}
