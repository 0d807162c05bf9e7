package plan

import (
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/alias"
)

// Request is a group of scans and the data to evaluate them on.
//
// INVARIANT: Scans is not empty and all scans have the same matchers, so each sample is read once.
type Request struct {
	Scans       []*Scan
	Tenant      string
	Ranges      []scan.Range  // set by Plan; sorted by time
	StoreSeries []StoreSeries // data for the time that Ranges does not cover
	// Aliases lists the other names that the metric is stored under.
	Aliases []alias.Alias
	// ReplicaLabels are dropped from all results.
	ReplicaLabels []string
	// MaxSamples limits the number of values held in memory.
	MaxSamples int64
}

// StoreSeries is a series from the querier's regular read path, which merges the ingesters and the bucket.
type StoreSeries struct {
	ID      encoding.ID
	From    int64 // Unix ms; samples outside [From, To] are ignored
	To      int64
	Labels  labels.Labels
	Samples storage.Series
}

// Group groups scans that can share a read, such as the operands of a ratio. Scans with disjoint time ranges stay
// separate.
func Group(scans []*Scan) (groups [][]*Scan) {
	length := func(group []*Scan) int64 {
		mint, maxt := Request{Scans: group}.Bounds()
		return maxt - mint
	}
	for _, sc := range scans {
		i := slices.IndexFunc(groups, func(group []*Scan) bool {
			sameMatcher := func(a, b *labels.Matcher) bool { return a.Type == b.Type && a.Name == b.Name && a.Value == b.Value }
			return sc.sameRowType(group[0]) && slices.EqualFunc(group[0].Matchers, sc.Matchers, sameMatcher) &&
				length(append(slices.Clone(group), sc)) <= length(group)+length([]*Scan{sc})
		})
		if i < 0 {
			groups = append(groups, []*Scan{sc})
		} else {
			groups[i] = append(groups[i], sc)
		}
	}
	return groups
}

// Bounds returns the closed interval of sample timestamps that the scans read, in Unix ms.
func (req Request) Bounds() (mint, maxt int64) {
	mint, maxt = req.Scans[0].Bounds()
	for _, sc := range req.Scans[1:] {
		from, to := sc.Bounds()
		mint, maxt = min(mint, from), max(maxt, to)
	}
	return mint, maxt
}

// metricNames returns the queried metric name followed by its aliases.
func (req *Request) metricNames() []string {
	names := []string{req.Scans[0].Metric}
	for _, o := range req.Aliases {
		names = append(names, o.Name)
	}
	return names
}

// Matchers returns the selector's matchers, expanded to include aliases.
func (req *Request) Matchers() []*labels.Matcher {
	if len(req.Aliases) == 0 {
		return slices.Clone(req.Scans[0].Matchers)
	}
	return alias.Matchers(req.Scans[0].Matchers, req.metricNames())
}

// selectors returns one set of matchers per metric name.
func (req *Request) selectors() [][]*labels.Matcher {
	selectors := [][]*labels.Matcher{req.Scans[0].Matchers}
	for _, o := range req.Aliases {
		selectors = append(selectors, req.selectorFor(o.Name))
	}
	return selectors
}

// selectorFor returns the matchers with the metric name replaced.
func (req *Request) selectorFor(name string) []*labels.Matcher {
	isName := func(m *labels.Matcher) bool { return m.Name == model.MetricNameLabel }
	return append(slices.DeleteFunc(slices.Clone(req.Scans[0].Matchers), isName),
		labels.MustNewMatcher(labels.MatchEqual, model.MetricNameLabel, name))
}

// RetentionAnnotations returns annotations for matching series that have expired from the planned ranges. Most aliases
// were never stored, so they are reported only if a rule singles them out by name. If a made-up metric name counts as
// expired too, the rule does not.
func (req *Request) RetentionAnnotations(aliases []alias.Alias) annotations.Annotations {
	var manifests []*block.Manifest
	for _, p := range req.Ranges {
		manifests = append(manifests, p.Manifest)
	}
	annos := scan.RetentionAnnotations(manifests, req.Scans[0].Matchers)
	if len(annos) == 0 && len(scan.RetentionAnnotations(manifests, req.selectorFor("any"))) == 0 { // made-up name
		for _, o := range aliases {
			annos.Merge(scan.RetentionAnnotations(manifests, req.selectorFor(o.Name)))
		}
	}
	return annos
}

// metricsIn returns the names that occur in a block.
func metricsIn(m *block.Manifest, names []string) (found []string) {
	for _, name := range names {
		if slices.ContainsFunc(m.Data, func(o block.File) bool {
			_, ok := slices.BinarySearch(o.Metrics, name)
			return ok
		}) {
			found = append(found, name)
		}
	}
	return found
}

// HasAliases reports whether any block from the first to the last of the sorted ranges contains one of the aliases.
func HasAliases(aliases []alias.Alias, blocks catalog.Compacted, ranges []block.TimeRange) bool {
	var names []string
	for _, o := range aliases {
		names = append(names, o.Name)
	}
	for _, manifests := range append(slices.Clone(blocks.Fallback), blocks.Raw) {
		for _, m := range manifests {
			overlaps := ranges[0].From < m.To && m.From < ranges[len(ranges)-1].To
			if overlaps && len(metricsIn(m, names)) > 0 {
				return true
			}
		}
	}
	return false
}

// IDFunc returns a function that computes series IDs, ignoring replica labels and normalizing aliased label names. The
// function is not safe for concurrent use.
func (req *Request) IDFunc() func(labels.Labels) encoding.ID {
	hasher := encoding.Hasher{Without: req.ReplicaLabels}
	if len(req.Aliases) == 0 {
		return hasher.ID
	}
	return func(ls labels.Labels) encoding.ID { return hasher.ID(alias.NormalizeLabels(ls)) }
}
