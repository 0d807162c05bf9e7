package source

import (
	"maps"
	"net/netip"
	"slices"
	"strings"
)

// NodeKey identifies a node.
type NodeKey struct{ Cluster, Node string }

// ShortName returns a host's name without its domain.
func ShortName(host string) string {
	if _, err := netip.ParseAddr(host); err == nil {
		return host
	}
	short, _, _ := strings.Cut(host, ".")
	return short
}

// likeness says how closely two names of a node agree. Two different domains do not.
type likeness int

const (
	withoutDomain likeness = iota // One of them lacks the domain.
	inOtherCase
	identical
)

// nodeIndex finds the nodes of the GPU inventory by the names that other exporters have for them. Its keys are in lower
// case.
type nodeIndex struct{ byName, byShortName map[string][]NodeKey }

func newNodeIndex(nodes []NodeKey) nodeIndex {
	x := nodeIndex{byName: make(map[string][]NodeKey, len(nodes)), byShortName: map[string][]NodeKey{}}
	for _, key := range nodes {
		name := strings.ToLower(key.Node)
		if name == "" {
			continue
		}
		x.byName[name] = append(x.byName[name], key)
		if short := ShortName(name); short != name {
			x.byShortName[short] = append(x.byShortName[short], key)
		}
	}
	return x
}

// find returns the nodes that a name stands for. They all have one name, and differ in their clusters, which either
// side may lack. An ambiguous name stands for none.
func (x nodeIndex) find(of NodeKey) ([]NodeKey, likeness) {
	name := strings.ToLower(of.Node)
	candidates := [...][]NodeKey{
		identical: x.byName[name], inOtherCase: x.byName[name], withoutDomain: x.byShortName[name],
	}
	if short := ShortName(name); short != name {
		candidates[withoutDomain] = x.byName[short]
	}
	for like := identical; like >= withoutDomain; like-- {
		var found []NodeKey
		for _, key := range candidates[like] {
			isInCluster := key.Cluster == of.Cluster || key.Cluster == "" || of.Cluster == ""
			if !isInCluster || (like == identical && key.Node != of.Node) {
				continue
			}
			if len(found) > 0 && found[0].Node != key.Node {
				return nil, like
			}
			found = append(found, key)
		}
		if len(found) > 0 {
			return found, like
		}
	}
	return nil, withoutDomain
}

// mention is the name by which a feed refers to a node of the GPU inventory.
type mention struct {
	feed *feed
	name string
	like likeness
}

// maxMentions is how many feeds may describe one node. A runaway label can make any number; see maxSubjectRows.
const maxMentions = 64

// findMentions matches the names in the feeds with some nodes. Of the names that one scrape job has for a node, only
// the closest counts: next to n1, n1.example.com is another node. If two are equally close, neither counts.
func (s *Step) findMentions(feeds []*feed, nodes []NodeKey) map[NodeKey][]mention {
	index := newNodeIndex(nodes)
	all := make(map[NodeKey][]mention, len(nodes))
	for _, f := range feeds {
		for _, name := range slices.Sorted(maps.Keys(f.nodes)) { // The order decides which are beyond maxMentions.
			found, like := index.find(NodeKey{f.cluster, name})
			for _, key := range found {
				if len(all[key]) < maxMentions && !s.isAtOtherSite(f, key.Cluster) {
					all[key] = append(all[key], mention{f, name, like})
				}
			}
		}
	}
	separateUnlabeled(all)
	for key, mentions := range all {
		hasRival := func(m mention) bool {
			return m.like != identical && slices.ContainsFunc(mentions, func(other mention) bool {
				return other.name != m.name && other.like >= m.like && other.feed.job() == m.feed.job()
			})
		}
		if slices.ContainsFunc(mentions, hasRival) {
			all[key] = slices.DeleteFunc(slices.Clone(mentions), hasRival)
		}
	}
	return all
}

// separateUnlabeled keeps a site without a cluster label apart from one that has a label and the same node names. A
// label on only one side is enough for a match, unless both the feed and the node have a match with equal labels.
func separateUnlabeled(all map[NodeKey][]mention) {
	hasOwnNodes := map[*feed]bool{}
	for key, mentions := range all {
		for _, m := range mentions {
			hasOwnNodes[m.feed] = hasOwnNodes[m.feed] || m.feed.cluster == key.Cluster
		}
	}
	for key, mentions := range all {
		isForeign := func(m mention) bool {
			isOwn := func(o mention) bool { return o.feed.cluster == key.Cluster && o.feed.scheduler == m.feed.scheduler }
			return m.feed.cluster != key.Cluster && hasOwnNodes[m.feed] && slices.ContainsFunc(mentions, isOwn)
		}
		if slices.ContainsFunc(mentions, isForeign) {
			all[key] = slices.DeleteFunc(slices.Clone(mentions), isForeign)
		}
	}
}

// FindNode returns the one node of the GPU inventory that has a name, in any letter case, and with or without a domain.
func (s *Step) FindNode(of NodeKey) (_ NodeKey, ok bool) {
	found, _ := s.gpuNodes.find(of)
	if i := slices.IndexFunc(found, func(key NodeKey) bool { return key.Cluster == of.Cluster }); i >= 0 {
		return found[i], true
	}
	if len(found) != 1 {
		return NodeKey{}, false
	}
	return found[0], true
}

// About returns the rows that an index by node has for a node of the GPU inventory.
func (s *Step) About(index map[string][]*Row, key NodeKey) []*Row {
	return s.InCluster(s.mentioning(index, key), key.Cluster)
}

// mentioning is like About, but keeps the rows of all clusters.
func (s *Step) mentioning(index map[string][]*Row, key NodeKey) (rows []*Row) {
	mentions := s.mentions[key]
	for i, m := range mentions {
		if slices.ContainsFunc(mentions[:i], func(earlier mention) bool { return earlier.name == m.name }) {
			continue
		}
		for _, r := range index[m.name] {
			if r.feed.gpuNodes[key] == m.name {
				rows = append(rows, r)
			}
		}
	}
	return rows
}

// HasRemoved reports whether a scheduler lists nodes, but not the given node of the GPU inventory. listedIn is the
// cluster label that the scheduler's series for that node have had.
func (s *Step) HasRemoved(scheduler, listedIn string, key NodeKey) bool {
	if !s.listing[lister{scheduler, listedIn, key.Cluster}] && !s.listing[lister{scheduler, listedIn, ""}] {
		return false
	}
	isListed := func(r *Row) bool { return r.feed.cluster == listedIn }
	// Slurm lists a node with its state as a label. When that changes, an HA pair may leave a step without either series.
	isCounted := func(r *Row) bool {
		return r.Field == FieldNodeCapacity && r.Scheduler == scheduler && isListed(r) && !r.feed.hasLapsed
	}
	return !slices.ContainsFunc(s.mentioning(s.Nodes, key), isListed) &&
		!slices.ContainsFunc(s.mentioning(s.NodeFacts, key), isCounted)
}

// lister identifies a scheduler that currently lists nodes: by its name, by its cluster label, and by the cluster of
// its GPUs if it still has any.
type lister struct{ scheduler, label, cluster string }
