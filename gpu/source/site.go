package source

import (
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

// SiteOf returns the value of the label that ties an exporter's row to one of several schedulers, or "".
func (s *Step) SiteOf(r *Row) string {
	var best labels.Label
	for _, l := range r.others {
		if s.sites[l] && (best.Name == "" || len(l.Name) < len(best.Name)) {
			best = l
		}
	}
	return best.Value
}

// isAtOtherSite reports whether a cluster is named after a site that is not the feed's.
func (s *Step) isAtOtherSite(f *feed, cluster string) bool {
	return slices.ContainsFunc(f.siteLabels, func(l labels.Label) bool {
		return l.Value != cluster && s.sites[labels.Label{Name: l.Name, Value: cluster}]
	})
}

// keepCommon is called with each series of an exporter's label set. It keeps the further labels on which all of them
// agree, which include the external labels. Unlike those of a scheduler, they do not make series distinct.
func (s *LabelSet) keepCommon(ls rules.LabelReader, schema *Schema, isFirst bool) {
	if !isFirst {
		s.others = slices.DeleteFunc(s.others, func(l labels.Label) bool { return ls.Get(l.Name) != l.Value })
		return
	}
	schema.rangeOthers(ls, func(l labels.Label) {
		s.others = append(s.others, labels.Label{Name: strings.Clone(l.Name), Value: strings.Clone(l.Value)})
	})
}
