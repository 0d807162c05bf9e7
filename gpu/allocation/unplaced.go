package allocation

import (
	"cmp"
	"iter"
	"maps"
	"math"
	"regexp"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/source"
)

// UnknownModel is the model of allocated GPUs that neither an exporter nor their scheduler describes. They may even be
// slices of a GPU.
const UnknownModel = "unknown"

// Unplaced is an amount that a scheduler has allocated on a node, and for which no exporter shows a device. Usually
// the node has no exporter.
type Unplaced struct {
	source.NodeKey
	*Owner
	Rack, Model string
	GPUs        float64 // A partition counts by its share. What GPUs carry is left out; see carry.

	row   *source.Row // The request.
	units float64     // The amount as the checks count it.
}

// Job returns the job that has the amount.
func (u Unplaced) Job() Job { return Job{u.Cluster, u.Peers} }

// findUnseenHosts describes the nodes that a scheduler lists, but that have no GPU in the GPU inventory.
func (t *Tracker) findUnseenHosts() {
	factsOf := map[source.NodeKey][]*source.Row{}
	for _, facts := range t.step.NodeFacts {
		for _, r := range facts {
			if key := t.step.NodeOfFact(r); t.hostOfFact[key] == nil {
				factsOf[key] = append(factsOf[key], r)
			}
		}
	}
	t.models = map[string]bool{}
	for _, d := range t.GPUs {
		t.models[d.Model] = true
	}
	t.unseen = make(map[source.NodeKey]*Host, len(factsOf))
	for key, facts := range factsOf {
		h := &Host{NodeKey: source.NodeKey{Cluster: t.clusterOfUnseen(facts[0]), Node: key.Node}}
		// The node has no state from the previous step, hence the empty host.
		t.applyFacts(h, t.step.InCluster(t.step.Nodes[key.Node], key.Cluster), facts, &Host{})
		h.Down = h.Down || t.isDeleted(h, facts)
		for _, r := range h.listings {
			h.rack = cmp.Or(h.rack, t.step.Stated(r, t.step.Config.RackLabels...))
		}
		h.model = modelOf(h.product, t.models)
		t.findJobHosts(h)
		t.unseen[key] = h
	}
}

// UnseenHosts yields the nodes that a scheduler lists, but that have no GPU in the GPU inventory.
func (t *Tracker) UnseenHosts() iter.Seq[*Host] { return maps.Values(t.unseen) }

// isDeleted reports whether a scheduler lists its nodes, but knows this one only from the pods that are left on it.
func (t *Tracker) isDeleted(h *Host, facts []*source.Row) bool {
	isOfPod := func(r *source.Row) bool { return r.Traits&source.ListsNodes == 0 && !r.Claims().Key().IsJob() }
	if h.Listed || slices.ContainsFunc(facts, func(r *source.Row) bool { return !isOfPod(r) }) {
		return false
	}
	return t.step.HasRemoved(facts[0].Scheduler, facts[0].First(t.step.Config.ClusterLabels), h.NodeKey)
}

// clusterOfUnseen is like clusterOf. If no GPU has a cluster or a scheduler, they are also taken to belong to a
// scheduler that names a cluster but has other names for their nodes.
func (t *Tracker) clusterOfUnseen(r *source.Row) string {
	if slices.Equal(t.clusters, []string{""}) && !t.step.SchedulesGPUs() {
		return ""
	}
	return t.clusterOf(r)
}

// findUnplaced sets Unplaced to what the requests lack after allocate. It leaves out amounts of an unknown size, which
// the checks then show.
func (t *Tracker) findUnplaced(hasFailed func(*GPU) bool) {
	t.Unplaced = nil
	hosts := slices.DeleteFunc(t.allHosts(), func(h *Host) bool { return !h.mayHaveUnplaced() })
	if len(hosts) == 0 {
		return
	}

	others := t.findLookalikes()
	for _, h := range hosts {
		unseen := h.unseenGPUs()
		for _, q := range h.requests {
			whole, profiles := min(h.lackingGPUs(q), unseen), t.unshownProfiles(h, q)
			if (whole == 0 && len(profiles) == 0) || !t.owes(h, q) || others.bill(h, q) {
				continue
			}
			unseen -= whole
			u := t.unplacedOf(h, q)
			u.units = cmp.Or(whole, 1)
			u.GPUs = source.Known(whole*t.unitOf(h, q, u.Model), 0)
			for _, profile := range profiles {
				u.GPUs += source.Known(t.step.ShareOf(u.Model, profile), 0)
			}
			if u.GPUs == 0 || !u.IsNamed() {
				continue
			}
			u = carry(u, others.carriersOf(h), hasFailed)
			if h.within != nil && len(h.within.GPUs) > 0 { // It has no other GPUs than those, so the rest have failed.
				u.GPUs = 0
			}
			t.Unplaced = append(t.Unplaced, u)
			if len(h.GPUs) == 0 && u.GPUs > 0 {
				h.Unplaced = append(h.Unplaced, u)
			}
		}
	}
}

// allHosts returns the sorted nodes of the GPU inventory and of the schedulers.
func (t *Tracker) allHosts() []*Host {
	hosts := slices.AppendSeq(slices.Collect(maps.Values(t.Hosts)), maps.Values(t.unseen))
	slices.SortFunc(hosts, func(a, b *Host) int {
		return cmp.Or(cmp.Compare(a.Cluster, b.Cluster), cmp.Compare(a.Node, b.Node))
	})
	return hosts
}

func (h *Host) mayHaveUnplaced() bool {
	// Kubernetes goes on listing the pods of a dead node.
	hasStopped := h.Down || (len(h.GPUs) > 0 && h.Reporting == 0 && !h.Ready)
	wantsInstances := slices.ContainsFunc(h.requests, func(q Request) bool { return len(q.profiles) > 0 })
	return len(h.requests) > 0 && !hasStopped && (wantsInstances || h.unseenGPUs() > 0)
}

// unseenGPUs returns how many of the GPUs that the scheduler may allocate on a node are not in the GPU inventory.
func (h *Host) unseenGPUs() float64 {
	switch {
	case len(h.GPUs) == 0: // Under DRA, or after its device plugin has died, a node has a capacity of 0.
		return cmp.Or(max(0, source.Known(h.capacity, 0)), math.Inf(1))
	case !h.countsWholeGPUs():
		return 0
	}
	return max(0, source.Known(h.capacity, 0)-float64(len(h.GPUs)))
}

// lackingGPUs returns how many of the whole GPUs of a request it does not hold.
func (h *Host) lackingGPUs(q Request) float64 {
	lacking := q.gpus
	for _, d := range h.GPUs {
		if d.lease(q.Workload) != nil || slices.ContainsFunc(d.Holders, q.isUsedBy) {
			lacking--
		}
	}
	return float64(max(0, lacking))
}

// unshownProfiles returns the profiles that a workload lacks because the exporter does not show their instances. If it
// shows them, they are shared in an unknown way.
func (t *Tracker) unshownProfiles(h *Host, q Request) []string {
	lacking, _ := t.lackingProfiles(h, q)
	if len(lacking) == 0 || h.hasSharedProduct() {
		return nil
	}
	if h.Reporting < len(h.GPUs) {
		return lacking
	}
	shown := t.instances(h.GPUs)
	return slices.DeleteFunc(lacking, func(profile string) bool {
		return slices.ContainsFunc(shown, func(i instance) bool { return i.satisfies(profile) })
	})
}

// owes reports whether the workload of a request pays for it.
func (t *Tracker) owes(h *Host, q Request) bool {
	isForOthers := t.isJobHost(h.Cluster, q.row.Claims()) || t.step.IsReservation(q.Workload.Namespace)
	return !isForOthers && !h.hasJustEnded(q.Workload)
}

// unplacedOf describes a request, but leaves its amount to the caller.
func (t *Tracker) unplacedOf(h *Host, q Request) Unplaced {
	u := Unplaced{NodeKey: h.NodeKey, Owner: t.ownerOf(&GPU{Host: h}, q.row), row: q.row}
	u.Rack, u.Model = h.RackAndModel()
	if product := q.row.First(q.row.Labels.Model); product != "" && len(h.GPUs) == 0 {
		u.Model = modelOf(product, t.models)
	}
	return u
}

// unitOf returns the fraction of a GPU that the scheduler calls a GPU in a request, or NaN if that is unknown.
func (t *Tracker) unitOf(h *Host, q Request, model string) float64 {
	// A pod that also asks for a GPU's memory or cores, as under HAMi, has only a part of it.
	asksForPart := func(r *source.Row) bool { return r.Field != source.FieldRequest }
	isPart := !q.Workload.IsJob() && slices.ContainsFunc(t.step.On(t.step.Demands, h.NodeKey, q.Workload), asksForPart)
	// NVIDIA's device plugin marks time slices in the name of either the resource or the product.
	if isPart || strings.HasSuffix(q.row.First(q.row.Labels.Resource), "shared") || h.hasSharedProduct() {
		return math.NaN()
	}
	for _, r := range h.listings {
		if compute, _, ok := strings.Cut(r.First(r.Labels.Profile), "_"); ok { // AMD's partitions, such as cpx_nps4.
			return t.step.ShareOf(model, compute)
		}
	}
	return 1
}

func (h *Host) hasSharedProduct() bool { return strings.HasSuffix(h.product, "-SHARED") }

// productAffixes matches what a scheduler adds to the name of a model: Slurm's resource, and a MIG profile.
var productAffixes = regexp.MustCompile(`^gpu(:|$)|-MIG-INVALID$|(-MIG)?[-_]?(\dc\.)?\dg\.\d+gb.*`)

func wordsOf(name string) []string {
	return strings.FieldsFunc(name, func(r rune) bool { return r == ' ' || r == '-' || r == '_' })
}

// modelOf returns the exporters' name for a model that a scheduler calls NVIDIA-H100-80GB-HBM3 or just h100, so that
// the same price applies. known has the models of the GPU inventory.
func modelOf(product string, known map[string]bool) string {
	words := wordsOf(productAffixes.ReplaceAllString(product, ""))
	if len(words) == 0 {
		return UnknownModel
	}
	hasAll := func(others []string) bool {
		return !slices.ContainsFunc(words, func(word string) bool {
			return !slices.ContainsFunc(others, func(other string) bool { return strings.EqualFold(word, other) })
		})
	}
	// A product label is a model's full name. Only a GRES type, which has no capitals, may leave out words.
	isType := len(words) == 1 || product == strings.ToLower(product)
	var same, similar []string
	for model := range known {
		switch others := wordsOf(model); {
		case slices.EqualFunc(words, others, strings.EqualFold):
			same = append(same, model)
		case isType && hasAll(others):
			similar = append(similar, model)
		}
	}
	switch {
	case len(same) > 0:
		return slices.Min(same)
	case len(similar) == 1:
		return similar[0]
	}
	return strings.Join(words, " ")
}
