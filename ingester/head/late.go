package head

import (
	"cmp"
	"math"
	"slices"
)

// lateSamples holds the late samples of a series until the next checkpoint, which encodes them in order. Encoding them
// as they arrive could give any number of overlapping chunks, all of which each search and each read would decode.
type lateSamples struct {
	sorted []Sample // Not empty.
	// scattered has the samples that belong too far from the end of sorted, by their timestamp. It is usually nil.
	scattered map[int64]Sample
	// free is a range after the last insertion in which the series has no samples, except in scattered. A backlog arrives
	// in order, so most of its samples fall into it.
	free Range
	// encodedUntil is the newest late sample that has been encoded ahead of the checkpoint, or math.MinInt64.
	encodedUntil int64
}

const (
	// maxLateShift is the most samples that an insertion into lateSamples.sorted may move.
	maxLateShift = 32
	// lateBatchSize is the number of samples from which a backlog that arrives in order is encoded, to save memory.
	lateBatchSize = 1024
)

// insertLate adds a late sample. The series must have no sample from that time until freeUntil, exclusive, except in
// lateSamples.scattered. This freeUntil is what Appender.store has determined for the sample, not the method of that
// name. The caller must hold s.mu.
func (s *Series) insertLate(sample *Sample, freeUntil, chunkRange int64) {
	if s.late() == nil {
		s.needExtra().late = &lateSamples{encodedUntil: math.MinInt64}
	}
	l := s.late()
	if len(l.sorted) >= lateBatchSize && l.inOrderWith(sample.T) {
		s.buf.appendClosed(encodeSamples(nil, l.sorted, chunkRange))
		*l = lateSamples{encodedUntil: l.newest()}
	}
	l.insert(sample.clone())
	// appendInOrder does not update late.free, so the range must not extend past pace.Last.
	l.free = Range{sample.T + 1, min(freeUntil-1, s.pace.Last)}
	s.pace.Forget(sample.T)
}

// inOrderWith reports whether chunks of the samples would follow the chunks encoded before, and precede a sample at t.
func (l *lateSamples) inOrderWith(t int64) bool {
	return l.scattered == nil && l.encodedUntil < l.sorted[0].T && l.newest() < t
}

func (l *lateSamples) newest() int64 { return l.sorted[len(l.sorted)-1].T }

func (l *lateSamples) insert(sample Sample) {
	if i := l.search(sample.T); len(l.sorted)-i <= maxLateShift {
		l.sorted = slices.Insert(l.sorted, i, sample)
		return
	}
	if l.scattered == nil {
		l.scattered = map[int64]Sample{}
	}
	l.scattered[sample.T] = sample
}

// search returns the index of the first sample in sorted that is at or after t.
func (l *lateSamples) search(t int64) int {
	i, _ := slices.BinarySearchFunc(l.sorted, t, func(s Sample, t int64) int { return cmp.Compare(s.T, t) })
	return i
}

// knownFree reports whether the series is known to have no sample at t. l may be nil.
func (l *lateSamples) knownFree(t int64) bool {
	if l == nil || !l.free.contains(t) {
		return false
	}
	_, found := l.scattered[t]
	return !found
}

// overlaps reports whether there is a sample in r. l may be nil.
func (l *lateSamples) overlaps(r Range) bool {
	if l == nil {
		return false
	}
	if i := l.search(r.Min); i < len(l.sorted) && r.contains(l.sorted[i].T) {
		return true
	}
	for t := range l.scattered {
		if r.contains(t) {
			return true
		}
	}
	return false
}

// within returns a sorted copy of the samples in r. l may be nil.
func (l *lateSamples) within(r Range) []Sample {
	if l == nil || r.Empty() {
		return nil
	}
	end := len(l.sorted)
	if r.Max < math.MaxInt64 {
		end = l.search(r.Max + 1)
	}
	return l.addScattered(slices.Clone(l.sorted[l.search(r.Min):end]), r)
}

// addScattered adds the scattered samples in r to a sorted list of samples, and keeps the list sorted.
func (l *lateSamples) addScattered(sorted []Sample, r Range) []Sample {
	if l.scattered == nil {
		return sorted
	}
	for t, sample := range l.scattered {
		if r.contains(t) {
			sorted = append(sorted, sample)
		}
	}
	slices.SortFunc(sorted, func(a, b Sample) int { return cmp.Compare(a.T, b.T) })
	return sorted
}
