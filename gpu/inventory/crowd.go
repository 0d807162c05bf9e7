package inventory

import (
	"cmp"
	"slices"

	stored "github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/gpu/source"
)

// MaxClaims is how many series that can name a workload a GPU may have at one step. Each workload costs dozens of
// results, and the stages compare these series in pairs, so a runaway label would stall the model of the whole tenant.
// The bound leaves room for 110 pods, a kubelet's default limit, on one GPU that is scraped twice.
const MaxClaims = 256

// maxThinnedClaims takes the place of MaxClaims in a read that has left out series. A GPU that fills its allowance,
// which the replicas of an HA pair share, may have any number of further ones.
const maxThinnedClaims = stored.SubjectAllowance/2 - 1

// IsCrowded reports whether the GPU names too many workloads. Its labels then name none.
func (o *observation) IsCrowded() bool { return o.ignoredClaims > 0 }

// limitClaims reduces the presence rows and the rows of holders to MaxClaims. If the runaway label does not name a
// workload, it is enough to drop the rows that repeat another's claim.
func (o *observation) limitClaims() {
	source.SortRows(o.Info)
	source.SortRows(o.Holds)
	total := len(o.Info) + len(o.Holds)
	if total <= maxThinnedClaims {
		return
	}
	limit := MaxClaims
	isThinned := func(r *source.Row) bool { return r.IsThinned }
	if slices.ContainsFunc(o.Info, isThinned) || slices.ContainsFunc(o.Holds, isThinned) {
		limit = maxThinnedClaims
	}
	if total <= limit {
		return
	}
	o.Info = withoutRepeatedClaims(o.Info)
	o.Holds = withoutRepeatedClaims(o.Holds)
	if len(o.Info)+len(o.Holds) <= limit {
		return
	}
	o.ignoreClaims(total)
}

// ignoreClaims makes the GPU crowded. total is the number of its series that can name a workload.
func (o *observation) ignoreClaims(total int) {
	o.ignoredClaims = total
	o.Holds = nil
	if len(o.Info) > 0 { // The newest scrape keeps the GPU's health and readings known.
		o.Info = []*source.Row{slices.MaxFunc(o.Info, byValue)}
	}
}

// withoutRepeatedClaims keeps, for each workload and partition, the row with the largest value. For presence, that is
// the newest scrape.
func withoutRepeatedClaims(rows []*source.Row) (kept []*source.Row) {
	type claim struct {
		read      *source.Read
		workload  source.WorkloadKey
		partition string
	}
	positions := map[claim]int{}
	for _, r := range rows {
		c := claim{read: r.Read, workload: r.Claims().Key(), partition: r.Partition}
		i, isRepeated := positions[c]
		if !isRepeated {
			positions[c] = len(kept)
			kept = append(kept, r)
		} else if byValue(r, kept[i]) > 0 {
			kept[i] = r
		}
	}
	return kept
}

// limitSharers applies source.Config.MaxSharers. A label that runs away on a whole fleet can stay below MaxClaims on
// each GPU. The GPUs with the most workloads become crowded first, and those with equally many together.
func (t *Tracker) limitSharers() {
	limit := t.step.Config.MaxSharers
	furtherRows := 0
	for _, d := range t.Devices {
		furtherRows += max(0, len(d.Info)+len(d.Holds)-1)
	}
	if limit == 0 || furtherRows <= limit { // This spares most fleets the count.
		return
	}
	var bySharers [MaxClaims + 1][]*Device
	for _, d := range t.Devices {
		n := d.sharers()
		bySharers[n] = append(bySharers[n], d)
	}
	total := 0
	for n, devices := range bySharers {
		if total += n * len(devices); total <= limit {
			continue
		}
		for _, d := range devices {
			d.ignoreClaims(len(d.Info) + len(d.Holds))
		}
	}
}

// maxPartitions is the most partitions into which any GPU can be divided.
const maxPartitions = 8

// sharers returns how many workloads the GPU names beyond one for each of its partitions.
func (o *observation) sharers() int {
	type claim struct {
		workload  source.WorkloadKey
		partition string
	}
	claims := map[claim]bool{}
	partitions := map[string]bool{}
	for _, r := range slices.Concat(o.Info, o.Holds) {
		// With a source of holders, such as HAMi, the presence rows name no workload.
		if workload := r.Claims().Key(); workload != (source.WorkloadKey{}) {
			claims[claim{workload, r.Partition}] = true
			partitions[r.Partition] = true
		}
	}
	return len(claims) - min(len(partitions), maxPartitions)
}

// MaxNodeGPUs is how many GPUs a node may have in the inventory. Each costs dozens of results, and is missing for days
// once its series end, so the ID of a GPU must not run away.
const MaxNodeGPUs = 1024

// limitNewcomers removes the GPUs that this step has added to a node, if they make more than MaxNodeGPUs. Nothing says
// which of them are real, so it removes them all. The GPUs that the node had before stay.
func (t *Tracker) limitNewcomers(newcomers []*Device) {
	if len(newcomers) == 0 {
		return
	}
	cfg := &t.step.Config
	nodeOf := func(d *Device) source.NodeKey {
		if len(d.Info) == 0 {
			return source.NodeKey{Cluster: d.Cluster, Node: d.Node}
		}
		source.SortRows(d.Info)
		return source.NodeKey{Cluster: d.Info[0].First(cfg.ClusterLabels), Node: d.Info[0].Node(cfg)}
	}
	gpus := map[source.NodeKey]int{}
	for _, d := range t.Devices {
		gpus[nodeOf(d)]++
	}
	for _, d := range newcomers {
		if node := nodeOf(d); node.Node != "" && gpus[node] > MaxNodeGPUs {
			d.Removed = true
			t.refused += len(d.Info)
		}
	}
	t.sweep()
}

func byValue(a, b *source.Row) int { return cmp.Compare(a.Value, b.Value) }
