package source

import (
	"math"
	"slices"
	"strings"
)

// IsCurrentReading reports whether a read returns what a GPU's exporter measures at present. Other rows, such as rates
// and past errors, can outlast the workload whose labels they have.
func (r *Read) IsCurrentReading() bool {
	return r.Scan.function == "" && !r.IsSampled() && r.Traits&(IsFault|ofSharing) == 0
}

// The sources of exporters know these facts, which also hold where no exporter runs.

// ShareOf is like Source.Share for a profile that a scheduler names. The model may be in any letter case.
func (s *Step) ShareOf(model, profile string) float64 {
	for _, r := range s.readers {
		if r.Presence == nil || profile == "" {
			continue
		}
		share := Known(r.Presence.Share(model, profile), r.Presence.Share(strings.ToUpper(model), profile))
		if share > 0 {
			return share
		}
	}
	return math.NaN()
}

// IsReservation reports whether the pods of a namespace only reserve GPUs for other pods.
func (s *Step) IsReservation(namespace string) bool {
	return slices.ContainsFunc(s.readers, func(r Reader) bool {
		return r.Presence != nil && r.Presence.ReservationNamespaces.Matches(namespace)
	})
}
