package block

// samplesPerAggregate is the number of raw samples that take as much space as one aggregate with its boundary samples.
// It is rough: docs/design/downsampling.md has measured sizes.
const samplesPerAggregate = 8

// negligibleAggregates is a number of aggregates that takes too little space to matter, whatever the samples take.
const negligibleAggregates = 1000

// IsTooSparse reports whether the aggregates of a raw block at a resolution (ms) would be larger than its samples, and
// not negligible.
func (m *Manifest) IsTooSparse(resolution int64) bool {
	rows := m.aggregateRows(resolution)
	return rows > negligibleAggregates && m.Samples < samplesPerAggregate*rows
}

// AggregateBytes estimates the size of the aggregates of a raw block at a resolution (ms).
func (m *Manifest) AggregateBytes(resolution int64) int64 {
	var pageBytes int64 // The rest of a file does not grow with its rows.
	for _, f := range m.Data {
		pageBytes += f.Bytes - f.FooterBytes
	}
	bytesPerSample := float64(pageBytes) / float64(max(1, m.Samples))
	return int64(bytesPerSample * samplesPerAggregate * float64(m.aggregateRows(resolution)))
}

// aggregateRows estimates the number of aggregates of a raw block. A series has one for its first sample, and one for
// each interval that begins before its last, unless that interval has no samples.
func (m *Manifest) aggregateRows(resolution int64) int64 {
	intervals := int64(m.Series) + m.EstimatedSeriesMillis()/resolution
	return min(intervals, m.Samples)
}

// EstimatedSeriesMillis returns the SeriesMillis of a raw block. Older frozen fixtures lack those. It then assumes
// scrapes every 30s or more often, so that retention rules are followed.
func (m *Manifest) EstimatedSeriesMillis() int64 {
	if m.SeriesMillis > 0 {
		return m.SeriesMillis
	}
	return min(int64(m.Series)*(m.To-m.From), m.Samples*30_000)
}
