package allocation

import (
	"cmp"
	"maps"
	"math"
	"regexp"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/source"
)

// UnknownModel is the model of allocated GPUs that neither an exporter nor their scheduler describes.
const UnknownModel = "unknown"

// maxWholeGPUs is the most GPUs that a node is taken to have if no exporter shows them. A scheduler that counts more
// counts slices.
const maxWholeGPUs = 16

// Unplaced is an amount that a scheduler has allocated on a node, and for which the GPU inventory has no GPU. Usually
// the node has no exporter.
type Unplaced struct {
	source.NodeKey
	*Owner
	Rack, Model string
	GPUs        float64 // A partition counts by its share.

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
	t.unseen = make(map[source.NodeKey]*Host, len(factsOf))
	for key, facts := range factsOf {
		h := &Host{NodeKey: source.NodeKey{Cluster: t.clusterOfUnseen(facts[0]), Node: key.Node}}
		// The node has no state from the previous step, hence the empty host.
		t.applyFacts(h, facts, &Host{})
		t.findJobHosts(h)
		t.unseen[key] = h
	}
}

// clusterOfUnseen is like clusterOf. If no GPU has a cluster, they are also taken to belong to a scheduler that names
// one but has other names for their nodes.
func (t *Tracker) clusterOfUnseen(r *source.Row) string {
	if slices.Equal(t.clusters, []string{""}) {
		return ""
	}
	return t.clusterOf(r)
}

// findUnplaced sets Unplaced to what the requests lack after allocate.
func (t *Tracker) findUnplaced() {
	t.Unplaced = nil
	hosts := slices.AppendSeq(slices.Collect(maps.Values(t.Hosts)), maps.Values(t.unseen))
	hosts = slices.DeleteFunc(hosts, func(h *Host) bool { return !h.mayHaveUnplaced() })
	if len(hosts) == 0 {
		return
	}
	slices.SortFunc(hosts, func(a, b *Host) int {
		return cmp.Or(cmp.Compare(a.Cluster, b.Cluster), cmp.Compare(a.Node, b.Node))
	})

	// The exporter and the scheduler may have different names for a node. Its GPUs must not be billed under both.
	elsewhere := map[source.WorkloadKey]float64{}
	models := map[string]bool{}
	for _, d := range t.GPUs {
		models[d.Model] = true
		if isUndescribed := !d.Host.Listed && len(d.Host.requests) == 0; isUndescribed {
			for _, l := range d.Leases {
				elsewhere[l.Key]++
			}
		}
	}
	namesakes := map[string][]*Host{}
	for _, h := range t.Hosts {
		name := source.ShortName(h.Node)
		namesakes[name] = append(namesakes[name], h)
	}
	for _, h := range hosts {
		room := h.unseenGPUs()
		for _, q := range h.requests {
			// A pod has only one node, and its request may count slices.
			isPodElsewhere := !q.Workload.IsJob() && elsewhere[q.Workload] > 0
			if isPodElsewhere || h.repeats(q, namesakes[source.ShortName(h.Node)]) {
				continue
			}
			u, ok := t.unplacedOf(h, q, models, &room)
			billed := min(u.GPUs, elsewhere[q.Workload])
			elsewhere[q.Workload] -= billed
			u.units -= billed
			if u.GPUs -= billed; ok && u.GPUs > 0 {
				t.Unplaced = append(t.Unplaced, u)
			}
		}
	}
}

// repeats reports whether a request on a node without GPUs is about one of the nodes of that name in other clusters.
// Its scheduler is then scraped under two cluster labels, or its label has changed and the old facts have yet to lapse.
func (h *Host) repeats(q Request, namesakes []*Host) bool {
	return len(h.GPUs) == 0 && slices.ContainsFunc(namesakes, func(other *Host) bool {
		return other.Cluster != h.Cluster && (q.row.IsLastKnown || other.hasLease(q.Workload))
	})
}

func (h *Host) mayHaveUnplaced() bool {
	// Kubernetes goes on listing the pods of a dead node.
	hasStopped := h.Down || (len(h.GPUs) > 0 && h.Reporting == 0 && !h.Ready)
	wantsInstances := slices.ContainsFunc(h.requests, func(q Request) bool { return len(q.profiles) > 0 })
	return len(h.requests) > 0 && !hasStopped && (wantsInstances || h.unseenGPUs() > 0)
}

// unseenGPUs returns how many of the GPUs that the scheduler may allocate on a node are not in the GPU inventory.
func (h *Host) unseenGPUs() float64 {
	if len(h.GPUs) == 0 {
		return math.Inf(1)
	}
	isPod := func(q Request) bool { return !q.Workload.IsJob() }
	surplus := source.Known(h.capacity, 0) - float64(len(h.GPUs))
	if surplus <= 0 || h.isPartitioned() || (h.IsSliced && slices.ContainsFunc(h.requests, isPod)) {
		return 0
	}
	return surplus
}

// unplacedOf returns the part of a request that no GPU carries, and takes its whole GPUs from room. It leaves out
// amounts of an unknown size, which the checks then show.
func (t *Tracker) unplacedOf(h *Host, q Request, models map[string]bool, room *float64) (_ Unplaced, ok bool) {
	whole := float64(q.gpus)
	for _, d := range h.GPUs {
		isFor := func(o Holder) bool { return o.isFor(q) }
		if d.IsWhole() && (d.lease(q.Workload) != nil || slices.ContainsFunc(d.Holders, isFor)) {
			whole--
		}
	}
	whole = max(0, min(whole, *room))
	*room -= whole
	profiles := t.unshownProfiles(h, q)
	isUnbilled := t.isJobHost(h.Cluster, q.row.Claims()) || t.step.IsReservation(q.Workload.Namespace)
	if (whole == 0 && len(profiles) == 0) || isUnbilled || h.hasJustEnded(q.Workload) {
		return Unplaced{}, false
	}

	u := Unplaced{NodeKey: h.NodeKey, Owner: t.ownerOf(&GPU{Host: h}, q.row), row: q.row}
	product := q.row.First(q.row.Labels.Model)
	node := t.step.NodeOfFact(q.row)
	facts := slices.Concat(t.step.Nodes[node.Node], t.step.NodeFacts[node.Node])
	for _, r := range t.step.InCluster(facts, node.Cluster) {
		if r.Traits&source.ListsNodes != 0 {
			product = cmp.Or(product, r.First(r.Labels.Model))
			u.Rack = cmp.Or(u.Rack, t.step.Stated(r, t.step.Config.RackLabels...))
		}
	}
	u.Model = modelOf(product, models)
	if len(h.GPUs) > 0 {
		u.Rack, u.Model = h.First().Rack, h.First().Model
	}

	u.GPUs = source.Known(whole*t.unitOf(h, q, product, u.Model), 0)
	u.units = cmp.Or(whole, 1)
	for _, profile := range profiles {
		u.GPUs += source.Known(t.step.ShareOf(u.Model, profile), 0)
	}
	return u, u.IsNamed() && !strings.HasSuffix(product, sharedSuffix)
}

// unshownProfiles returns the profiles that a workload lacks because the exporter does not show their instances. If it
// shows them all, but others hold them, they are shared in an unknown way.
func (t *Tracker) unshownProfiles(h *Host, q Request) []string {
	lacking, _ := t.lackingProfiles(h, q)
	if len(lacking) == 0 || h.Reporting < len(h.GPUs) {
		return lacking
	}
	shown := t.instances(h)
	return slices.DeleteFunc(lacking, func(profile string) bool {
		return slices.ContainsFunc(shown, func(i instance) bool { return i.satisfies(profile) })
	})
}

// sharedSuffix ends the product of a node whose GPUs NVIDIA's device plugin offers in time slices.
const sharedSuffix = "-SHARED"

// unitOf returns the fraction of a GPU that the scheduler calls a GPU in a request, or NaN if that is unknown.
func (t *Tracker) unitOf(h *Host, q Request, product, model string) float64 {
	// A pod that also asks for a GPU's memory or cores, as under HAMi, has only a part of it.
	asksForPart := func(r *source.Row) bool { return r.Field != source.FieldRequest }
	isPart := !q.Workload.IsJob() && slices.ContainsFunc(t.step.On(t.step.Demands, h.NodeKey, q.Workload), asksForPart)
	switch profile := profileIn(product); {
	case isPart || strings.HasSuffix(q.row.First(q.row.Labels.Resource), "shared"):
		return math.NaN()
	case profile != anyProfile && len(q.profiles) == 0:
		return t.step.ShareOf(model, profile)
	case h.capacity > maxWholeGPUs || q.gpus > maxWholeGPUs:
		return math.NaN()
	}
	return 1
}

// productAffixes matches what a scheduler adds to the name of a model: Slurm's resource, and a MIG profile.
var productAffixes = regexp.MustCompile(`^gpu(:|$)|(-MIG)?[-_]?\dg\.\d+gb.*`)

func wordsOf(name string) []string {
	return strings.FieldsFunc(name, func(r rune) bool { return r == ' ' || r == '-' || r == '_' })
}

// modelOf returns the exporters' name for a model that a scheduler calls NVIDIA-H100-80GB-HBM3 or just h100, so that
// the same price applies. known has the models of the GPU inventory.
func modelOf(product string, known map[string]bool) string {
	words := wordsOf(productAffixes.ReplaceAllString(product, ""))
	isOnlyWord := func(word string) bool { return len(words) == 1 && strings.EqualFold(word, words[0]) }
	var same, similar []string
	for model := range known {
		switch others := wordsOf(model); {
		case slices.EqualFunc(words, others, strings.EqualFold):
			same = append(same, model)
		case slices.ContainsFunc(others, isOnlyWord):
			similar = append(similar, model)
		}
	}
	switch {
	case len(words) == 0:
		return UnknownModel
	case len(same) > 0:
		return slices.Min(same)
	case len(similar) == 1:
		return similar[0]
	}
	return strings.Join(words, " ")
}
