package pushdown

import (
	"cmp"
	"math"
	"slices"
	"sort"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/querier/plan"
)

// A value distribution counts how often a series had each value on one day. Distributions serve quantiles and threshold
// scans such as sum_over_time((util < bool 5)[30d:1m]).

// distSeries holds a series as daily distributions where the plan uses them, and as raw samples elsewhere.
type distSeries struct {
	samples samples
	days    []distDay               // sorted by time
	values  []weighted              // all days' values; see distDay.from
	buf     downsample.Distribution // read buffer
}

// distDay is one day's distribution for one file and scrape interval. Backfilled samples may have a different interval.
type distDay struct {
	time     int64 // end of the day, or 1 ms into it for the separate row of a sample exactly at midnight
	interval int64 // scrape interval, ms
	samples  int64
	row      uint32 // series table row, which identifies the HA replica
	from, to int    // range in distSeries.values
}

// add appends the rows in c.buf. duplicates holds, by end of day, the number of samples that another alias also covers.
// Their values are unknown, so all counts of that day are reduced proportionally.
func (c *distSeries) add(row uint32, duplicates map[int64]int64) {
	rows := &c.buf
	start, ends, scale := len(c.values), rows.Ends, rows.Scale
	c.values = slices.Grow(c.values, len(ends))[:start+len(ends)]
	to, values, counts := c.values[start:], rows.Values[:len(ends)], rows.Counts[:len(ends)]
	for i := 0; i < len(ends); {
		day, n := distDay{time: ends[i], interval: rows.Intervals[i], row: row, from: start + i}, int64(0)
		for ; i < len(ends) && ends[i] == day.time && rows.Intervals[i] == day.interval; i++ {
			to[i] = weighted{encoding.Float(values[i], scale), float64(counts[i])}
			n += counts[i]
		}
		day.to, day.samples = start+i, n
		dropped := duplicates[downsample.RowEnd(day.time)]
		for k := day.from; dropped > 0 && k < day.to; k++ {
			c.values[k].n *= float64(n-dropped) / float64(n)
		}
		if dropped < n {
			c.days = append(c.days, day)
		}
	}
}

func (w *worker) loadDist(rows []rowRange) error {
	c := &w.dist
	c.samples.reset(0)
	c.days, c.values = c.days[:0], c.values[:0]
	err := forEachRange(rows, w.loadDistRange)
	slices.SortFunc(c.days, func(a, b distDay) int { return cmp.Compare(a.time, b.time) })
	return err
}

func (w *worker) loadDistRange(rows []rowRange) error {
	if !w.e.isDownsampled(rows[0]) {
		return w.loadDistSamples(rows)
	}
	p, start := w.e.sources[rows[0].Source].Range(), len(w.dist.days)
	w.aggregates.reset(p.Columns)
	if err := w.loadDownsampled(rows); err != nil { // called only to fill w.outOfRange and w.duplicates
		return err
	}
	for _, s := range rows {
		if src := w.e.sources[s.Source]; src.RowType == encoding.DistributionRows {
			subquery := w.e.Scans[0].Inner != nil
			if err := w.cursor(s).Distribution(s, w.mint, w.maxt, subquery, &w.dist.buf); err != nil {
				return err
			}
			w.dist.add(s.Row, w.duplicates[src.Metric])
		}
	}
	if p.HAReplicas {
		w.dist.days = append(w.dist.days[:start], dedupDays(w.dist.days[start:])...)
	}
	return nil
}

// loadDistSamples reads raw samples, dropping out-of-range values as downsampling does.
func (w *worker) loadDistSamples(rows []rowRange) error {
	if err := w.load(rows); err != nil {
		return err
	}
	buf, to := &w.samples, &w.dist.samples
	start, allowed := len(to.Values), w.validRange.Predicate(buf.Scale)
	for i, v := range buf.Values {
		if downsample.IsStale(v, buf.Scale) || allowed(v) {
			to.Times, to.Values = append(to.Times, buf.Times[i]), append(to.Values, v)
		} else {
			w.outOfRange++
		}
	}
	to.MergeTail(start, buf.Scale)
	return nil
}

// evalDist evaluates all scans on the loaded series.
func (w *worker) evalDist(s rowRange) error {
	return w.evalScans(s, func(r *result, emit emitFunc) {
		r.call.annos = nil
		if q, ok := r.Quantile(); ok {
			r.call.evalQuantile(q, &w.dist, emit)
		} else {
			r.call.evalThreshold(&w.dist, w.e.Ranges, emit)
		}
	}, func() {})
}

var countAndSum = []encoding.Column{encoding.Count, encoding.Sum}

// evalThreshold computes the time spent above or below a threshold.
func (c *call) evalThreshold(ds *distSeries, ranges []scan.Range, emit emitFunc) {
	c.subquery.reset(0)
	if len(ds.samples.Times) > 0 {
		c.inner.evalSamples(&ds.samples, func(step int, v float64) {
			t := c.inner.steps.At(step)
			// Skip steps on days that have a distribution. Lookback can carry a raw sample there, counting them twice.
			if p := rangeAt(ranges, t); p == nil || !p.Distributions {
				c.addStep(step, v)
			}
		})
	}
	c.subquery.Scale = encoding.FloatScale
	w := &c.subqueryAggs
	w.reset(countAndSum)
	next := 0
	stepsUntil := func(t int64) {
		n := sort.Search(len(c.subquery.Times), func(i int) bool { return c.subquery.Times[i] > t })
		if n > next {
			steps := downsample.Samples{
				Times: c.subquery.Times[next:n], Values: c.subquery.Values[next:n], Scale: encoding.FloatScale,
			}
			w.addSamples(&steps, downsample.Unbounded)
			next = n
		}
	}
	for days := ds.days; len(days) > 0; {
		end, n := downsample.IntervalEnd(days[0].time, plan.DayMillis), 1 // a midnight sample counts toward the new day
		for n < len(days) && days[n].time <= end {
			n++
		}
		stepsUntil(end - plan.DayMillis)
		c.addDay(c.tallyDay(ds, days[:n]), end)
		days = days[n:]
	}
	stepsUntil(math.MaxInt64)
	c.overAggregates(w, emit)
}

// tally holds the number of subquery steps with a value in one day, and the sum of those values.
type tally struct{ steps, sum float64 }

func (c *call) tallyDay(ds *distSeries, days []distDay) (t tally) {
	for _, day := range days {
		var samples tally
		for _, w := range ds.values[day.from:day.to] {
			if v, ok := c.inner.scan.Comparison.Apply(w.v); ok {
				samples.steps, samples.sum = samples.steps+w.n, samples.sum+w.n*v
			}
		}
		stepsPerSample := float64(day.interval) / float64(c.inner.steps.Step)
		t = tally{t.steps + samples.steps*stepsPerSample, t.sum + samples.sum*stepsPerSample}
	}
	return t
}

// addDay appends a day to the subquery's aggregates.
func (c *call) addDay(t tally, end int64) {
	steps, sum := t.steps, t.sum
	count := math.Ceil(steps) // steps may be fractional; sum_over_time only needs the count to be nonzero
	if c.scan.Call.Func.Name != "sum_over_time" {
		count = math.RoundToEven(steps)
		sum = sum / steps * count
	}
	if w := &c.subqueryAggs; count > 0 {
		w.Columns[encoding.Time], w.starts = append(w.Columns[encoding.Time], end), append(w.starts, end-plan.DayMillis)
		w.Columns[encoding.Count] = append(w.Columns[encoding.Count], int64(count))
		w.Columns[encoding.Sum] = append(w.Columns[encoding.Sum], int64(math.Float64bits(sum)))
	}
}

// weighted is a value and its sample count.
type weighted struct{ v, n float64 }

// bounds returns an interval that contains all samples.
func (c *distSeries) bounds() (first, last int64) {
	first, last = math.MaxInt64, math.MinInt64
	if times := c.samples.Times; len(times) > 0 {
		first, last = times[0], times[len(times)-1]
	}
	if n := len(c.days); n > 0 {
		first, last = min(first, c.days[0].time-plan.DayMillis+1), max(last, c.days[n-1].time)
	}
	return first, last
}

func (c *call) evalQuantile(q float64, ds *distSeries, emit emitFunc) {
	first, last := ds.bounds()
	if first > last {
		return
	}
	for step, steps := c.steps.Ceil(first+c.scan.Offset), c.steps.Len(); step < steps; step++ {
		end := c.steps.At(step) - c.scan.Offset
		if end-c.scan.Range >= last {
			return
		}
		if c.collect(ds, end-c.scan.Range, end); len(c.weighted) == 0 {
			continue
		}
		v, ok := weightedQuantile(q, c.weighted), true
		if c.scan.Comparison != nil {
			v, ok = c.scan.Comparison.Apply(v)
		}
		if ok {
			emit(step, v)
		}
	}
}

// collect gathers the values in (start, end] into c.weighted.
func (c *call) collect(ds *distSeries, start, end int64) {
	c.weighted = c.weighted[:0]
	start, end = c.aggEval.roundRange(start, end)
	times := ds.samples.Times
	for i, _ := slices.BinarySearch(times, start+1); i < len(times) && times[i] <= end; i++ {
		c.weighted = append(c.weighted, weighted{ds.samples.At(i), 1})
	}
	i := sort.Search(len(ds.days), func(i int) bool { return downsample.RowEnd(ds.days[i].time) > start })
	for ; i < len(ds.days) && downsample.RowEnd(ds.days[i].time) <= end; i++ {
		c.weighted = append(c.weighted, ds.values[ds.days[i].from:ds.days[i].to]...)
	}
}

// weightedQuantile returns the q-quantile, interpolating linearly between values.
func weightedQuantile(q float64, values []weighted) float64 {
	total, sorted := 0., true // a single day is already sorted
	for i, w := range values {
		total, sorted = total+w.n, sorted && (i == 0 || values[i-1].v <= w.v)
	}
	if !sorted {
		// NaN sorts first, as in the engine.
		slices.SortFunc(values, func(a, b weighted) int { return cmp.Compare(a.v, b.v) })
	}
	rank := q * (total - 1)
	low, frac := math.Floor(rank), rank-math.Floor(rank)
	// Search from the top, since high quantiles are the most common.
	i, below := len(values)-1, total-values[len(values)-1].n
	for ; i > 0 && below > low; below -= values[i].n {
		i--
	}
	next := values[i].v
	if frac == 0 {
		return next
	}
	if i+1 < len(values) && low+1 >= below+values[i].n {
		next = values[i+1].v
	}
	return values[i].v*(1-frac) + next*frac
}
