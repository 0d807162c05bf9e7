package slots

import (
	"errors"
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/series"
)

// Keys names the labels that determine a series' slot. Cluster and Node are lists of alternatives, of which
// the first one present in the series is used. A node label whose value is not a host name (see series.IsHostName)
// counts as absent. All Varve processes must use the same Keys.
type Keys struct {
	Cluster []string // labels that name the monitored cluster
	Node    []string // labels that name the monitored machine
	// replica lists the usual HA replica labels, which are never hashed. It does not follow the deduplication flags,
	// because those may differ during a rollout, and members must agree on the slot of every series. With other labels,
	// the replicas of a series without a node are in different slots, all of which queries read.
	replica []string
}

// DefaultKeys returns the labels used by dcgm-exporter and by Prometheus on Kubernetes.
func DefaultKeys() Keys {
	return Keys{
		Cluster: []string{"cluster"},
		Node:    []string{"node", "Hostname", "hostname", "kubernetes_node"},
		replica: []string{"prometheus_replica", "__replica__", "replica"},
	}
}

// Validate checks for missing, empty and duplicate label names.
func (k *Keys) Validate() error {
	if len(k.Cluster) == 0 || len(k.Node) == 0 {
		return errors.New("invalid slot labels: a cluster label and a node label are required")
	}
	seen := map[string]bool{}
	for _, name := range slices.Concat(k.Cluster, k.Node, k.replica) {
		switch {
		case name == "":
			return errors.New("invalid slot labels: label name is empty")
		case seen[name]:
			return fmt.Errorf("invalid slot labels: duplicate label %s", name)
		}
		seen[name] = true
	}
	return nil
}

// Ignores reports whether none of the labels ever affects a slot.
func (k *Keys) Ignores(names []string) bool {
	isHashed := func(name string) bool { return !slices.Contains(k.replica, name) }
	return !slices.ContainsFunc(names, isHashed)
}

// separator delimits hashed fields. It cannot occur in valid UTF-8.
const separator = 0xff

// Slot returns the slot for a canonical label set. All series of a node (a monitored machine) share a slot, across HA
// replicas. A series without a node label is hashed by all its labels except the replica labels, so that a large
// exporter cannot overload one slot.
func (k *Keys) Slot(tenant string, ls series.LabelBytes) Slot {
	cluster := firstValue(ls, k.Cluster, notEmpty[[]byte])
	node := firstValue(ls, k.Node, series.IsHostName[[]byte])
	if len(node) == 0 {
		return k.labelSetSlot(tenant, ls)
	}
	return nodeSlot(tenant, cluster, node)
}

// SlotForLabels is like Slot, but takes labels.Labels.
func (k *Keys) SlotForLabels(tenant string, ls labels.Labels) Slot {
	cluster := firstValue(ls, k.Cluster, notEmpty[string])
	node := firstValue(ls, k.Node, series.IsHostName[string])
	if node == "" {
		return k.labelSetSlot(tenant, series.AppendLabels(nil, ls))
	}
	return nodeSlot(tenant, cluster, node)
}

func notEmpty[V string | []byte](value V) bool { return len(value) > 0 }

// firstValue returns the first usable value among the named labels, or an empty one.
func firstValue[V string | []byte, L interface{ Get(name string) V }](ls L, names []string, usable func(V) bool) V {
	for _, name := range names {
		if value := ls.Get(name); usable(value) {
			return value
		}
	}
	var none V
	return none
}

// nodeSlot returns xxhash64(tenant 0xff cluster 0xff node) modulo Count.
func nodeSlot[T string | []byte](tenant string, cluster, node T) Slot {
	var buf [256]byte
	b := append(buf[:0], tenant...)
	b = append(b, separator)
	b = append(b, cluster...)
	b = append(b, separator)
	b = append(b, node...)
	return Slot(xxhash.Sum64(b) % Count)
}

// labelSetSlot returns xxhash64(tenant 0xff 0xff name 0xff value 0xff ...) modulo Count.
func (k *Keys) labelSetSlot(tenant string, ls series.LabelBytes) Slot {
	var buf [1024]byte
	b := append(buf[:0], tenant...)
	b = append(b, separator, separator)
	for {
		name, value, rest, ok := ls.Next()
		if !ok {
			return Slot(xxhash.Sum64(b) % Count)
		}
		ls = rest
		if slices.Contains(k.replica, string(name)) {
			continue
		}
		b = append(b, name...)
		b = append(b, separator)
		b = append(b, value...)
		b = append(b, separator)
	}
}

// maxPairs limits the (cluster, node) pairs that Matching hashes. More pairs would cover nearly every slot.
const maxPairs = 2 * Count

// Matching returns the slots that may contain matching series. It returns all slots unless the matchers restrict both
// the cluster and the node to finite sets.
func (k *Keys) Matching(tenant string, matchers []*labels.Matcher) Set {
	clusters, ok := firstValues(k.Cluster, notEmpty[string], matchers)
	if !ok {
		return All()
	}
	nodes, ok := firstValues(k.Node, series.IsHostName[string], matchers)
	if !ok || slices.Contains(nodes, "") || len(clusters)*len(nodes) > maxPairs {
		return All() // "" selects series without a node label, which can be in any slot.
	}
	var set Set
	for _, cluster := range clusters {
		for _, node := range nodes {
			set.Add(nodeSlot(tenant, cluster, node))
		}
	}
	return set
}

// firstValues returns every value that firstValue can yield for a series that satisfies matchers, including "" if the
// series may have no usable value. ok is false if the matchers do not limit the values to a finite set.
//
// For example, with the names node and Hostname, {node=~"a|", Hostname="b"} yields a and b. {Hostname="b"} alone is not
// limited, because a matching series may have any node, which takes precedence.
func firstValues(names []string, usable func(string) bool, matchers []*labels.Matcher) (values []string, ok bool) {
	for _, name := range names {
		allowed, ok := possibleValues(name, matchers)
		if !ok {
			return nil, false
		}
		alwaysUsable := true
		for _, value := range allowed {
			if usable(value) {
				values = append(values, value)
			} else {
				alwaysUsable = false
			}
		}
		if alwaysUsable { // firstValue never gets to the later names.
			return values, true
		}
	}
	return append(values, ""), true
}

// possibleValues returns the values that matchers allow for a label, with "" for absent. ok is false if they are
// unbounded.
func possibleValues(name string, matchers []*labels.Matcher) (values []string, ok bool) {
	excluded := func(v string) bool {
		return slices.ContainsFunc(matchers, func(m *labels.Matcher) bool { return m.Name == name && !m.Matches(v) })
	}
	for _, m := range matchers {
		if m.Name != name {
			continue
		}
		if values := series.PossibleValues(m); len(values) > 0 {
			return slices.DeleteFunc(slices.Clone(values), excluded), true
		}
	}
	return nil, false
}
