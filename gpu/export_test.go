package gpu

import (
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
)

const MetricWorkloadAlerts = metricWorkloadAlerts

// RecordedNames returns the names of all series of a model.
func RecordedNames(spec *Spec) []string {
	names := append(trackedMetrics(), metricHAPartners)
	for _, r := range spec.Recording().Group.Rules {
		names = append(names, r.Name)
	}
	return sortedSet(names)
}

func (s *Spec) Thresholds() source.Thresholds { return newPipeline(s).step.Thresholds }

func (r *Recorder) Step() *source.Step { return r.pipeline.step }

func (r *Recorder) Devices() []*inventory.Device { return r.pipeline.inventory.Devices }
