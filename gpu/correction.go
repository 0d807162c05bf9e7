package gpu

import "github.com/varvedb/varve/gpu/failure"

// WithCorrections returns a copy of s that applies an operator's corrections, which must be in the order in which they
// were made. They are inputs, like samples, so steps that were recorded without them still have the same settings.
func (s *Spec) WithCorrections(corrections []failure.Correction) *Spec {
	clone := *s
	clone.corrections = corrections
	return &clone
}
