package allocation

import (
	"cmp"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/source"
)

// cachedOwner is the owner of a label set, and the label sets from which it was derived.
type cachedOwner struct {
	owner        *Owner
	joined       []*source.LabelSet
	descriptions int // One series can both describe a job and say that it runs.
}

// ownerOf describes the workload of a row, with the help of what the scheduler of the GPU's node reports.
func (t *Tracker) ownerOf(d *GPU, r *source.Row) *Owner {
	c := r.Claims()
	key, node := c.Key(), d.Host.NodeKey
	info := t.step.On(t.step.Workloads, node, key) // The scheduler's descriptions of the workload.
	listing := info                                // The rows that show that a scheduler knows the workload.
	if len(info) == 0 {
		listing = t.step.On(t.step.Running, node, key)
	}
	var ofNamespace []*source.Row
	if !key.IsJob() {
		ofNamespace = t.step.OfNamespace(node, key)
	}

	// The row's label set caches the owner for as long as it is joined with the same rows.
	joined := t.appendWithTargets(make([]*source.LabelSet, 0, 16), r)
	joined = t.appendWithTargets(t.appendWithTargets(joined, listing...), ofNamespace...)
	cached, ok := r.Cache.Owner.(cachedOwner)
	if ok && slices.Equal(joined, cached.joined) && cached.descriptions == len(info) {
		return cached.owner
	}

	var o *Owner
	switch values, isCertain := t.ownerLabels(r, info, ofNamespace); {
	case r.ReservationNamespaces.Matches(key.Namespace): // Such a pod only reserves the GPU for other pods.
		o = &Owner{}
	case !isCertain:
		o = &Owner{Key: key}
	default:
		replica, isService := t.step.ReplicaOf(c, listing)
		o = newOwner(key, values, replica)
		o.IsService = isService
		o.described, o.describedBy = len(info) > 0, countMetrics(info)
	}
	r.Cache.Owner = cachedOwner{owner: o, joined: append([]*source.LabelSet(nil), joined...), descriptions: len(info)}
	return o
}

// countMetrics returns the number of different metrics that some rows are of.
func countMetrics(rows []*source.Row) int {
	metrics := map[string]bool{}
	for _, r := range rows {
		metrics[r.Selector[0].Value] = true
	}
	return len(metrics)
}

// knowsLessThan reports whether a metric that has described an earlier owner has fallen silent.
func (o *Owner) knowsLessThan(earlier *Owner) bool {
	return (earlier.described && !o.described) || o.describedBy < earlier.describedBy
}

func (t *Tracker) appendWithTargets(sets []*source.LabelSet, rows ...*source.Row) []*source.LabelSet {
	for _, r := range rows {
		for _, up := range t.step.Targets(r) {
			sets = append(sets, up.LabelSet)
		}
		sets = append(sets, r.LabelSet)
	}
	return sets
}

// ownerLabels combines the labels of the row that names a workload with those of the descriptions of the workload and
// of its namespace. isCertain is false if they leave two teams possible.
func (t *Tracker) ownerLabels(
	r *source.Row, info, ofNamespace []*source.Row,
) (values map[string]string, isCertain bool) {
	c := r.Claims()
	cfg := &t.step.Config
	values = map[string]string{}
	rows := slices.Concat([]*source.Row{r}, info)
	for _, from := range rows {
		values["user"] = cmp.Or(values["user"], t.step.Stated(from, slices.Concat(from.Labels.User, cfg.UserLabels)...))
	}
	withNamespace := slices.Concat(rows, ofNamespace)
	for _, name := range cfg.TeamLabels { // Keep them all: a credential may be restricted by any of them.
		from := withNamespace
		// A GPU exporter may state a pod's labels without the prefix that kube-state-metrics adds.
		bare := strings.TrimPrefix(name, "label_")
		if slices.Contains(cfg.TeamLabels, bare) && t.step.Stated(r, bare) != "" {
			from = rows
		}
		if values[name], isCertain = t.firstStated(from, name); !isCertain {
			return nil, false
		}
	}
	values["workload"] = cmp.Or(t.step.WorkloadName(r), t.step.WorkloadName(info...), c.Job, c.Stem().Name)
	values["namespace"] = c.Key().Namespace // A batch job has none, even inside a pod.
	if c.Job == "" {
		values["pod"] = c.Pod.Name
	}

	// The first team label with a value names the team. The last resort is the team of the GPU's own scrape target, as
	// on a node that one team has bought. The team that runs the scheduler's exporter never pays.
	var team, nodeTeam string
	for _, name := range cfg.TeamLabels {
		team = cmp.Or(team, values[name])
		if r.Field != source.FieldRequest && name != "namespace" {
			nodeTeam = cmp.Or(nodeTeam, r.Get(name))
		}
	}
	values["team"] = cmp.Or(team, nodeTeam)
	return values, true
}

// firstStated returns the first value that some rows have for a label. isCertain is false if another series of the same
// metric has another value.
func (t *Tracker) firstStated(rows []*source.Row, name string) (value string, isCertain bool) {
	var first *source.Row
	for _, r := range rows {
		switch v := t.step.Stated(r, name); {
		case v == "":
		case first == nil:
			first, value = r, v
		case v != value && r.Read == first.Read:
			return "", false
		}
	}
	return value, true
}
