package series

import (
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/model/value"
)

// Batch holds the data of one write request for one tenant. Entries are in request order and refer to ranges of the
// flat sample slices. Batches are reused across requests, so a callee must not retain any of their memory.
type Batch struct {
	Entries    []Entry
	Samples    []Sample
	Histograms []Histogram
	Exemplars  []Exemplar
	Metadata   []Metadata

	// HasGPUs says that the tenant has sent series of GPUs, maybe in other batches. An ingester of a cluster cannot always
	// tell, as other ingesters may have all of them.
	HasGPUs bool

	// LabelsOf builds the labels of an entry whose Labels field is nil. The result is valid until the next call. On an
	// ingester the result is nil if the distributor sent only the entry's Ref; see AppendResult.Unknown.
	LabelsOf func(i int) LabelBytes
}

// Entry is one series of a Batch. A series may appear in several entries, which is equivalent to a single entry with
// all of their samples.
type Entry struct {
	// Labels may be nil if assembling them is expensive, because an appender that recognizes Ref rarely needs them.
	// Use Batch.Labels to get them in either case.
	Labels LabelBytes
	// Ref is an input and an output of an append. On input it is the reference that the same appender previously
	// assigned to these labels, or zero. On output it is the reference to use next, or zero if the series was rejected.
	Ref Ref
	// Origin is a hash of the labels that the client sent if relabeling has changed them, and otherwise 0.
	// Ingesters use it to reject samples that would interleave two of the client's series in one stored series.
	Origin uint64

	Samples    Range // Indexes Batch.Samples.
	Histograms Range // Indexes Batch.Histograms.
	Exemplars  Range // Indexes Batch.Exemplars.
}

// Ref is an appender's reference to a series, which saves a lookup by labels. Epoch changes whenever the appender's IDs
// become invalid, such as on restart. Appenders ignore references from other epochs, so a stale ID cannot resolve to
// the wrong series.
type Ref struct {
	Epoch uint64
	ID    uint64
}

// Range is the half-open interval [From, To) of a slice.
type Range struct{ From, To uint32 }

// Len returns the number of elements in r.
func (r Range) Len() int { return int(r.To - r.From) }

// Sample is a float sample. Timestamps are in Unix milliseconds. ST is the start timestamp of a cumulative value, or 0
// if unknown.
type Sample struct {
	ST, T int64
	V     float64
}

// Histogram is a native histogram sample. Exactly one of H and FH is set, and the appender may retain it.
type Histogram struct {
	ST, T int64
	H     *histogram.Histogram
	FH    *histogram.FloatHistogram
}

// IsStale reports whether a sample, given as its histogram or else its float value, is a stale marker.
func IsStale(v float64, h *histogram.Histogram, fh *histogram.FloatHistogram) bool {
	switch {
	case h != nil:
		v = h.Sum
	case fh != nil:
		v = fh.Sum
	}
	return value.IsStaleNaN(v)
}

// Exemplar is an exemplar of a series. Labels is sorted and may be empty. T is in Unix milliseconds, or 0 if unknown.
type Exemplar struct {
	Labels LabelBytes
	T      int64
	V      float64
}

// Metadata describes a metric family. The appender may retain its strings.
type Metadata struct {
	Family string `json:"family"`
	metadata.Metadata
}

// MaxMetadataBytes limits the total Size of a tenant's metadata in each process.
const MaxMetadataBytes = 8 << 20

// Size approximates the memory of m and of its entry in a map, in bytes.
func (m *Metadata) Size() int64 {
	const overhead = 128
	return int64(overhead + len(m.Family) + len(m.Help) + len(m.Unit))
}

// Reset empties b for reuse. It clears all pointers so that a pooled batch does not keep an old request alive.
func (b *Batch) Reset() {
	clear(b.Entries)
	clear(b.Histograms)
	clear(b.Exemplars)
	clear(b.Metadata)
	b.Entries = b.Entries[:0]
	b.Samples = b.Samples[:0]
	b.Histograms = b.Histograms[:0]
	b.Exemplars = b.Exemplars[:0]
	b.Metadata = b.Metadata[:0]
	b.HasGPUs = false
	b.LabelsOf = nil
}

// Labels returns the labels of Entries[i]. The result is valid until the next call.
func (b *Batch) Labels(i int) LabelBytes {
	if ls := b.Entries[i].Labels; ls != nil {
		return ls
	}
	return b.LabelsOf(i)
}

// SamplesOf returns e's float samples.
func (b *Batch) SamplesOf(e *Entry) []Sample { return b.Samples[e.Samples.From:e.Samples.To] }

// HistogramsOf returns e's native histograms.
func (b *Batch) HistogramsOf(e *Entry) []Histogram {
	return b.Histograms[e.Histograms.From:e.Histograms.To]
}

// ExemplarsOf returns e's exemplars.
func (b *Batch) ExemplarsOf(e *Entry) []Exemplar {
	return b.Exemplars[e.Exemplars.From:e.Exemplars.To]
}
