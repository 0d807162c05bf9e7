package inventory

import (
	"cmp"

	"github.com/varvedb/varve/gpu/source"
)

// place is what the GPUs of two sites have in common if their nodes have the same name.
type place struct{ node, index string }

// identifyAll updates the labels of the GPUs. Their schedulers are found by their nodes, and have a say in their
// clusters. A restore gives no cluster a name that it did not have at the recorded step.
func (t *Tracker) identifyAll() {
	rows := make([]*source.Row, len(t.Devices)) // Nil for a silent GPU.
	t.stated = t.stated[:0]
	for i, d := range t.Devices {
		id := d.identity
		if r := d.identityRow(); r != nil && d.Reporting(t.step.Time) {
			rows[i], id = r, t.identityIn(r)
		}
		t.stated = append(t.stated, id)
	}
	t.findSites(rows)
	for i, d := range t.Devices {
		t.stated[i].site = d.Cluster // A silent GPU may be in a cluster that is named after its site.
		if staysUnnamed := t.isRestoring && d.Cluster == ""; rows[i] != nil && !staysUnnamed {
			t.stated[i].site = t.step.SiteOf(rows[i])
		}
	}
	sites := separateNamesakes(t.stated, t.step.Namesakes())

	clusters := map[source.NodeKey]string{}
	for i, d := range t.Devices {
		id := &t.stated[i]
		cluster := id.Cluster
		if cluster == "" && id.Node == d.Node {
			cluster = d.Cluster
		}
		clusters[id.nodeKey()] = max(clusters[id.nodeKey()], cluster)
	}
	t.step.Resolve(clusters, sites, t.isRestoring)

	t.Named = map[string]string{}
	for i, d := range t.Devices {
		id := t.stated[i]
		id.Cluster = clusters[id.nodeKey()]
		if d.Cluster == "" && id.Cluster != "" && d.Node == id.Node { // The GPU has not moved.
			t.Named[d.Node] = max(t.Named[d.Node], id.Cluster)
			d.Cluster = id.Cluster
		}
		if d.Reporting(t.step.Time) {
			t.identify(d, id)
		} else {
			d.Cluster = id.Cluster
		}
		d.isTwin = d.hasTwin(&t.step.Config)
	}
}

// findSites finds the sites that only the exporters show: two GPUs that report from one place at the same time are at
// two sites, and so are two that have been named after them. rows has the identityRow of each GPU that reports.
func (t *Tracker) findSites(rows []*source.Row) {
	var known, candidates []string
	keep := func(i, other int) {
		d, o := t.Devices[i], t.Devices[other]
		if rows[i] == nil || d.Cluster == o.Cluster {
			return
		}
		for _, name := range rows[i].SiteLabelsWith(d.Cluster) {
			known = append(known, name)
			t.step.AddSite(name, o.Cluster)
		}
	}
	isLive := func(i int) bool { return rows[i] != nil && !t.Devices[i].Late(t.step.Time) }

	// Each vendor numbers its own GPUs, so one node can have two with the same index.
	type placeOfVendor struct {
		place
		vendor string
	}
	witnesses := map[placeOfVendor]int{}
	for i, id := range t.stated {
		if hasClusterLabel := rows[i] != nil && id.Cluster != ""; hasClusterLabel || id.Node == "" || id.Index == "" {
			continue
		}
		at := placeOfVendor{place{id.Node, id.Index}, id.vendor}
		other, isShared := witnesses[at]
		if !isShared || !isLive(other) {
			witnesses[at] = i
		}
		if !isShared {
			continue
		}
		keep(i, other)
		keep(other, i)
		if isLive(i) && isLive(other) && t.step.SiteOf(rows[i]) == t.step.SiteOf(rows[other]) {
			candidates = append(candidates, rows[i].SiteLabelsAgainst(rows[other])...)
		}
	}
	if len(known) > 0 {
		candidates = known
	}
	t.step.AddSitesOf(rows, candidates)
}

// separateNamesakes makes the site the cluster of the nodes whose name is used at several sites. GPUs of different
// sites then have the same index, or isShared has the name. If there are any, it returns the sites of the other nodes.
func separateNamesakes(gpus []identity, isShared map[string]bool) map[source.NodeKey]string {
	siteAt := map[place]string{}
	for _, id := range gpus {
		if at := (place{id.Node, id.Index}); id.site != "" {
			if siteAt[at] = cmp.Or(siteAt[at], id.site); siteAt[at] != id.site {
				isShared[id.Node] = true
			}
		}
	}
	if len(isShared) == 0 {
		return nil
	}
	sites := map[source.NodeKey]string{}
	for i, id := range gpus {
		if id.Cluster == "" && isShared[id.Node] {
			gpus[i].Cluster = id.site
		} else {
			sites[id.nodeKey()] = max(sites[id.nodeKey()], id.site)
		}
	}
	return sites
}
