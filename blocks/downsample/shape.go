package levels

import "github.com/varvedb/varve/blocks/columns"

// Shape is what the samples of a metric look like, whatever its type is said to be: exporters are often wrong about it.
type Shape struct {
	samples, impossible, rises, falls int

	scale    int  // of the series that are decimals
	decimals bool // there are such series
}

// Conform makes the values of a series decimals like those of the others, if they fit. A series that has nothing but a
// stale marker would need a file of its own.
func (s *Shape) Conform(of *Samples) {
	if s.decimals && of.Scale == columns.Floats && toDecimals(of.Values, s.scale) {
		of.Scale = s.scale
	}
}

// Add looks at the samples of a series.
func (s *Shape) Add(of *Samples, l Limits) {
	if of.Scale != columns.Floats {
		s.scale, s.decimals = of.Scale, true
	}
	allowed := l.In(of.Scale)
	last, any := 0., false
	for _, v := range of.Values {
		if IsMarker(v, of.Scale) {
			continue
		}
		s.samples++
		f := columns.Float(v, of.Scale)
		if !allowed(v) {
			if !isBlank(f) { // which says nothing about the limits
				s.impossible++
			}
			continue
		}
		switch {
		case !any:
		case f > last:
			s.rises++
		case f < last:
			s.falls++
		}
		last, any = f, true
	}
}

// LimitsAreWrong tells whether more than one reading in 1,000 is impossible.
func (s *Shape) LimitsAreWrong() bool { return s.impossible > s.samples/1000 }

// often is how many samples there are for one event that happens all the time.
const often = 50

// IsCounter tells whether the values rise all the time, and hardly ever fall. Nobody asks how often a counter had which
// value. A gauge that fills slowly and is emptied a few times a day is no counter.
func (s *Shape) IsCounter() bool { return s.rises > s.samples/often && s.falls < s.rises/2000 }

// IsGauge tells whether the values fall all the time.
func (s *Shape) IsGauge() bool { return s.falls > s.samples/often }
