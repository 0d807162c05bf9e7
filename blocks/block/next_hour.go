package block

import (
	"time"

	"github.com/oklog/ulid/v2"
)

// HA deduplication selects a replica for each hour. If it switches at the end of a block, it may drop the last samples
// before that, so that a counter does not seem to decrease. The hour that follows a block is thus one of its inputs.

// HourFrom returns the hour that starts at t, in Unix milliseconds.
func HourFrom(t int64) TimeRange { return TimeRange{t, t + time.Hour.Milliseconds()} }

// SourceSubset is a subset of a block's sources. Make one with [AllSources] or [OnlySources], and read it with Of.
//
// A manifest omits the subset of all sources, and stores any other as a list, even if that is empty.
type SourceSubset []ulid.ULID

// AllSources returns the subset that has every source. It is the zero value.
func AllSources() SourceSubset { return nil }

// OnlySources returns the subset that has just the given sorted sources, which may be none.
func OnlySources(ids []ulid.ULID) SourceSubset { return append(SourceSubset{}, ids...) }

// Of returns the members of the subset, given all sources of the block.
func (s SourceSubset) Of(all []ulid.ULID) []ulid.ULID {
	if s == nil {
		return all
	}
	return s
}

// SourcesAt returns the sources of a raw block that may have changed the hour from t, which must start a base range.
// A manifest tracks only its first hour separately, so for a later hour, the result is all of [Manifest.Sources].
func (m *Manifest) SourcesAt(t int64) []ulid.ULID {
	switch {
	case t < m.From || t >= m.To || !m.MayHaveSamples(HourFrom(t)):
		return nil
	case t == m.From:
		return m.OpeningSources.Of(m.Sources)
	}
	return m.Sources
}
