package source

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/rules"
)

// Sites may differ in an external label that is no cluster label, and even have nodes of the same name.

// shardLabel matches the labels by which service discovery tells the pods of one exporter apart.
var shardLabel = regexp.MustCompile(`pod|node|shard`)

// isElsewhereThan reports whether the labels of two feeds show that they are at different sites.
func (f *feed) isElsewhereThan(other *feed) bool {
	has := func(f *feed, l labels.Label) bool { return slices.Contains(f.siteLabels, l) }
	differs := func(l labels.Label) bool { return has(f, l) != has(other, l) && !shardLabel.MatchString(l.Name) }
	return f.cluster != other.cluster || slices.ContainsFunc(slices.Concat(f.siteLabels, other.siteLabels), differs)
}

// findSites returns the site labels in which schedulers of one kind differ, with each of their values.
func findSites(feeds []*feed) map[labels.Label]bool {
	sites := map[labels.Label]bool{}
	firsts := map[[2]string]labels.Label{} // By kind and name.
	for _, f := range feeds {
		for _, l := range f.siteLabels {
			key := [2]string{f.scheduler, l.Name}
			if first, exists := firsts[key]; !exists {
				firsts[key] = l
			} else if first != l && !shardLabel.MatchString(l.Name) {
				sites[first], sites[l] = true, true
			}
		}
	}
	return sites
}

// SiteOf returns the value of the label that ties an exporter's row to one of several sites, or "".
func (s *Step) SiteOf(r *Row) string {
	var best labels.Label
	for _, l := range r.others {
		if s.sites[l] && (best.Name == "" || len(l.Name) < len(best.Name)) {
			best = l
		}
	}
	return best.Value
}

// findReplicas returns the feeds that have a workload's run on a node in common with another. Whatever their labels
// say, they show one scheduler.
func (s *Step) findReplicas() map[*feed]bool {
	if len(s.sites) == 0 {
		return nil
	}
	type placement struct {
		workload  WorkloadKey
		node, run string
	}
	isReplica, first := map[*feed]bool{}, map[placement]*feed{}
	for key, requests := range s.Requested {
		for _, r := range requests {
			at := placement{key, s.nodeNamedBy(r), s.RunOf(r)}
			if first[at] = cmp.Or(first[at], r.feed); first[at] != r.feed {
				isReplica[first[at]], isReplica[r.feed] = true, true
			}
		}
	}
	return isReplica
}

// siteLabel returns the label by which a feed differs from another of its kind, if that has a customary name. Other
// labels may only tell the shards of one scheduler apart.
func (s *Step) siteLabel(f *feed) labels.Label {
	isOfSite := func(l labels.Label) bool { return s.sites[l] && usualSiteLabel.MatchString(l.Name) }
	i := slices.IndexFunc(f.siteLabels, isOfSite)
	if i < 0 || f.cluster != "" || s.isReplica[f] {
		return labels.Label{}
	}
	return f.siteLabels[i]
}

// siteName returns what a feed's own labels call its site, or "".
func (s *Step) siteName(f *feed) string { return cmp.Or(f.cluster, s.siteLabel(f).Value) }

// Namesakes returns the names of the nodes that the schedulers of several sites list, whether or not those have GPUs.
// Replicas are known only by their workloads, so it takes at least one.
func (s *Step) Namesakes() map[string]bool {
	isShared := map[string]bool{}
	if len(s.sites) == 0 || len(s.Requested) == 0 {
		return isShared
	}
	siteOf := map[string]labels.Label{}
	for _, f := range s.feeds {
		site := s.siteLabel(f)
		for i := range f.rows {
			if r := &f.rows[i]; r.Field == FieldNodeInfo && site.Name != "" {
				node := s.nodeNamedBy(r)
				if siteOf[node] = cmp.Or(siteOf[node], site); siteOf[node] != site {
					isShared[node] = true
				}
			}
		}
	}
	return isShared
}

// nameSitesWithoutGPUs names the sites whose schedulers have GPUs, none of which is in the GPU inventory. Such a site
// is a second one like any other, so the other schedulers of its kind get their names too.
func (s *Step) nameSitesWithoutGPUs(feeds []*feed, mentions map[NodeKey][]mention, isRecorded bool) {
	hasNodes := map[*feed]bool{}
	for _, all := range mentions {
		for _, m := range all {
			hasNodes[m.feed] = true
		}
	}
	for _, f := range feeds {
		name := s.siteName(f)
		if hasNodes[f] || name == "" || !slices.ContainsFunc(f.rows, func(r Row) bool { return r.countsGPUs() }) {
			continue
		}
		if site := s.siteLabel(f); site.Name != "" {
			s.clusterOfSite[site] = cmp.Or(s.clusterOfSite[site], name)
		}
		for _, other := range feeds {
			isRival := other.scheduler == f.scheduler && s.siteName(other) != name
			if isRival && other.partOf.isUnnamed() && !isRecorded {
				other.partOf.cluster = s.siteName(other)
			}
		}
	}
}

// Exporters also have labels that describe a GPU or its workload, and the labels of sites have customary names.
var (
	deviceLabel    = regexp.MustCompile(`(?i)container|device|gpu|uid|hash|version|app|label_`)
	usualSiteLabel = regexp.MustCompile(`(?i)site|^dc$|data_?cent|region|location|cluster`)
)

// siteLabelsWhere returns the names of the row's further labels that match, and that can be those of a site.
func (r *Row) siteLabelsWhere(matches func(labels.Label) bool) (names []string) {
	for _, l := range r.others {
		if matches(l) && !shardLabel.MatchString(l.Name) && !deviceLabel.MatchString(l.Name) {
			names = append(names, l.Name)
		}
	}
	return names
}

// SiteLabelsWith returns the labels from which an exporter's row may have got the name of its cluster.
func (r *Row) SiteLabelsWith(cluster string) []string {
	return r.siteLabelsWhere(func(l labels.Label) bool { return l.Value == cluster })
}

// SiteLabelsAgainst returns the labels that may tell the sites of two exporters' rows apart.
func (r *Row) SiteLabelsAgainst(other *Row) []string {
	return r.siteLabelsWhere(func(l labels.Label) bool {
		theirs := other.other(l.Name)
		return theirs != "" && theirs != l.Value
	})
}

// AddSite notes a site that only exporters show, unless it has no name. It must precede Resolve.
func (s *Step) AddSite(label, name string) {
	if l := (labels.Label{Name: label, Value: name}); name != "" {
		s.sites[l], s.clusterOfSite[l] = true, name
	}
}

// AddSitesOf chooses one of some labels, and calls AddSite with its value in each row that is not nil.
func (s *Step) AddSitesOf(rows []*Row, candidates []string) {
	if len(candidates) == 0 {
		return
	}
	slices.SortFunc(candidates, func(a, b string) int {
		return cmp.Or(cmp.Compare(len(a), len(b)), strings.Compare(a, b))
	})
	candidates = slices.Compact(candidates)
	label := candidates[max(0, slices.IndexFunc(candidates, usualSiteLabel.MatchString))]
	for _, r := range rows {
		if r != nil {
			s.AddSite(label, r.other(label))
		}
	}
}

// SenderCluster returns the cluster label of a signal's row, or else the cluster that is named after its site.
func (s *Step) SenderCluster(r *Row) string {
	if label := r.First(s.Config.ClusterLabels); label != "" {
		return label
	}
	return s.ClusterOf(r)
}

// isAtOtherSite reports whether a cluster is named after a site that is not the feed's.
func (s *Step) isAtOtherSite(f *feed, cluster string) bool {
	return slices.ContainsFunc(f.siteLabels, func(l labels.Label) bool {
		return l.Value != cluster && s.sites[labels.Label{Name: l.Name, Value: cluster}]
	})
}

// keepCommon is called with each series of an exporter's or a signal's label set. It keeps the further labels on which
// all of them agree, which include the external labels. Unlike those of a scheduler, they do not make series distinct.
func (s *LabelSet) keepCommon(ls rules.LabelReader, schema *Schema, isFirst bool) {
	if !isFirst {
		s.others = slices.DeleteFunc(s.others, func(l labels.Label) bool { return ls.Get(l.Name) != l.Value })
		return
	}
	schema.rangeOthers(ls, func(l labels.Label) {
		s.others = append(s.others, labels.Label{Name: strings.Clone(l.Name), Value: strings.Clone(l.Value)})
	})
}
