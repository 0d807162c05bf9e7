package source

import (
	"fmt"
	"slices"
	"strings"
	"unique"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/alias"
)

// Identity says which stored series get the same position in a stream, because the caller will merge them.
type Identity struct {
	// ReplicaLabels are left out of IDs. They must be sorted.
	ReplicaLabels []string
	// Renames holds {from, to} pairs of label names. The ID of a DCGM series is computed after renaming its labels.
	Renames [][2]string
	// IgnoreMetric orders series by ID alone, which brings the aliases of a metric together.
	IgnoreMetric bool
}

// Identifier applies an Identity to the series of one metric at a time. It is not safe for concurrent use.
type Identifier struct {
	identity Identity
	metric   string
	renames  [][2]string // The renames that apply to metric.
	key      string

	hasher   encoding.Hasher
	labels   []labels.Label
	values   []string
	replicas []string // The first two distinct results of HAReplica. Searching them is faster than unique.Make.
}

// NewIdentifier returns an Identifier for the series of a metric.
func NewIdentifier(identity Identity, metric string) *Identifier {
	i := &Identifier{identity: identity, hasher: encoding.Hasher{Without: identity.ReplicaLabels}}
	i.setMetric(metric)
	return i
}

// setMetric switches to the series of another metric.
func (i *Identifier) setMetric(metric string) {
	initialized := i.key != ""
	if initialized && (metric == i.metric || len(i.identity.Renames) == 0) {
		return // Only the renames depend on the metric.
	}
	i.metric = metric
	i.renames = nil
	// Renames apply only to the metrics of DCGM, NVIDIA's GPU monitoring.
	if alias.IsDCGM(metric) {
		i.renames = i.identity.Renames
	}
	i.key = fmt.Sprintf("%q %q", i.identity.ReplicaLabels, i.renames)
}

// Key is equal for identifiers that give the same results.
func (i *Identifier) Key() string { return i.key }

// ID returns the ID of a series with the given sorted labels, which it may modify.
func (i *Identifier) ID(list []labels.Label) encoding.ID {
	for _, pair := range i.renames {
		list = rename(list, pair)
	}
	return i.hasher.SliceID(list)
}

// HAReplica returns the values of the replica labels joined by 0xff, which is invalid UTF-8 and so occurs in no value.
func (i *Identifier) HAReplica(get func(label string) string) string {
	i.values = i.values[:0]
	for _, name := range i.identity.ReplicaLabels {
		i.values = append(i.values, get(name))
	}
	joined := strings.Join(i.values, "\xff")
	if known := slices.Index(i.replicas, joined); known >= 0 {
		return i.replicas[known]
	}
	joined = unique.Make(joined).Value()
	i.replicas = AddHAReplica(i.replicas, joined)
	return joined
}

// rename applies a {from, to} pair to labels sorted by name, and keeps them sorted. If both labels exist with different
// values, it changes nothing.
func rename(list []labels.Label, pair [2]string) []labels.Label {
	byName := func(l labels.Label, name string) int { return strings.Compare(l.Name, name) }
	from, ok := slices.BinarySearchFunc(list, pair[0], byName)
	if !ok {
		return list
	}
	renamed := labels.Label{Name: pair[1], Value: list[from].Value}
	if to, ok := slices.BinarySearchFunc(list, pair[1], byName); ok && list[to] != renamed {
		return list
	}
	list = slices.Delete(list, from, from+1)
	if to, ok := slices.BinarySearchFunc(list, pair[1], byName); !ok {
		list = slices.Insert(list, to, renamed)
	}
	return list
}

// identified is what an Identifier has derived from a LabelSet.
type identified struct {
	key       string // See Identifier.Key.
	id        encoding.ID
	haReplica string
	names     unique.Handle[string] // The label names, each followed by 0xff. Few sets differ in them.
	hasNode   bool
	earlier   *identified // The result for the key that was used before, if any. It has none itself.
}

// NameKey is a map key that tells stored series apart by their ID. It is much shorter than their labels.
type NameKey struct {
	id        encoding.ID
	names     unique.Handle[string] // The ID is the same before and after a label is renamed.
	haReplica string
	metric    string
}

// NameKey returns the key of a series. Only the keys of one Identity can be compared.
func (i *Identifier) NameKey(n Name) NameKey {
	known := i.identify(n)
	return NameKey{id: known.id, names: known.names, haReplica: known.haReplica, metric: n.Metric}
}

// identify caches its result in the label set, which the series of many metrics and blocks may share. The set keeps two
// results, because each step of the GPU model reads it both with and without deduplication.
func (i *Identifier) identify(n Name) *identified {
	i.setMetric(n.Metric)
	last := n.Set.identified.Load()
	for known := last; known != nil; known = known.earlier {
		if known.key == i.key {
			return known
		}
	}
	i.labels = n.Set.Append(i.labels[:0])
	names := make([]byte, 0, 512)
	for _, l := range i.labels {
		names = append(names, l.Name...)
		names = append(names, 0xff)
	}
	known := &identified{key: i.key, haReplica: i.HAReplica(n.Get), names: unique.Make(string(names))}
	known.hasNode = hasNode(n)
	known.id = i.ID(i.labels) // It may rename i.labels, whereas names must hold the stored ones.
	if last != nil {
		known.earlier = new(*last)
		known.earlier.earlier = nil
	}
	n.Set.identified.Store(known)
	return known
}
