package site

import (
	"fmt"
	"slices"
	"strings"
)

// Conventions are the ways in which an organization names things. They change labels, and neither the history of a
// site nor its samples. The zero value has no external label, and one spelling for each node.
type Conventions struct {
	// ExternalLabel is the label in which Prometheus adds the name of the cluster to each series, if any.
	ExternalLabel string
	// SharesNames makes the jobs of several clusters have equal IDs, and their pods equal names, at the same time.
	SharesNames bool
	// ExporterNodes and SchedulerNodes are how each side writes the name of a node.
	ExporterNodes, SchedulerNodes Spelling
	// TeamLabel matters only under Kubernetes.
	TeamLabel TeamLabel
}

// Spelling is a way to write the name of a node.
type Spelling struct{ HasDomain, IsUpperCase bool }

// TeamLabel is where Kubernetes has the team of a pod.
type TeamLabel string

// The places of the label. Without one, each namespace is named after its team.
const (
	NoTeamLabel TeamLabel = ""
	OnPod       TeamLabel = "pod"
	OnNamespace TeamLabel = "namespace"
	// OnBoth labels each namespace, and the pods that other teams run in it.
	OnBoth TeamLabel = "both"
)

// DrawConventions returns random conventions. They have a random stream of their own.
func DrawConventions(seed uint64, scheduler Scheduler) Conventions {
	stream := uint64(2)
	if scheduler == Slurm {
		stream++
	}
	rng := newRandom(seed, stream)
	c := Conventions{
		ExternalLabel:  pick(rng, []string{"cluster", "k8s_cluster_name", "cluster_name", "site", ""}),
		SharesNames:    !rng.oneIn(4),
		ExporterNodes:  Spelling{HasDomain: rng.oneIn(2), IsUpperCase: rng.oneIn(2)},
		SchedulerNodes: Spelling{HasDomain: rng.oneIn(2)},
	}
	if scheduler == Slurm { // Kubernetes allows only lower case.
		c.SchedulerNodes.IsUpperCase = rng.oneIn(2)
	} else {
		c.TeamLabel = pick(rng, []TeamLabel{NoTeamLabel, OnPod, OnNamespace, OnBoth})
	}
	return c
}

func (sp Spelling) of(n *node) string {
	name := n.name
	if sp.HasDomain {
		name += ".hpc.example.org"
	}
	if sp.IsUpperCase {
		return strings.ToUpper(name)
	}
	return name
}

// nodeLabel returns the name by which the scheduler knows a node.
func (s *Site) nodeLabel(n *node) string { return s.cfg.SchedulerNodes.of(n) }

func (s *Site) clusterName() string { return fmt.Sprint("c", s.cfg.Cluster) }

// unique turns a name into one that no other cluster has.
func (s *Site) unique(name string) string {
	if s.cfg.Cluster == 0 {
		return name
	}
	return s.clusterName() + "-" + name
}

// schedulerInstance returns the address of the scheduler's exporter. Clusters have private networks, so the address is
// the same in each, unless nothing else would keep their series apart.
func (s *Site) schedulerInstance(address string) string {
	if s.cfg.ExternalLabel == "" {
		return s.unique(address)
	}
	return address
}

// numberJobsByTime keeps the IDs of all clusters level. Mere counts would soon drift apart.
func (s *Site) numberJobsByTime() {
	const timePerID = 15 * minute // A little less than between two jobs.
	last := 0
	for _, j := range s.jobs {
		j.id = max(last+1, firstJobID+int((j.From-s.span.From)/timePerID))
		last = j.id
	}
}

// podLabels returns the namespace and the name of a job's pod on a node.
func (s *Site) podLabels(j *job, n *node) []string {
	rank := slices.IndexFunc(j.parts, func(p part) bool { return p.node == n })
	switch {
	case j.run != nil:
		return j.run.podLabels(j.attempt, rank)
	case s.cfg.SharesNames:
		return []string{"namespace", s.namespaceOf(j), "pod", fmt.Sprintf("job-%d-worker-%d", j.id, rank)}
	}
	return []string{"namespace", s.namespaceOf(j), "pod", fmt.Sprintf("job-%d-%s", j.id, n.name)}
}

func (s *Site) namespaceOf(j *job) string {
	switch s.cfg.TeamLabel {
	case NoTeamLabel:
		return j.team
	case OnNamespace:
		return s.homeOf(j.team)
	}
	return project(j.id)
}

// homeOf returns the namespace that has a team's label. In the next cluster, that namespace is another team's.
func (s *Site) homeOf(team string) string { return project(slices.Index(teams, team) + s.cfg.Cluster) }

func project(number int) string { return fmt.Sprint("project-", number%len(teams)) }

// exposeTeamLabels is what kube-state-metrics adds if its allowlist has the label "team" of pods and namespaces.
func (s *Site) exposeTeamLabels(p *page, t int64, running []*job) {
	if s.cfg.TeamLabel == NoTeamLabel {
		return
	}
	for _, team := range teams {
		pairs := []string{"namespace", s.homeOf(team)}
		if s.cfg.TeamLabel != OnPod {
			pairs = append(pairs, "label_team", team)
		}
		if !s.outages.partial.contain(t) {
			p.add("kube_namespace_labels", 1, pairs...)
		}
	}
	for _, j := range running {
		for _, part := range j.parts {
			pairs := s.podLabels(j, part.node)
			if isGuest := s.namespaceOf(j) != s.homeOf(j.team); isGuest || s.cfg.TeamLabel == OnPod {
				pairs = append(pairs, "label_team", j.team)
			}
			p.add("kube_pod_labels", 1, pairs...)
		}
	}
}
