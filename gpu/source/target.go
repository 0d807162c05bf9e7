package source

import (
	"slices"

	"github.com/prometheus/common/model"
)

// instanceKey identifies a scrape target, which several scrape jobs may have.
type instanceKey struct{ cluster, instance string }

func (s *Step) instanceOf(r *Row) instanceKey {
	return instanceKey{r.First(s.Config.ClusterLabels), r.Get(model.InstanceLabel)}
}

// Targets returns the recent up series of a row's instance, which have exactly the labels that its scrapes add.
func (s *Step) Targets(r *Row) []*Row {
	key := s.instanceOf(r)
	if targets := s.targets[key]; len(targets) > 0 {
		return targets
	}
	return s.targets[instanceKey{instance: key.instance}] // The exporter itself has named the cluster.
}

// Stated is like Row.First, but skips the labels that only describe the row's scrape target. If a scrape adds
// team="sre" to kube-state-metrics, "sre" is not the team of any pod. If the series had a team, that team is now in
// exported_team.
func (s *Step) Stated(r *Row, names ...string) string {
	for _, name := range names {
		if v := r.Get(model.ExportedLabelPrefix + name); v != "" {
			return v
		}
		if v := r.Get(name); v != "" && !s.isTargetLabel(r, name) {
			return v
		}
	}
	return ""
}

func (s *Step) isTargetLabel(r *Row, name string) bool {
	// Where instances are named after their nodes, only the scrape job tells the exporters of a node apart.
	targets := s.Targets(r)
	isSameJob := func(up *Row) bool { return up.Get(model.JobLabel) == r.Get(model.JobLabel) }
	isJobKnown := slices.ContainsFunc(targets, isSameJob)
	return slices.ContainsFunc(targets, func(up *Row) bool {
		isOwn := isSameJob(up) || !isJobKnown
		return isOwn && up.Get(name) == r.Get(name) && !r.isAbout(up)
	})
}

// isAbout reports whether a row describes the very node, job or pod that is a scrape target, as a trainer's rows do.
func (r *Row) isAbout(up *Row) bool {
	switch c := r.Claims(); {
	case r.Field == FieldNodeInfo:
		return up.First(FactNodeLabels) == r.First(FactNodeLabels)
	case r.Field == FieldNamespaceInfo:
		return false
	case c.Job != "":
		return up.First(r.Labels.Job) == c.Job
	default:
		return up.First(r.Labels.Pod) == c.Pod.Name
	}
}
