package reader

import (
	"cmp"
	"math"
	"slices"
	"sort"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/rangefn"
	"github.com/varvedb/varve/querier/stream"
)

// A value distribution counts how often a series had each value on one day. Distributions serve quantiles and threshold
// scans such as sum_over_time((util < bool 5)[30d:1m]).
//
// Each value has two weights. Quantiles use its number of samples. Threshold scans use its minutes: the number of
// steps, one per minute, at which an instant selector returns the value. A step just after midnight may see the last
// sample of the previous day, so the weights stand only for the steps in the day's span. The steps between two spans
// are evaluated on samples; see addEdges.
//
// For example, with samples from 00:00:10 to 23:58:30 and a lookback of 5m, the last sample is seen at 23:59 and at
// the four steps from 00:00 to 00:03. The day then has a lead of 1, a carry of 4, and the span [00:01, 23:59).
//
// A midnight row is an extra row for the start of a day. A sample exactly at midnight is stored with the day that it
// starts, but a PromQL range, which is open on the left, counts it with the day before.

// distSeries holds a series as daily distributions where the plan uses them, and as samples elsewhere.
type distSeries struct {
	samples rangefn.Samples
	days    []distDay               // sorted by time
	values  []weighted              // all days' values; see distDay.from
	counts  []weighted              // parallel to values, but weighted by samples; empty unless both weights were read
	buf     downsample.Distribution // read buffer
	inRange []weighted              // buffer of collect
	// first and last bound all samples, in Unix ms. They are exact where ranges are widened.
	first, last int64
}

// distDay holds one day's rows from one file, or its midnight row; see downsample.Distribution.
type distDay struct {
	time     int64   // end of the day, or 1 ms into it for the midnight row
	samples  int64   // 0 if the counts were not read
	from, to int     // range in distSeries.values
	lead     int64   // steps from midnight on that the day's weights leave out
	carry    int64   // steps from the next midnight on that can see the day's last sample
	carried  float64 // value of that sample, if carry > 0
}

func (d *distDay) isMidnight() bool { return d.time != downsample.RowEnd(d.time) }

const (
	minuteMillis  = downsample.DistributionStep
	lookbackSteps = downsample.DistributionLookback / downsample.DistributionStep
)

// add appends the rows in c.buf. duplicates holds, by end of day, the number of samples that another alias also covers.
// Their values are unknown, so all weights of that day are reduced proportionally.
func (c *distSeries) add(duplicates map[int64]int64) {
	var prev distDay
	for i := 0; i < len(c.buf.Ends); {
		// The weights never count the step at midnight. A midnight row says if they leave out more.
		day := distDay{time: c.buf.Ends[i], lead: 1}
		i = c.addValues(&day, i)
		followsMidnightRow := prev.time == day.time-plan.DayMillis+downsample.MidnightOffset
		if followsMidnightRow {
			day.lead = prev.lead
		}
		prev = day
		if dropped := duplicates[downsample.RowEnd(day.time)]; dropped > 0 && day.samples > 0 {
			if dropped >= day.samples {
				continue
			}
			for k := day.from; k < day.to; k++ {
				c.values[k].n *= float64(day.samples-dropped) / float64(day.samples)
			}
		}
		c.days = append(c.days, day)
	}
}

// addValues appends the values of day, starting at row i of c.buf, and returns the next row. They are weighted by
// minutes if those were read, and otherwise by samples.
func (c *distSeries) addValues(day *distDay, i int) int {
	rows := &c.buf
	end := i + sort.Search(len(rows.Ends)-i, func(k int) bool { return rows.Ends[i+k] > day.time })
	day.from = len(c.values)
	if len(rows.Counts) > 0 {
		for _, n := range rows.Counts[i:end] {
			day.samples += n
		}
	}
	switch {
	case len(rows.Minutes) == 0:
		c.values = appendWeighted(c.values, rows.Values[i:end], rows.Counts[i:end], rows.Scale)
		kept := slices.DeleteFunc(c.values[day.from:], func(w weighted) bool { return w.n == 0 })
		c.values = c.values[:day.from+len(kept)]
	case day.isMidnight() && rows.Minutes[i] == 0:
		// No sample is exactly at midnight. Carry then counts the steps before the day's first sample.
		day.lead = rows.Carry[i]
	default:
		c.values = appendWeighted(c.values, rows.Values[i:end], rows.Minutes[i:end], rows.Scale)
		if len(rows.Counts) > 0 {
			c.counts = appendWeighted(c.counts, rows.Values[i:end], rows.Counts[i:end], rows.Scale)
		}
		if k := slices.IndexFunc(rows.Carry[i:end], func(n int64) bool { return n > 0 }); k >= 0 {
			last := &c.values[day.from+k]
			day.carry = rows.Carry[i+k]
			day.carried = last.v
			last.n -= float64(lookbackSteps - day.carry) // addEdges accounts for these steps
		}
	}
	day.to = len(c.values)
	return end
}

func appendWeighted(dst []weighted, values, weights []int64, scale int) []weighted {
	dst = slices.Grow(dst, len(values))[:len(dst)+len(values)]
	added := dst[len(dst)-len(values):]
	weights = weights[:len(values)]
	for i, v := range values {
		added[i] = weighted{v: encoding.Float(v, scale), n: float64(weights[i])}
	}
	return dst
}

// nextDay splits off the entries of the first day in days. A midnight row belongs to the day that it starts.
func nextDay(days []distDay) (end int64, day, rest []distDay) {
	end = downsample.IntervalEnd(days[0].time, plan.DayMillis)
	n := 1
	for n < len(days) && days[n].time <= end {
		n++
	}
	return end, days[:n], days[n:]
}

// span returns the period [from, to) whose steps the weights of a day count.
func span(end int64, day []distDay) (from, to int64) {
	lead := day[0].lead
	carry := int64(0)
	for i := range day {
		lead = min(lead, day[i].lead)
		carry = max(carry, day[i].carry)
	}
	to = end
	if carry > 0 {
		to -= (lookbackSteps - carry) * minuteMillis
	}
	return end - plan.DayMillis + lead*minuteMillis, to
}

// addEdges appends placeholders for the samples that the steps around midnight see: for each day, the sample exactly at
// its start, a stale marker where its weights take over, and its last sample. Those steps are then evaluated as
// usual, whether the neighboring day has a distribution or raw samples.
func (c *distSeries) addEdges(days []distDay) {
	s := &c.samples
	start := len(c.samples.Values)
	add := func(t int64, v float64) {
		if n := len(s.Times); n == 0 || t > s.Times[n-1] { // several aliases may supply the same sample
			s.Times = append(s.Times, t)
			s.Values = append(s.Values, int64(math.Float64bits(v)))
		}
	}
	for len(days) > 0 {
		end, day, rest := nextDay(days)
		from, to := span(end, day)
		for _, d := range day {
			if d.isMidnight() && d.from < d.to {
				add(end-plan.DayMillis, c.values[d.from].v)
			}
		}
		add(from, staleNaN)
		for _, d := range day {
			if d.carry > 0 {
				// span ends lookbackSteps-carry steps before midnight, so the default lookback of a sample just before
				// that covers those steps and exactly carry more.
				add(to-1, d.carried)
			}
		}
		days = rest
	}
	s.MergeTail(start, encoding.FloatScale)
}

// loadDist reads one series into w.dist.
func (w *worker) loadDist(copies []source.Copy) error {
	c := &w.dist
	c.samples.Reset(0)
	c.days = c.days[:0]
	c.values = c.values[:0]
	c.counts = c.counts[:0]
	c.first, c.last = math.MaxInt64, math.MinInt64
	for period := range merge.Periods(copies) {
		if err := w.loadDistRange(period); err != nil {
			return err
		}
	}
	return nil
}

func (w *worker) loadDistRange(copies []source.Copy) error {
	if !merge.IsDownsampled(copies[0]) {
		return w.loadDistSamples(copies)
	}
	p := merge.Columns(copies[0]).Range()
	start := len(w.dist.days)
	w.aggregates.reset(p.Columns)
	if err := w.loadDownsampled(copies); err != nil { // also fills w.duplicates
		return err
	}
	w.dist.extend(p, &w.aggregates)

	isThreshold := w.reader.Threshold != nil
	var names []merge.StoredName
	for _, s := range copies {
		src := merge.Columns(s)
		if src.RowType != encoding.DistributionRows {
			continue
		}
		cursor, err := src.Open()
		if err != nil {
			return err
		}
		if err := cursor.Distribution(s.Ref, w.mint, w.maxt, isThreshold, w.needsCounts, &w.dist.buf); err != nil {
			return err
		}
		name := w.reader.set.StoredName(s)
		names = append(names, name)
		if name != names[0] {
			w.reader.aliasesOverlap.Store(true)
		}
		w.dist.add(w.duplicates[name])
	}

	slices.SortStableFunc(w.dist.days[start:], func(a, b distDay) int { return cmp.Compare(a.time, b.time) })
	if isThreshold {
		w.dist.addEdges(w.dist.days[start:])
	}
	return nil
}

// extend adds the samples of a scan range, whose aggregates are a, to c.first and c.last.
func (c *distSeries) extend(r *scan.Range, a *aggregates) {
	// Exact bounds matter only if the query's ranges are widened to whole intervals, which Coarse says.
	if !r.Coarse {
		c.first = min(c.first, r.TimeRange.From)
		c.last = max(c.last, r.TimeRange.To)
		return
	}
	for i, n := range a.Columns[encoding.Count] {
		if n > 0 {
			c.first = min(c.first, a.Columns[encoding.FirstTime][i])
			c.last = max(c.last, a.Columns[encoding.LastTime][i])
		}
	}
}

// hasSample reports whether the series may have a sample in (start, end].
func (c *distSeries) hasSample(start, end int64) bool {
	return c.first <= end && c.last > start
}

// loadDistSamples reads raw samples.
func (w *worker) loadDistSamples(copies []source.Copy) error {
	if err := w.load(copies); err != nil {
		return err
	}
	buf := &w.samples
	to := &w.dist.samples
	start := len(to.Values)
	to.Times = append(to.Times, buf.Times...)
	to.Values = append(to.Values, buf.Values...)
	to.MergeTail(start, buf.Scale)
	if n := len(buf.Times); n > 0 {
		w.dist.first = min(w.dist.first, buf.Times[0])
		w.dist.last = max(w.dist.last, buf.Times[n-1])
	}
	return nil
}

var countAndSum = []encoding.Column{encoding.Count, encoding.Sum}

// evalThreshold computes the time spent above or below a threshold. It turns the subquery's results into aggregates:
// one per step that is evaluated on samples, and one for the other steps of each day with a distribution. The latter is
// placed at noon, which is safe because ranges do not split such days.
func (w *worker) evalThreshold(dst []stream.Point) ([]stream.Point, error) {
	ds := &w.dist
	aggs := &w.subqueryAggs
	days := ds.days
	aggs.reset(countAndSum)
	add := func(t int64, count, sum float64) {
		aggs.Columns[encoding.Time] = append(aggs.Columns[encoding.Time], t)
		aggs.starts = append(aggs.starts, t-1)
		aggs.Columns[encoding.Count] = append(aggs.Columns[encoding.Count], int64(count))
		aggs.Columns[encoding.Sum] = append(aggs.Columns[encoding.Sum], int64(math.Float64bits(sum)))
	}
	addDaysBefore := func(t int64) {
		for len(days) > 0 && downsample.IntervalEnd(days[0].time, plan.DayMillis)-plan.DayMillis/2 < t {
			end, day, rest := nextDay(days)
			if count, sum := tallyDay(w.reader.Threshold, ds, end, day); count > 0 {
				add(end-plan.DayMillis/2, count, sum)
			}
			days = rest
		}
	}

	t := w.reader.Threshold
	// inner evaluates the selector at the subquery's steps, and outer the function over the subquery.
	points, err := w.inner.Eval(w.ctx, &ds.samples, dst)
	for _, p := range points {
		if v, ok := t.Apply(p.V); ok {
			addDaysBefore(t.Steps.At(p.Step))
			add(t.Steps.At(p.Step), 1, v)
		}
	}
	addDaysBefore(math.MaxInt64)
	return w.outer.overAggregates(aggs, w.outer.Steps.Len(), ds.hasSample, points[:0]), err
}

// needsCounts reports whether rd needs the sample counts of distributions. A threshold scan needs them only to compare
// aliases, and to estimate other steps and lookback deltas than the distributions were made for.
func (rd *Reader) needsCounts() bool {
	t := rd.Threshold
	return len(rd.columns) > 0 || t == nil || t.Steps.Step < minuteMillis || t.Range != downsample.DistributionLookback
}

// tally adds up weighted values. count and sum cover the results of a comparison, and total all of its inputs.
type tally struct{ total, count, sum float64 }

func (t *tally) add(values []weighted, c *plan.Threshold) {
	acc := *t // A local copy stays in registers.
	for _, w := range values {
		acc.total += w.n
		if v, ok := c.Apply(w.v); ok && w.n > 0 {
			acc.count += w.n
			acc.sum += w.n * v
		}
	}
	*t = acc
}

// tallyDay returns the number of subquery steps with a result within a day's span, and the sum of those results.
func tallyDay(t *plan.Threshold, ds *distSeries, end int64, day []distDay) (count, sum float64) {
	var minutes, samples tally
	for _, d := range day {
		if d.isMidnight() {
			continue
		}
		minutes.add(ds.values[d.from:d.to], t)
		if len(ds.counts) > 0 {
			samples.add(ds.counts[d.from:d.to], t)
		}
	}
	if minutes.total == 0 {
		return 0, 0
	}
	// Scale the minutes to other steps and lookback deltas. For the defaults, steps is minutes.total.
	from, to := span(end, day)
	step := t.Steps.Step
	length := float64(to-from) / minuteMillis
	steps := minutes.total
	// t.Range is the query's lookback delta. If it is not the default, needsCounts has made sure that samples is set.
	if lookback := float64(t.Range) / minuteMillis; lookback != lookbackSteps {
		// The lookback delta matters only if samples are further apart than it or than the default. A sample gets at
		// most 5 minutes, so a mean above 4.5 is taken to show that the default has cut it off. Each sample then counts
		// for one lookback: 144 samples, 10m apart, have 720 minutes, but give 288 steps at 2m, and the whole span at
		// 15m.
		minutesPerSample := minutes.total / samples.total
		if minutesPerSample > min(lookback, lookbackSteps-0.5) {
			steps = min(lookback*samples.total, length)
		}
	}
	stepsInSpan := (downsample.IntervalEnd(to, step) - downsample.IntervalEnd(from, step)) / step
	steps *= float64(stepsInSpan) / length

	best := minutes
	if step < minuteMillis && samples.total > minutes.total && agree(t, minutes, samples) {
		best = samples // shorter steps also see the samples between the minutes
	}
	if best.count == 0 {
		return 0, 0
	}
	count = math.Round(best.count * steps / best.total)
	return count, best.sum * count / best.count
}

// agree reports whether the comparison holds for the same share of minutes as of samples, within four standard errors.
// Otherwise the scrape interval varied, and the samples misrepresent time.
func agree(threshold *plan.Threshold, minutes, samples tally) bool {
	share := func(t tally) float64 {
		if !threshold.ReturnBool { // a filter
			return t.count / t.total
		}
		return t.sum / t.total
	}
	p := share(samples)
	return math.Abs(share(minutes)-p) <= 4*math.Sqrt(p*(1-p)/minutes.total)
}

// weighted is a value and its number of samples or minutes.
type weighted struct{ v, n float64 }

// evalQuantile evaluates quantile_over_time on w.dist. It stops early if the query is canceled. The planner chooses
// distributions only for a constant quantile in [0, 1]; see plan.Scan.Quantile.
func (w *worker) evalQuantile(dst []stream.Point) []stream.Point {
	first, last := w.dist.first, w.dist.last
	if first > last {
		return dst
	}
	c := w.outer
	steps := c.Steps.Len()
	for step := c.Steps.Ceil(first + c.Offset); step < steps && w.ctx.Err() == nil; step++ {
		end := c.Steps.At(step) - c.Offset
		if end-c.Range >= last {
			break
		}
		if values := w.dist.collect(c.widen(end-c.Range, end)); len(values) > 0 {
			dst = append(dst, stream.Point{Step: step, V: weightedQuantile(c.Params[0], values)})
		}
	}
	return dst
}

// collect returns the values in (start, end]. The result is valid until the next call.
func (c *distSeries) collect(start, end int64) []weighted {
	c.inRange = c.inRange[:0]
	times := c.samples.Times
	first, _ := slices.BinarySearch(times, start+1)
	for i := first; i < len(times) && times[i] <= end; i++ {
		c.inRange = append(c.inRange, weighted{v: c.samples.At(i), n: 1})
	}
	i := sort.Search(len(c.days), func(i int) bool { return downsample.RowEnd(c.days[i].time) > start })
	for ; i < len(c.days) && downsample.RowEnd(c.days[i].time) <= end; i++ {
		c.inRange = append(c.inRange, c.values[c.days[i].from:c.days[i].to]...)
	}
	return c.inRange
}

// weightedQuantile returns the q-quantile, interpolating linearly between values.
// A value with weight n occupies n ranks: for 10 with weight 3 and 20 with weight 1, ranks 0 to 2 are 10, and 3 is 20.
func weightedQuantile(q float64, values []weighted) float64 {
	total := 0.0
	sorted := true // A single day is already sorted.
	for i, w := range values {
		total += w.n
		sorted = sorted && (i == 0 || values[i-1].v <= w.v)
	}
	if !sorted {
		// NaN sorts first, as in the engine.
		slices.SortFunc(values, func(a, b weighted) int { return cmp.Compare(a.v, b.v) })
	}

	rank := q * (total - 1)
	low := math.Floor(rank)
	frac := rank - low
	// Find the value at rank low. Search from the top, since high quantiles are the most common.
	i := len(values) - 1
	below := total - values[i].n // the total weight of values[:i]
	for i > 0 && below > low {
		i--
		below -= values[i].n
	}
	if frac == 0 {
		return values[i].v
	}
	next := values[i].v // the value at rank low+1
	if i+1 < len(values) && low+1 >= below+values[i].n {
		next = values[i+1].v
	}
	return values[i].v*(1-frac) + next*frac
}
