// Package stream defines what flows between the operators of a query: series, one at a time, with lazy labels.
package stream

import (
	"github.com/prometheus/prometheus/model/histogram"

	"github.com/varvedb/varve/blocks/encoding"
)

// Point is a float value at a step. Step is an index into the evaluation timestamps.
type Point struct {
	Step int
	V    float64
}

// HPoint is a native histogram at a step. H may be shared, and must not be modified.
type HPoint struct {
	Step int
	H    *histogram.FloatHistogram
}

// Series is the value of an expression for one label set, at the steps where it has one.
//
// INVARIANT: A series has at least one point, and at most one per step. Both lists are sorted by step. The only
// exception is a partial aggregation, whose state takes several points per step; see exec.Execution.RunShard.
type Series struct {
	ID         encoding.ID // meaningful only if the stream has an IDScheme
	Labels     Labels
	Rank       int // see Schema.MaxRank
	Points     []Point
	Histograms []HPoint
}

// Iterator returns the next series, or nil at the end. The caller may modify the series and its points in place, and
// must copy whatever it needs after the next call. Labels can be copied by assignment.
type Iterator func() (*Series, error)

// Schema describes the series of a stream. It is known before any of them is read, and lets operators choose an
// algorithm and skip checks that cannot fail.
type Schema struct {
	// Has reports whether a series may have the label. It is safe for concurrent use.
	Has func(name string) bool
	// IDScheme, if not empty, promises that each part yields strictly increasing IDs, that an ID stands for all labels
	// but the metric name, and that no series has a type or unit label. Streams with equal schemes agree on the IDs and
	// on how they are divided into parts, so they can be merge-joined.
	IDScheme string
	// MixedMetadata is set if the series may differ in their name, type or unit. Dropping those can create duplicates.
	MixedMetadata bool
	// Fragmented is set if several series may have the same labels. They never have a step in common, so this matters
	// only to operators that look across steps.
	Fragmented bool
	// Histograms is set if there may be native histograms.
	Histograms bool
	// MaxRank bounds the ranks of the series, which start at 0. They carry the order that an expression defines, as sort
	// and or do, whatever the order in which the series are read. Lower ranks come first, and labels break ties.
	MaxRank int
}

// Stream is the output of an operator. Its parts can be read concurrently, and each can be opened only once.
type Stream struct {
	Schema
	Parts int
	Open  func(part int) Iterator
}
