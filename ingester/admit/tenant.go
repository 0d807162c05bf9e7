package admit

import "time"

// Thresholds on the number of series, as multiples of the series limit.
const (
	metricFactor   = 0.5  // The cap of one priority metric.
	classFactor    = 1.5  // What the priority metrics of one class share.
	smallFactor    = 0.01 // The size up to which a Result needs no room.
	gainedFactor   = 2.0  // The limit for a Gained slot.
	evictFactor    = 1.5  // Inactive series are evicted from a head of this size.
	oversizeFactor = 2.0  // New series wait for that eviction.
)

// Thresholds on the number of distinct label names. Each takes about as much memory as a series, and is listed in the
// manifest of its block.
const (
	MaxLabelNames      = 20_000 // For an ordinary series.
	priorityLabelNames = 24_000 // For a priority metric.
	metricLabelNames   = 500    // The cap of one priority metric.
)

// Tenant describes what a tenant's head holds.
type Tenant struct {
	MaxSeries float64 // The series limit as it applies to this head, or 0.
	Series    int     // Active and inactive.
	Active    int     // Without the stale series, and without the idle ones if IdleCounted is set.

	IdleCounted  bool
	OversizedFor time.Duration // For how long Oversized has refused series.
	LabelNames   int
	Bytes        int64              // The tenant's memory.
	Priority     map[string]Holding // By name, for each priority metric in the head.
	Allowances   Holding            // The part of the inputs that is in the allowances of GPUs; see DecideAllowance.
}

// Holding is what the active and inactive series of one metric take.
type Holding struct {
	Class      Class
	Series     int
	Bytes      int64
	LabelNames int // The names that were new to the head when these series entered it.
}

// AtLimit reports whether the active series have reached the series limit.
func (t Tenant) AtLimit() bool { return t.reaches(t.Active, 1) }

// Oversized reports whether the head has so many series that inactive ones must be evicted before it grows.
func (t Tenant) Oversized() bool { return t.reaches(t.Series, oversizeFactor) }

// NeedsEviction reports whether inactive series should leave the head early. At the series limit, inactive series leave
// sooner, before the churn of a priority metric has taken half of the metric's cap.
func (t Tenant) NeedsEviction() bool {
	if t.AtLimit() {
		return t.reaches(t.Series, 1+metricFactor/2)
	}
	return t.reaches(t.Series, evictFactor)
}

func (t Tenant) reaches(series int, factor float64) bool {
	return t.MaxSeries > 0 && float64(series) >= factor*t.MaxSeries
}

// limitStops reports whether the series limit refuses an ordinary series in a slot with the given ownership.
func (t Tenant) limitStops(o Ownership) bool {
	switch o {
	case Foreign:
		return false
	case Gained:
		return t.reaches(t.Active, gainedFactor)
	default:
		return t.AtLimit()
	}
}

func (t Tenant) refusalAtLimit() Decision {
	if !t.IdleCounted { // Some of the series may turn out to be idle.
		return Decision{Retry, ActiveSeries}
	}
	return Decision{Reject, ActiveSeries}
}

func (t Tenant) lacksNamesFor(s Series) bool { return s.HasNewName && t.LabelNames >= MaxLabelNames }

// hasRoomFor reports whether a priority metric may have another series beyond the series limit.
func (t Tenant) hasRoomFor(class Class, own Holding) bool {
	series := float64(own.Series)
	metricCap := metricFactor * t.MaxSeries
	if series >= metricCap {
		return false
	}
	if class == Result && series < smallFactor*t.MaxSeries {
		return true
	}
	// No metric counts for more than its cap, so a flood that came before the limit takes no more room than a flood that
	// the cap has stopped.
	room := classFactor * t.MaxSeries
	if class == Input {
		room += float64(t.Allowances.Series) // They have room of their own.
	}
	for _, other := range t.Priority {
		if other.Class == class {
			room -= min(float64(other.Series), metricCap)
		}
	}
	return series < room
}
