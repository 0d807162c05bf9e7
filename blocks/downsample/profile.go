package downsample

import "github.com/varvedb/varve/blocks/encoding"

// Profile records the observed behavior of a metric. It is used instead of the declared type, which exporters often get
// wrong.
type Profile struct {
	samples, increases, decreases int

	scale       int // Scale of the decimal series.
	hasDecimals bool
}

// NormalizeScale converts a float series to the number of decimal places (scale) of the metric's other series, if that
// is lossless. Each scale has its own file, so a series with only a stale marker (a NaN) would otherwise add a file.
func (p *Profile) NormalizeScale(series *Samples) {
	if p.hasDecimals && series.Scale == encoding.FloatScale && toDecimals(series.Values, p.scale) {
		series.Scale = p.scale
	}
}

// Add records the samples of one series.
func (p *Profile) Add(series *Samples) {
	if series.Scale != encoding.FloatScale {
		p.scale = series.Scale
		p.hasDecimals = true
	}
	last := 0.
	hasLast := false
	for _, v := range series.Values {
		if IsStale(v, series.Scale) {
			continue
		}
		p.samples++
		f := encoding.Float(v, series.Scale)
		if hasLast {
			p.addTransition(last, f)
		}
		last = f
		hasLast = true
	}
}

// AddAggregates is like Add for the aggregates of a series, which may lack the column encoding.Resets.
func (p *Profile) AddAggregates(a *Aggregates) {
	last := 0.
	hasLast := false
	for i, count := range a.Columns[encoding.Count] {
		if count == 0 {
			continue
		}
		resets := 0
		if len(a.Columns[encoding.Resets]) > 0 {
			resets = int(a.Columns[encoding.Resets][i])
		}
		p.samples += int(count)
		p.decreases += resets
		p.increases += int(a.Columns[encoding.Changes][i]) - resets
		if hasLast {
			p.addTransition(last, encoding.Float(a.Columns[encoding.First][i], a.Scale))
		}
		last = encoding.Float(a.Columns[encoding.Last][i], a.Scale)
		hasLast = true
	}
}

func (p *Profile) addTransition(from, to float64) {
	switch {
	case to > from:
		p.increases++
	case to < from:
		p.decreases++
	}
}

// An event is frequent if it occurs in more than one in frequentEventRatio samples.
const frequentEventRatio = 50

// IsCounter reports whether values increase frequently and almost never decrease. The threshold is strict so as to
// exclude gauges that fill slowly and drain a few times a day, because counters get no value distribution.
func (p *Profile) IsCounter() bool {
	const increasesPerReset = 2000
	return p.increases > p.samples/frequentEventRatio && p.decreases < p.increases/increasesPerReset
}

// IsGauge reports whether values decrease frequently.
func (p *Profile) IsGauge() bool { return p.decreases > p.samples/frequentEventRatio }
