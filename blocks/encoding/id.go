package encoding

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/series"
)

// ID identifies a label set, excluding the metric name, and is stable across blocks. Files are sorted by ID.
//
// Locality starts with the shard key, which all series of a node (server) share. Hashes of the cluster, node and GPU
// follow, so that selecting one of these reads few pages. Hash covers all labels and makes the ID unique.
type ID struct{ Locality, Hash uint64 }

// Compare orders IDs by Locality, then by Hash.
func (i ID) Compare(o ID) int {
	a, b := i.Locality, o.Locality
	if a == b {
		a, b = i.Hash, o.Hash
	}
	return cmp.Compare(a, b)
}

// Bytes returns the stored form of the ID, which sorts in the same order as Compare.
func (i ID) Bytes() (b [16]byte) {
	binary.BigEndian.PutUint64(b[:8], i.Locality)
	binary.BigEndian.PutUint64(b[8:], i.Hash)
	return b
}

func decodeID(b []byte) ID {
	return ID{Locality: binary.BigEndian.Uint64(b), Hash: binary.BigEndian.Uint64(b[8:])}
}

// The widths of the fields of ID.Locality, from the most significant. They are part of the storage format.
const (
	shardBits   = 6
	clusterBits = 14
	nodeBits    = 22
	gpuBits     = 22
)

// The labels that ID.Locality is computed from. The first one that a series has is used.
var (
	nodeLabels = [...]string{"node", "Hostname", "hostname", "kubernetes_node"}
	gpuLabels  = [...]string{"UUID", "gpu"}
)

// usualReplicaLabels never affect ID.Locality. Other replica labels work too, but are slower to deduplicate.
var usualReplicaLabels = [...]string{"prometheus_replica", "__replica__", "replica"}

// IsShardLabel reports whether a label can affect the shard of a series.
func IsShardLabel(name string) bool {
	return name == "cluster" || name == "instance" || name == "namespace" || slices.Contains(nodeLabels[:], name)
}

// MaxShards is the number of distinct shard keys.
const MaxShards = 1 << shardBits

// ShardKey returns the bits of the ID that determine its shard, a number below MaxShards.
func (i ID) ShardKey() uint8 { return uint8(i.Locality >> (64 - shardBits)) }

// NodeLocality returns the lowest Locality that a series of the same node can have.
func (i ID) NodeLocality() uint64 { return i.Locality >> gpuBits << gpuBits }

// FirstID returns the lowest ID with the given shard key.
func FirstID(shardKey uint8) ID { return ID{Locality: uint64(shardKey) << (64 - shardBits)} }

// Shard is one of Count consecutive ranges of IDs that hold about equally many nodes. If Count is a power of two, the
// IDs in a shard are those that start with Index.
type Shard struct{ Index, Count uint32 }

// AllSeries returns the Shard that holds all series. It is the zero value.
func AllSeries() Shard { return Shard{} }

// Validate checks that s is zero, or one of at most MaxShards shards.
func (s Shard) Validate() error {
	if s.Count > MaxShards || s.Index >= max(s.Count, 1) {
		return fmt.Errorf("invalid shard %d of %d", s.Index, s.Count)
	}
	return nil
}

// Compare returns -1 if a series is in an earlier shard, 0 if it is in s, and +1 if it is in a later one.
func (s Shard) Compare(id ID) int { return cmp.Compare(id.ShardIndex(s.Count), s.Index) }

// ShardIndex returns which of count shards the series is in.
func (i ID) ShardIndex(count uint32) uint32 { return uint32(i.ShardKey()) * count / MaxShards }

// Contains reports whether a series is in the shard.
func (s Shard) Contains(id ID) bool { return s.Compare(id) == 0 }

// Overlaps reports whether a series may be in both s and o.
func (s Shard) Overlaps(o Shard) bool {
	if s.Count == 0 || o.Count == 0 {
		return true
	}
	// A shard covers the fraction [Index/Count, (Index+1)/Count) of the keys. Cross-multiplying avoids the division.
	return s.Index*o.Count < (o.Index+1)*s.Count && o.Index*s.Count < (s.Index+1)*o.Count
}

// Hasher computes series IDs. It is not safe for concurrent use.
type Hasher struct {
	// Without lists labels to ignore, normally the HA replica labels.
	Without []string
	buf     []byte
	labels  []labels.Label
}

// ID returns the ID of a label set. Its Hash is the xxhash64 of the sorted names and values, each followed by 0xff.
func (h *Hasher) ID(ls labels.Labels) ID {
	h.labels = h.labels[:0]
	ls.Range(func(l labels.Label) { h.labels = append(h.labels, l) })
	return h.SliceID(h.labels)
}

// SliceID is like ID for labels that are sorted by name.
func (h *Hasher) SliceID(ls []labels.Label) ID {
	return ID{Locality: h.locality(ls), Hash: h.hash(ls, nil)}
}

// hash returns the hash of ls without the metric name, h.Without and skip.
func (h *Hasher) hash(ls []labels.Label, skip []string) uint64 {
	buf := h.buf[:0]
	for _, l := range ls {
		if l.Name != model.MetricNameLabel && !slices.Contains(h.Without, l.Name) && !slices.Contains(skip, l.Name) {
			buf = append(buf, l.Name...)
			buf = append(buf, 0xff)
			buf = append(buf, l.Value...)
			buf = append(buf, 0xff)
		}
	}
	h.buf = buf
	return xxhash.Sum64(buf)
}

func (h *Hasher) locality(ls []labels.Label) uint64 {
	cluster := h.first(ls, isSet, "cluster")
	// IsHostName skips values that many machines share, such as localhost or the NUMA node in node="0".
	node := h.first(ls, series.IsHostName[string], nodeLabels[:]...)
	var namespace string
	if node == "" {
		// A single target such as kube-state-metrics can describe a whole cluster, so divide its series further.
		node = h.first(ls, series.IsHostName[string], "instance")
		namespace = h.first(ls, isSet, "namespace")
	}

	h.buf = h.buf[:0]
	for _, value := range [...]string{cluster, node, namespace} {
		h.buf = append(append(h.buf, value...), 0xff)
	}
	locality := xxhash.Sum64(h.buf) >> (64 - shardBits)
	locality = appendHash(locality, xxhash.Sum64String(cluster), clusterBits)
	locality = appendHash(locality, xxhash.Sum64String(node), nodeBits)
	if gpu := h.first(ls, isSet, gpuLabels[:]...); gpu != "" {
		return appendHash(locality, xxhash.Sum64String(gpu), gpuBits)
	}
	// A node has hundreds of series of some metrics. In a block that keeps HA replicas, this stores those of a series
	// next to each other, and in the order in which deduplication reads them.
	return appendHash(locality, h.hash(ls, usualReplicaLabels[:]), gpuBits)
}

// appendHash shifts the high bits of hash into field.
func appendHash(field, hash uint64, bits uint) uint64 { return field<<bits | hash>>(64-bits) }

// first returns the first usable value among the named labels, or "".
func (h *Hasher) first(ls []labels.Label, usable func(string) bool, names ...string) string {
	for _, name := range names {
		i := slices.IndexFunc(ls, func(l labels.Label) bool { return l.Name == name })
		if i >= 0 && usable(ls[i].Value) && !slices.Contains(h.Without, name) {
			return ls[i].Value
		}
	}
	return ""
}

func isSet(value string) bool { return value != "" }
