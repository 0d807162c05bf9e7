package source

import (
	"cmp"
	"regexp"
	"slices"

	"github.com/prometheus/common/model"
)

// WorkloadKey identifies a pod or, without a namespace, a batch job within a cluster.
type WorkloadKey struct{ Namespace, Name string }

// IsJob reports whether the key is that of a batch job.
func (k WorkloadKey) IsJob() bool { return k.Namespace == "" }

// Claim is what the labels of a row say about a workload.
type Claim struct {
	Job string
	Pod WorkloadKey
	// TargetPod is the label that may also have come from the scrape target, whose pod is the exporter's.
	TargetPod TargetKey
	stemName  string // Caches Stem.
}

// TargetKey identifies the pod of a scrape target.
type TargetKey struct{ Instance, Pod string }

// These match what Kubernetes appends to the name of a workload. Generated names contain no vowels.
var (
	deploymentSuffix = regexp.MustCompile(`-[b-df-hj-np-tv-z2-9]{8,10}-[b-df-hj-np-tv-z2-9]{5}$`) // Of its pods.
	replicaSetSuffix = regexp.MustCompile(`-[b-df4-9]{5,10}$|-[b-df-hj-np-tv-z2-9]{8,10}$`)
	// Of the pods of other controllers, and of training operators.
	memberSuffix = regexp.MustCompile(`(-(master|worker|launcher|chief)(-\d+)?|-\d{1,3})?(-[b-df-hj-np-tv-z2-9]{5})?$`)
	// Of a pod whose name gives its role in a job.
	roleSuffix = regexp.MustCompile(`-(master|worker|launcher|chief)(-\d+)?(-[b-df-hj-np-tv-z2-9]{5})?$`)
)

// Claims parses the labels of a row.
func (r *Row) Claims() *Claim {
	if r.claim != nil {
		return r.claim
	}
	c := &Claim{
		Job: r.First(r.Labels.Job), Pod: WorkloadKey{r.First(r.Labels.Namespace), r.podName()},
		TargetPod: TargetKey{r.Get(model.InstanceLabel), r.Get("pod")},
	}
	if c.Job == "0" || (c.Job != "" && placeholder.MatchString(c.Job)) {
		c.Job = ""
	}
	r.claim = c
	return c
}

// podName returns the first pod in the labels that is not known to be an exporter's.
func (r *Row) podName() string {
	for _, name := range r.Labels.Pod {
		if pod := r.Get(name); pod != "" && !r.ExporterPods.Matches(pod) {
			return pod
		}
	}
	return ""
}

// Stem returns the pod without its generated suffix.
func (c *Claim) Stem() WorkloadKey {
	if c.stemName == "" {
		suffix := memberSuffix
		if deploymentSuffix.MatchString(c.Pod.Name) {
			suffix = deploymentSuffix
		}
		c.stemName = suffix.ReplaceAllString(c.Pod.Name, "")
	}
	return WorkloadKey{c.Pod.Namespace, c.stemName}
}

// Key identifies the innermost workload: a batch job that runs inside a pod takes precedence over the pod.
func (c *Claim) Key() WorkloadKey {
	if c.Job != "" {
		return WorkloadKey{Name: c.Job}
	}
	return c.Pod
}

// subject returns the workload or the namespace that a scheduler's row is about.
func (r *Row) subject() WorkloadKey {
	if r.Field == FieldNamespaceInfo { // Any pod in its labels is that of the scrape target.
		return WorkloadKey{Namespace: r.First(r.Labels.Namespace)}
	}
	return r.Claims().Key()
}

// barePod is the kind of a row of FieldWorkloadInfo which says that its pod has no controller.
const barePod = "Pod"

// ReplicaOf names the part of its workload with which a pod works in step, or returns "" if the pod works in step with
// the whole workload. isService says that those parts are known to be the replicas of a service. listing has the
// scheduler's rows for the pod. Names decide only if the scheduler states no controller.
func (s *Step) ReplicaOf(c *Claim, listing []*Row) (replica string, isService bool) {
	for _, i := range slices.Backward(listing) {
		if replica := s.Stated(i, i.Labels.Replica...); replica != "" {
			return replica, true
		}
	}
	for _, i := range slices.Backward(listing) {
		kind := cmp.Or(i.Kind, i.First(i.Labels.Kind))
		if kind != "" && i.IndependentKinds.Matches(kind) {
			return c.Pod.Name, true
		}
		if kind != "" || s.Stated(i, i.Labels.Workload...) != "" {
			return "", false
		}
	}
	if c.Job != "" {
		return "", false
	}
	if deploymentSuffix.MatchString(c.Pod.Name) {
		return c.Pod.Name, true
	}
	// Unlike train-worker-1 and train-worker-2, notebook-1 and notebook-2 may have only their name in common.
	hasOtherSuffix := c.Stem() != c.Pod && !roleSuffix.MatchString(c.Pod.Name)
	if len(listing) > 0 && hasOtherSuffix {
		return c.Pod.Name, false
	}
	return "", false
}

// WorkloadName returns the name that the descriptions of a pod or job have for its workload, or "". Within a source,
// the first name counts. A later source outranks an earlier one, so a tenant's source outranks a built-in source.
func (s *Step) WorkloadName(descriptions ...*Row) (name string) {
	var namedBy *Source
	for _, r := range descriptions {
		if stated := s.workloadIn(r); stated != "" && r.Source != namedBy {
			name, namedBy = stated, r.Source
		}
	}
	return name
}

func (s *Step) workloadIn(r *Row) string {
	if r.Kind == barePod { // The pod is a workload of its own, unless its name gives it a role in one.
		return roleSuffix.ReplaceAllString(r.Claims().Pod.Name, "")
	}
	name := s.Stated(r, r.Labels.Workload...)
	if r.First(r.Labels.Kind) == "ReplicaSet" { // A Deployment outlasts its ReplicaSets.
		return replicaSetSuffix.ReplaceAllString(name, "")
	}
	return name
}
