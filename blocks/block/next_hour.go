package block

import (
	"time"

	"github.com/oklog/ulid/v2"
)

// HA deduplication selects a replica for each hour. If it switches at the end of a block, it may drop the last samples
// before that, so that a counter does not seem to decrease. The hour that follows a block is thus one of its inputs.

// HourFrom returns the hour that starts at t, in Unix milliseconds.
func HourFrom(t int64) TimeRange { return TimeRange{t, t + time.Hour.Milliseconds()} }

// SourcesAt returns the sources (the IDs of uploads and applied tombstones) of a raw block that may have changed the
// hour from t. t must start a base range, the time range of an ingester's block. A manifest tracks only its first hour
// separately, in OpeningSources, where nil means all. For a later hour, the result is all of Manifest.Sources.
func (m *Manifest) SourcesAt(t int64) []ulid.ULID {
	switch {
	case t < m.From || t >= m.To || !m.MayHaveSamples(HourFrom(t)):
		return nil
	case t == m.From && m.OpeningSources != nil:
		return m.OpeningSources
	}
	return m.Sources
}
