package source

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
)

// A job's ID and a pod's name are unique only within their scheduler, and the model identifies both by their cluster.
// So no two schedulers may have one cluster, even if their series have no cluster label. Nodes tie everything together:
// the feeds that mention the same GPU nodes are one scheduler, and those nodes are its cluster.

// scheduler is a set of feeds that have GPU nodes in common.
type scheduler struct {
	feeds []*feed
	nodes []NodeKey // Sorted, as in the exporters' labels.
	label string    // The cluster label of its feeds, if any.

	cluster string // That of its GPUs, if they agree on a name.
	isSplit bool   // They have several names.
}

// isUnnamed reports whether there is a scheduler, and none of its GPUs has a cluster.
func (c *scheduler) isUnnamed() bool { return c != nil && c.cluster == "" && !c.isSplit }

// gpuCluster returns the name that the GPUs of the feed's scheduler have for their cluster, or "".
func (f *feed) gpuCluster() string {
	if f == nil || f.partOf == nil {
		return ""
	}
	return f.partOf.cluster
}

// Resolve matches the schedulers with the nodes of the GPU inventory, and must follow each Advance. The keys of nodes
// are as the exporters state them. Each value is the cluster that the node has so far. Resolve updates those values.
// sites has the names for nodes that no scheduler mentions. A step that has been recorded gets no further names.
func (s *Step) Resolve(nodes, sites map[NodeKey]string, isRecorded bool) {
	stated := slices.SortedFunc(maps.Keys(nodes), func(a, b NodeKey) int {
		return cmp.Or(strings.Compare(a.Node, b.Node), strings.Compare(a.Cluster, b.Cluster))
	})
	feeds := s.sortedFeeds()
	mentions := s.findMentions(feeds, stated)
	schedulers := groupFeeds(stated, mentions)
	forgetMovedNodes(schedulers, nodes)
	for _, c := range schedulers {
		c.findCluster(nodes)
	}
	if !isRecorded {
		s.nameClusters(schedulers, nodes)
	}
	s.nameSitesWithoutGPUs(feeds, mentions, isRecorded)
	for _, c := range schedulers {
		for _, key := range c.nodes {
			if key.Cluster == "" && c.cluster != "" {
				nodes[key] = c.cluster
			}
		}
	}

	s.mentions = make(map[NodeKey][]mention, len(nodes))
	for _, key := range stated {
		if len(mentions[key]) == 0 {
			nodes[key] = cmp.Or(nodes[key], sites[key])
		}
		resolved := NodeKey{nodes[key], key.Node}
		if len(mentions[key]) >= len(s.mentions[resolved]) { // The silent GPUs of a node may state another cluster.
			s.mentions[resolved] = mentions[key]
		}
	}
	s.gpuNodes = newNodeIndex(slices.Collect(maps.Keys(s.mentions)))
	s.placeFeeds(feeds, schedulers)
	s.dropSuperseded()
}

// groupFeeds returns the schedulers of some nodes, in the order of their first nodes, and sets feed.partOf.
func groupFeeds(nodes []NodeKey, mentions map[NodeKey][]mention) (schedulers []*scheduler) {
	parent := map[*feed]*feed{}
	root := func(f *feed) *feed {
		for parent[f] != nil {
			parent[f], f = cmp.Or(parent[parent[f]], parent[f]), parent[f]
		}
		return f
	}
	feedsOf := make([][]*feed, len(nodes))
	for i, key := range nodes {
		feedsOf[i] = schedulerFeeds(mentions[key])
		for _, f := range feedsOf[i] {
			if a, b := root(feedsOf[i][0]), root(f); a != b {
				parent[b] = a
			}
		}
	}

	byRoot := map[*feed]*scheduler{}
	for i, feeds := range feedsOf {
		if len(feeds) == 0 {
			continue
		}
		c := byRoot[root(feeds[0])]
		if c == nil {
			c = &scheduler{}
			byRoot[root(feeds[0])] = c
			schedulers = append(schedulers, c)
		}
		c.nodes = append(c.nodes, nodes[i])
		for _, f := range feeds {
			if f.partOf == nil {
				f.partOf = c
				c.feeds = append(c.feeds, f)
				c.label = cmp.Or(c.label, f.cluster)
			}
		}
	}
	return schedulers
}

// schedulerFeeds returns the feeds that may schedule a node. A health checker does not, and may serve several clusters.
// If clusters with different labels have a node of this name, nothing says which is meant.
func schedulerFeeds(mentions []mention) (feeds []*feed) {
	label := ""
	for _, m := range mentions {
		if label = cmp.Or(label, m.feed.cluster); m.feed.cluster != "" && m.feed.cluster != label {
			return nil
		}
		if m.feed.rows[0].Scheduler != "" {
			feeds = append(feeds, m.feed)
		}
	}
	return feeds
}

// forgetMovedNodes takes the name from a node that has joined the scheduler of another named cluster. A name belongs to
// the scheduler that has most of its nodes.
func forgetMovedNodes(schedulers []*scheduler, nodes map[NodeKey]string) {
	most, owners := map[string]int{}, map[string]*scheduler{}
	for _, c := range schedulers {
		counts := map[string]int{}
		for _, key := range c.nodes {
			name := nodes[key]
			if counts[name]++; name != "" && counts[name] > most[name] {
				most[name], owners[name] = counts[name], c
			}
		}
	}
	for _, c := range owners {
		for _, key := range c.nodes {
			if key.Cluster == "" && owners[nodes[key]] != c {
				nodes[key] = ""
			}
		}
	}
}

// findCluster finds the cluster of the scheduler's nodes. A node without a label of its own keeps the name that it
// was given, or else its runs and failures would be cut in two whenever another scheduler came or went.
func (c *scheduler) findCluster(nodes map[NodeKey]string) {
	for _, key := range c.nodes {
		name := key.Cluster
		if name == "" && nodes[key] != "" {
			name = cmp.Or(c.label, nodes[key])
		}
		if c.cluster = cmp.Or(c.cluster, name); name != "" && name != c.cluster {
			c.cluster, c.isSplit = "", true
			return
		}
	}
}

// nameClusters names the clusters of the schedulers that their GPUs' labels do not tell apart.
func (s *Step) nameClusters(schedulers []*scheduler, nodes map[NodeKey]string) {
	var unlabeled []*scheduler
	for _, c := range schedulers {
		if slices.ContainsFunc(c.nodes, func(key NodeKey) bool { return key.Cluster == "" }) {
			unlabeled = append(unlabeled, c)
		}
	}
	if len(unlabeled) < 2 || !slices.ContainsFunc(unlabeled, (*scheduler).isUnnamed) {
		return
	}
	rivals := s.findRivals(unlabeled)
	owners := ownersOfSites(unlabeled)
	isTaken := map[string]bool{}
	for _, name := range nodes {
		isTaken[name] = true
	}
	for _, c := range unlabeled {
		if !c.isUnnamed() || !slices.ContainsFunc(c.feeds, func(f *feed) bool { return rivals[f.scheduler] }) {
			continue
		}
		name := c.label
		for _, l := range c.siteLabels() {
			if name == "" && owners[l] == c && !isTaken[l.Value] {
				name = l.Value
			}
		}
		c.cluster = cmp.Or(name, c.nodes[0].Node)
		isTaken[c.cluster] = true
	}
}

// findRivals returns the kinds of which there is evidently more than one scheduler. Having no GPU node in common does
// not show that, because one exporter may be split into shards. But shards are at one site, make no complete lists, and
// never run the same workload.
func (s *Step) findRivals(schedulers []*scheduler) map[string]bool {
	rivals := map[string]bool{}
	firsts := map[string]*feed{} // By kind.
	isAsked := map[*scheduler]bool{}
	for _, c := range schedulers {
		isAsked[c] = true
		for _, f := range c.feeds {
			// With one kind of facts alone, the labels of a node or a pod look like those of a site.
			if isWhole := f.listTime != 0 || (f.listsNodes && f.runsWorkloads); !isWhole && f.cluster == "" {
				continue
			}
			first := cmp.Or(firsts[f.scheduler], f)
			firsts[f.scheduler] = first
			if first.partOf != c && (f.isElsewhereThan(first) || f.listTime != 0) {
				rivals[f.scheduler] = true
			}
		}
	}
	for _, rows := range s.Running {
		var runner *scheduler
		for _, r := range rows {
			if c := r.feed.partOf; isAsked[c] {
				if runner = cmp.Or(runner, c); c != runner {
					rivals[r.feed.scheduler] = true
				}
			}
		}
	}
	return rivals
}

// siteLabels returns the site labels of the scheduler's feeds. Short names such as site and region come first, before
// those that service discovery adds.
func (c *scheduler) siteLabels() (list []labels.Label) {
	for _, f := range c.feeds {
		list = append(list, f.siteLabels...)
	}
	slices.SortStableFunc(list, func(a, b labels.Label) int { return cmp.Compare(len(a.Name), len(b.Name)) })
	return list
}

// ownersOfSites returns the labels that tell a scheduler from the others. Another of its kind must have the label too,
// with another value.
func ownersOfSites(schedulers []*scheduler) map[labels.Label]*scheduler {
	type kindAndName struct{ scheduler, label string }
	owners, ownersOfNames := map[labels.Label]*scheduler{}, map[kindAndName]*scheduler{}
	for _, c := range schedulers {
		for _, l := range c.siteLabels() {
			setSoleOwner(owners, l, c)
			setSoleOwner(ownersOfNames, kindAndName{c.feeds[0].scheduler, l.Name}, c)
		}
	}
	maps.DeleteFunc(owners, func(l labels.Label, c *scheduler) bool {
		return c == nil || ownersOfNames[kindAndName{c.feeds[0].scheduler, l.Name}] == c
	})
	return owners
}

// setSoleOwner maps a key to a scheduler, or to nil once it has had two.
func setSoleOwner[K comparable](owners map[K]*scheduler, key K, c *scheduler) {
	if owner, isOwned := owners[key]; isOwned && owner != c {
		c = nil
	}
	owners[key] = c
}

// placeFeeds gives the feeds their GPU nodes, and notes which labels stand for which cluster.
func (s *Step) placeFeeds(feeds []*feed, schedulers []*scheduler) {
	for key, mentions := range s.mentions {
		for _, m := range mentions {
			if m.feed.gpuNodes == nil {
				m.feed.gpuNodes = map[NodeKey]string{}
			}
			m.feed.gpuNodes[key] = m.name
		}
	}
	for l, c := range ownersOfSites(schedulers) {
		s.clusterOfSite[l] = cmp.Or(c.cluster, s.clusterOfSite[l])
	}
	s.clusterOfLabel, s.listing = map[string]string{}, map[lister]bool{}
	for _, f := range feeds {
		if f.cluster != "" && f.partOf != nil && !f.partOf.isSplit {
			s.clusterOfLabel[f.cluster] = max(s.clusterOfLabel[f.cluster], f.gpuCluster())
		}
		isNodeInfo := func(r Row) bool { return r.Field == FieldNodeInfo && !r.IsLastKnown }
		if slices.ContainsFunc(f.rows, isNodeInfo) {
			s.listing[lister{f.rows[0].Scheduler, f.cluster, f.gpuCluster()}] = true
		}
	}
}

// SchedulesGPUs reports whether any feed mentions a node of the GPU inventory.
func (s *Step) SchedulesGPUs() bool {
	for _, f := range s.feeds {
		if len(f.gpuNodes) > 0 {
			return true
		}
	}
	return false
}

// ClusterOf returns the name that the GPUs have for the cluster of a scheduler's row. If the row's feed mentions no GPU
// node, as that of a queue does not, the labels that it shares with such a feed decide.
func (s *Step) ClusterOf(r *Row) string {
	if label := r.First(s.Config.ClusterLabels); label != "" {
		if cluster, isPlaced := s.clusterOfLabel[label]; isPlaced {
			return cluster
		}
		return label
	}
	if cluster := r.feed.gpuCluster(); cluster != "" {
		return cluster
	}
	for _, l := range r.others {
		if cluster := s.clusterOfSite[l]; cluster != "" {
			return cluster
		}
	}
	return ""
}

// InCluster returns the rows of a scheduler that apply to a cluster. Either side may lack the label, as long as that is
// not ambiguous.
func (s *Step) InCluster(rows []*Row, cluster string) []*Row {
	labelOf := func(r *Row) string { return r.First(s.Config.ClusterLabels) }
	isLabeled := cluster != "" && slices.ContainsFunc(rows, func(r *Row) bool { return labelOf(r) == cluster })
	own := keep(rows, func(r *Row) bool {
		if label := labelOf(r); label != "" || isLabeled {
			return label == cluster
		}
		of := s.ClusterOf(r)
		isOfUnnamedCluster := r.feed != nil && r.feed.partOf.isUnnamed()
		return of == cluster || (of == "" && !isOfUnnamedCluster)
	})
	if len(own) > 0 || cluster != "" {
		return own
	}
	// Only the rows name a cluster. They apply if they all name the same one.
	nameOf := func(r *Row) string { return cmp.Or(labelOf(r), s.ClusterOf(r)) }
	if slices.ContainsFunc(rows, func(r *Row) bool { return nameOf(r) != nameOf(rows[0]) }) {
		return nil
	}
	return rows
}

// On returns the rows that an index by workload has for a pod or job on a node of the GPU inventory. Even within one
// cluster, a feed that does not mention the node may be about a namesake. Its rows are left out if a feed that does
// mention the node knows the workload, or if no feed does, and the workload has all its GPUs on other GPU nodes.
func (s *Step) On(index map[WorkloadKey][]*Row, node NodeKey, key WorkloadKey) []*Row {
	return s.ofOwnScheduler(index[key], node, key)
}

// OfNamespace is like On for the descriptions of a pod's namespace.
func (s *Step) OfNamespace(node NodeKey, pod WorkloadKey) []*Row {
	rows := s.InCluster(s.Namespaces[WorkloadKey{Namespace: pod.Namespace}], node.Cluster)
	// Among shards, a namespace and its pods are in different feeds. But a feed without GPU nodes must be at their site.
	mentions := s.mentions[node]
	rows = keep(rows, func(r *Row) bool {
		isSameSite := func(m mention) bool { return m.feed.cluster == r.feed.cluster && m.feed.site == r.feed.site }
		return r.feed == nil || len(r.feed.gpuNodes) > 0 || len(mentions) == 0 || slices.ContainsFunc(mentions, isSameSite)
	})
	if len(rows) < 2 {
		return rows
	}
	return s.ofOwnScheduler(rows, node, pod)
}

func (s *Step) ofOwnScheduler(rows []*Row, node NodeKey, key WorkloadKey) []*Row {
	rows = s.InCluster(rows, node.Cluster)
	isLocal := func(r *Row) bool { return r.feed != nil && r.feed.gpuNodes[node] != "" }
	if !slices.ContainsFunc(rows, func(r *Row) bool { return !isLocal(r) }) {
		return rows
	}
	var localMetrics []string
	for _, r := range rows {
		if isLocal(r) && !slices.Contains(localMetrics, r.Selector[0].Value) {
			localMetrics = append(localMetrics, r.Selector[0].Value)
		}
	}
	mayBeHere := func(r *Row) bool {
		_, isOtherNode := s.FindNode(s.NodeOfFact(r))
		return !isOtherNode
	}
	requests := s.Requested[key]
	isKnownHere := len(localMetrics) > 0 || slices.ContainsFunc(requests, isLocal) ||
		slices.ContainsFunc(s.Running[key], isLocal)
	isUnscheduled := len(s.mentions[node]) == 0 && len(requests) > 0 && !slices.ContainsFunc(requests, mayBeHere)
	return keep(rows, func(r *Row) bool {
		if r.feed == nil || len(r.feed.nodes) == 0 { // It is tied to no node, as when its target has gone.
			return !slices.Contains(localMetrics, r.Selector[0].Value)
		}
		return isLocal(r) || (!isKnownHere && !isUnscheduled)
	})
}

// keep returns the rows that are wanted. It makes a copy only if it must drop some.
func keep(rows []*Row, isWanted func(*Row) bool) []*Row {
	isUnwanted := func(r *Row) bool { return !isWanted(r) }
	if !slices.ContainsFunc(rows, isUnwanted) {
		return rows
	}
	return slices.DeleteFunc(slices.Clone(rows), isUnwanted)
}
