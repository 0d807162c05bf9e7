package source

import (
	"cmp"
	"math"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/tsdb/index"
)

// HeadStats describes the series that ingesters have in memory. Unlike tsdb.Stats, those of several can be merged.
type HeadStats struct {
	Series, Chunks   uint64
	MinTime, MaxTime int64 // In Unix milliseconds.

	Metrics Counts              // Series by metric name.
	Active  Counts              // Those of Metrics that are not stale, and have a recent sample.
	Pairs   Counts              // Series by "name=value".
	Bytes   Counts              // Memory by label name.
	Values  map[string]Distinct // By label name.

	Truncated bool // Metrics or Pairs lack some entries, but none of the MaxStats largest.
	Estimated bool // Some numbers are not exact.
}

// MaxStats is the most entries of a statistic that can be requested, as in Prometheus.
const MaxStats = 10_000

// NewHeadStats returns the statistics of no series.
func NewHeadStats() *HeadStats {
	return &HeadStats{
		MinTime: math.MaxInt64, MaxTime: math.MinInt64,
		Metrics: Counts{}, Active: Counts{}, Pairs: Counts{}, Bytes: Counts{}, Values: map[string]Distinct{},
	}
}

// MergeHeadStats combines heads that have the given number of replicas of each series, on average.
func MergeHeadStats(heads []*HeadStats, replicas float64) *HeadStats {
	all := NewHeadStats()
	for _, h := range heads {
		all.Series += h.Series
		all.Chunks += h.Chunks
		all.MinTime = min(all.MinTime, h.MinTime)
		all.MaxTime = max(all.MaxTime, h.MaxTime)
		all.Metrics.add(h.Metrics)
		all.Active.add(h.Active)
		all.Pairs.add(h.Pairs)
		all.Bytes.add(h.Bytes)
		for name, values := range h.Values {
			all.Values[name] = all.Values[name].union(values)
			all.Estimated = all.Estimated || all.Values[name].Count > maxHashes
		}
		all.Estimated = all.Estimated || h.Truncated
	}
	all.Estimated = all.Estimated && len(heads) > 1 // Truncated lists and sketches lose accuracy only in a merge.

	divide := func(n uint64) uint64 { return uint64(math.Ceil(float64(n) / replicas)) }
	all.Series = divide(all.Series)
	all.Chunks = divide(all.Chunks)
	for _, counts := range []Counts{all.Metrics, all.Active, all.Pairs, all.Bytes} {
		for name, n := range counts {
			counts[name] = divide(n)
		}
	}
	return all
}

// Counts holds a number for each name.
type Counts map[string]uint64

func (c Counts) add(o Counts) {
	for name, n := range o {
		c[name] += n
	}
}

// Sorted returns the entries, largest first. Ties are ordered by name, so that all ingesters keep the same ones.
func (c Counts) Sorted() (stats []index.Stat) {
	for name, n := range c {
		stats = append(stats, index.Stat{Name: name, Count: n})
	}
	slices.SortFunc(stats, func(a, b index.Stat) int {
		return cmp.Or(cmp.Compare(b.Count, a.Count), cmp.Compare(a.Name, b.Name))
	})
	return stats
}

// Distinct counts a set of strings. It is a k-minimum-values sketch: the size of a union is exact up to maxHashes, and
// then has a standard error of 1/sqrt(maxHashes).
type Distinct struct {
	Count  uint64
	Hashes []uint64 // The smallest ones, sorted.
}

const maxHashes = 10_000

// NewDistinct counts values that have no duplicates.
func NewDistinct(values []string) Distinct {
	hashes := make([]uint64, len(values))
	for i, v := range values {
		hashes[i] = xxhash.Sum64String(v)
	}
	slices.Sort(hashes)
	return Distinct{Count: uint64(len(values)), Hashes: Truncate(hashes, maxHashes)}
}

func (d Distinct) union(o Distinct) Distinct {
	hashes := Union(d.Hashes, o.Hashes)
	// Each of these is a lower bound. If the sets are equal, as on replicas, it is exact however large they are.
	count := max(d.Count, o.Count, uint64(len(hashes)))
	if len(hashes) > maxHashes {
		// Hashes are uniform. If the smallest maxHashes span a quarter of the range, there are four times as many.
		estimate := maxHashes * math.MaxUint64 / float64(hashes[maxHashes])
		count = max(count, uint64(estimate))
	}
	return Distinct{Count: count, Hashes: Truncate(hashes, maxHashes)}
}
