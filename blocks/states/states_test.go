package states_test

import (
	"bytes"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/states"
)

const (
	second  = 1000
	minute  = 60 * second
	instant = encoding.InstantInterval
	day     = encoding.LastInstant * instant
	from    = 20_000 * day // The start of the block.
)

// series has float samples, at times since the start of the block.
type series struct {
	times  []int64
	values []float64
}

// scraped returns a series with a sample at start, and then at each interval before end.
func scraped(start, end, interval int64, next func() float64) (s series) {
	for t := start; t < end; t += interval {
		s.times = append(s.times, t)
		s.values = append(s.values, next())
	}
	return s
}

// write returns the only part of a projection of the series, as package build would write it.
func write(t *testing.T, length int64, all []series) (states.Part, encoding.StateIndex) {
	return writeThrough(t, length, all, func(src encoding.StateSource) encoding.StateSource { return src })
}

// writeThrough is like write, but stores the states that wrap returns.
func writeThrough(
	t *testing.T, length int64, all []series, wrap func(encoding.StateSource) encoding.StateSource,
) (states.Part, encoding.StateIndex) {
	var file bytes.Buffer
	w := encoding.NewProjectionWriter(&file)
	b := states.NewBuilder(from, from+length)
	res := downsample.Resolution{Width: instant, BoundaryWidth: states.MaxBoundaryWidth}
	aggregator := downsample.Builder{Resolution: res, From: from, To: from + length}
	for row, s := range all {
		samples := downsample.Samples{Scale: encoding.FloatScale}
		for i, at := range s.times {
			samples.Times = append(samples.Times, from+at)
			samples.Values = append(samples.Values, int64(math.Float64bits(s.values[i])))
		}
		if samples.TryDecimals(); !aggregator.Build(&samples) {
			downsample.ToFloats(samples.Values, samples.Scale)
			samples.Scale = encoding.FloatScale
			aggregator.Build(&samples)
		}
		a := &aggregator.Aggregates
		w.AddSeries(uint32(row))
		for i, end := range a.Columns[encoding.Time] {
			if a.Columns[encoding.Stale][i] == 0 {
				w.AddValue(int((end-from)/instant), encoding.Float(a.Columns[encoding.Last][i], a.Scale))
			}
		}
		b.Add(states.Series{Aggregates: a, Boundary: &aggregator.Boundary, BoundaryWidth: res.BoundaryWidth})
	}
	w.EndPart(wrap(b.Finish()))
	w.End("m")
	require.NoError(t, w.Close())

	r := bytes.NewReader(file.Bytes())
	p, err := encoding.OpenProjection(r, r.Size())
	require.NoError(t, err)
	values, err := p.ReadIndex(r, "m")
	require.NoError(t, err)
	index, err := p.ReadStateIndex(r, "m")
	require.NoError(t, err)
	return states.Part{File: r, Values: &values[0], States: &index[0], From: from, To: from + length}, index
}

// summarize is the reference for a window (start, end], in Unix ms. magnitude bounds the rounding error of its sums.
func (s series) summarize(start, end int64) (sum downsample.Summary, magnitude float64) {
	first, _ := slices.BinarySearch(s.times, start-from+1)
	for i := first; i < len(s.times) && from+s.times[i] <= end; i++ {
		if !value.IsStaleNaN(s.values[i]) {
			sum.Merge(downsample.SampleSummary(from+s.times[i], s.values[i]))
			if v := math.Abs(s.values[i]); v <= math.MaxFloat64 {
				magnitude += v
			}
		}
	}
	return sum, magnitude
}

// randomSeries returns a series with jitter, gaps and stale markers, whose samples often fall on or next to instants.
func randomSeries(rng *rand.Rand, length, interval int64, next func() float64) series {
	start := max(0, rng.Int64N(length+length/4)-length/2)
	if rng.IntN(2) == 0 {
		start = start/interval*interval + rng.Int64N(2)*(interval-1)
	}
	jitter := []int64{1, 1, 3, interval / 2}[rng.IntN(4)]
	var s series
	for at, end := start, min(length, start+1+rng.Int64N(length)); at < end; at += interval {
		v := next()
		switch rng.IntN(300) {
		case 0:
			at += interval * rng.Int64N(40)
			continue
		case 1, 2, 3:
			v = math.Float64frombits(value.StaleNaN)
		}
		if t := at + rng.Int64N(jitter); t < length {
			s.times = append(s.times, t)
			s.values = append(s.values, v)
		}
	}
	return s
}

// valueKinds returns generators of values, by name. Each call starts a new series.
func valueKinds(rng *rand.Rand) map[string]func() func() float64 {
	counter := func(first float64, step func() float64) func() func() float64 {
		return func() func() float64 {
			v := first
			return func() float64 {
				if v += step(); rng.IntN(200) == 0 {
					v = step()
				}
				return v
			}
		}
	}
	gauge := func(next func() float64) func() func() float64 { return func() func() float64 { return next } }
	special := []float64{math.NaN(), math.Inf(1), math.Inf(-1), math.Copysign(0, -1), 5e-324, 1 << 63, -1e17}
	return map[string]func() func() float64{
		"constant":       gauge(func() float64 { return 81_559 }),
		"percent":        gauge(func() float64 { return float64(rng.IntN(101)) }),
		"signed decimal": gauge(func() float64 { return float64(rng.IntN(2e6)-1e6) / 1000 }),
		"float":          gauge(rng.NormFloat64),
		"overflowing":    gauge(func() float64 { return 1e16 + float64(2*rng.IntN(100)) }),
		"special": gauge(func() float64 {
			if i := rng.IntN(300); i < len(special) {
				return special[i]
			}
			return float64(rng.IntN(10))
		}),
		"counter":       counter(1e12, func() float64 { return float64(rng.IntN(1e7)) }),
		"large counter": counter(1e18, func() float64 { return float64(rng.IntN(1e9)) }),
		"float counter": counter(0, rng.Float64),
	}
}

func requireClose(t *testing.T, want, got, magnitude float64, what ...any) {
	isClose := want == got || (math.IsNaN(want) && math.IsNaN(got)) || math.Abs(want-got) <= 1e-13*magnitude
	if !isClose {
		t.Fatalf("%v: got %v, want %v", what, got, want)
	}
}

// open selects all series of a part, and numbers them in the order in which they were added.
func open(t *testing.T, r *states.Reader, part states.Part, needs states.Needs) {
	numbers, err := r.Open(part, needs, part.From-1, part.To)
	require.NoError(t, err)
	for series, number := range numbers {
		if number != states.Excluded {
			numbers[series] = uint32(series)
		}
	}
	r.Select(numbers)
}

// checkWindow compares the summaries of all series with the reference, and returns their number.
func checkWindow(t *testing.T, r *states.Reader, needs states.Needs, all []series, start, end int64) (n int) {
	require.NoError(t, r.Load(start, end))
	got := make([]downsample.Summary, len(all))
	r.Summarize(func(numbers []uint32, summaries []downsample.Summary) {
		for i, series := range numbers {
			got[series] = summaries[i]
			n++
		}
	})
	for i, s := range all {
		want, magnitude := s.summarize(start, end)
		check := func(field string, want, got, magnitude float64) {
			requireClose(t, want, got, magnitude, field, "of series", i, "in", start-from, end-from, needs)
		}
		check("count", want.Count, got[i].Count, 0)
		if needs.Sum {
			check("sum", want.Sum, got[i].Sum, magnitude)
		}
		if needs.Last || needs.First {
			check("last", want.Last, got[i].Last, 0)
			check("last time", float64(want.LastTime), float64(got[i].LastTime), 0)
		}
		if needs.First {
			check("first", want.First, got[i].First, 0)
			check("first time", float64(want.FirstTime), float64(got[i].FirstTime), 0)
			check("correction", want.Correction, got[i].Correction, magnitude)
		}
	}
	return n
}

func TestSummariesEqualThoseOfSamples(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 104))
	kinds := valueKinds(rng)
	var r states.Reader // It is reused, as in a query.
	for name, kind := range kinds {
		t.Run(name, func(t *testing.T) {
			for _, interval := range []int64{7 * second, 30 * second, minute, 11 * minute} {
				length := []int64{day, day / 12}[rng.IntN(2)]
				all := []series{{times: []int64{0}, values: []float64{math.Float64frombits(value.StaleNaN)}}}
				for range 7 { // Few enough that the part keeps all columns.
					all = append(all, randomSeries(rng, length, interval, kind()))
				}
				all = slices.DeleteFunc(all, func(s series) bool { return len(s.times) == 0 })
				part, index := write(t, length, all)

				summaries := 0
				for _, width := range []int64{0, 1, 15 * second, 30 * second, minute} {
					for _, needs := range []states.Needs{{}, {Sum: true}, {Last: true}, {First: true}} {
						if needs.BoundaryWidth = width; !needs.AreMetBy(index) {
							isDense := interval < minute && width > 30*second
							require.True(t, isDense, "%+v at %d ms", needs, interval)
							continue
						}
						open(t, &r, part, needs)
						for range 60 {
							end := from + (rng.Int64N(length/instant+8)-3)*instant
							intervals := []int64{0, 1, 1, 6, 24, 288}[rng.IntN(6)]
							start := end - intervals*instant - width
							summaries += checkWindow(t, &r, needs, all, start, end)
						}
					}
				}
				require.Positive(t, summaries)
			}
		})
	}
}

// With thousands of series, an instant starts and ends within the batches that a page is decoded in.
func TestLargePart(t *testing.T) {
	const length = day / 6
	rng := rand.New(rand.NewPCG(2, 104))
	kind := valueKinds(rng)["counter"]
	var all []series
	for len(all) < 1500 {
		if s := randomSeries(rng, length, 20*second, kind()); len(s.times) > 0 {
			all = append(all, s)
		}
	}
	part, index := write(t, length, all)
	needs := states.Needs{First: true, BoundaryWidth: 30 * second}
	require.True(t, needs.AreMetBy(index))
	var r states.Reader
	open(t, &r, part, needs)
	for _, i := range rng.Perm(length/instant + 2) {
		end := from + int64(i)*instant
		checkWindow(t, &r, needs, all, end-24*instant-needs.BoundaryWidth, end)
	}
}

func TestColumnsOfPart(t *testing.T) {
	rng := rand.New(rand.NewPCG(3, 104))
	fleet := func(interval int64, newSeries func() func() float64) (all []series) {
		for range 100 {
			all = append(all, scraped(1, day, interval, newSeries()))
		}
		return all
	}
	counter := func() func() float64 {
		v := 0.
		return func() float64 {
			v += float64(rng.IntN(100))
			return v
		}
	}
	withValue := func(all []series, v float64) []series {
		all[7].values[100] = v
		return all
	}
	kinds := valueKinds(rng)
	type columns struct{ counts, sums, firsts, wideBoundary bool }
	for name, c := range map[string]struct {
		series []series
		want   columns
	}{
		"gauge":              {fleet(30*second, kinds["percent"]), columns{true, true, false, false}},
		"counter":            {fleet(30*second, counter), columns{true, false, true, false}},
		"idle counter":       {fleet(30*second, kinds["constant"]), columns{true, true, true, false}},
		"scraped per minute": {fleet(minute, counter), columns{true, false, true, true}},
		"scraped per 5m":     {fleet(5*minute, kinds["percent"]), columns{true, true, false, true}},
		"scraped per 10m":    {fleet(10*minute, kinds["percent"]), columns{}},
		"floats":             {fleet(minute, kinds["float"]), columns{true, false, false, true}},
		"one NaN":            {withValue(fleet(minute, kinds["percent"]), math.NaN()), columns{true, true, false, true}},
		"one huge value":     {withValue(fleet(minute, kinds["constant"]), 1e300), columns{true, false, false, true}},
	} {
		t.Run(name, func(t *testing.T) {
			_, index := write(t, day, c.series)
			require.Equal(t, c.want, columns{
				counts:       states.Needs{}.AreMetBy(index),
				sums:         states.Needs{Sum: true}.AreMetBy(index),
				firsts:       states.Needs{First: true}.AreMetBy(index),
				wideBoundary: states.Needs{BoundaryWidth: minute}.AreMetBy(index),
			})
		})
	}
}

// damagedSource replaces, or else drops, a random value in every thirtieth column.
type damagedSource struct {
	encoding.StateSource
	rng *rand.Rand
}

func (s damagedSource) damage(column []int64) []int64 {
	if len(column) == 0 || s.rng.IntN(30) > 0 {
		return column
	}
	if s.rng.IntN(4) == 0 {
		return column[:len(column)-1]
	}
	column[s.rng.IntN(len(column))] = []int64{-7, 0, 1 << 20, 1 << 32, math.MaxInt64}[s.rng.IntN(5)]
	return column
}

func (s damagedSource) Header() [][]int64 {
	header := s.StateSource.Header()
	for c := range header {
		header[c] = s.damage(header[c])
	}
	return header
}

func (s damagedSource) AppendColumn(dst []int64, column, instant int) []int64 {
	return append(dst, s.damage(s.StateSource.AppendColumn(nil, column, instant))...)
}

// Checksums find damage to a file, so only a faulty writer can cause this.
func TestMalformedStatesDoNotPanic(t *testing.T) {
	const length = 12 * instant
	rng := rand.New(rand.NewPCG(1, 2))
	next := func() float64 { return float64(rng.IntN(100)) }
	all := []series{scraped(0, length, 15_000, next), scraped(instant, length/2, 15_000, next)}
	needs := states.Needs{Sum: true, First: true, BoundaryWidth: 30_000}
	var r states.Reader
	rejected := 0
	for range 300 {
		part, _ := writeThrough(t, length, all, func(src encoding.StateSource) encoding.StateSource {
			return damagedSource{src, rng}
		})
		numbers, err := r.Open(part, needs, from-instant, from+2*length)
		if err == nil {
			r.Select(numbers)
		}
		for end := int64(from); err == nil && end <= from+length+instant; end += instant {
			if err = r.Load(end-instant-needs.BoundaryWidth, end); err == nil {
				r.Summarize(func([]uint32, []downsample.Summary) {})
			}
		}
		if err != nil {
			rejected++
		}
	}
	require.Positive(t, rejected)
}
