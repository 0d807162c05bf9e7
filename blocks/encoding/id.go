package encoding

import (
	"cmp"
	"encoding/binary"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/series"
)

// ID identifies a label set, excluding the metric name, and is stable across blocks. Files are sorted by ID. Locality
// groups series by their cluster, node (server) and GPU labels, so that selecting one of these reads few pages. Hash
// covers all labels and makes the ID unique.
type ID struct{ Locality, Hash uint64 }

// Compare orders IDs by Locality, then by Hash.
func (i ID) Compare(o ID) int {
	return cmp.Or(cmp.Compare(i.Locality, o.Locality), cmp.Compare(i.Hash, o.Hash))
}

// Bytes returns the stored form of the ID, which sorts in the same order as Compare.
func (i ID) Bytes() (b [16]byte) {
	binary.BigEndian.PutUint64(b[:8], i.Locality)
	binary.BigEndian.PutUint64(b[8:], i.Hash)
	return b
}

func decodeID(b []byte) ID { return ID{binary.BigEndian.Uint64(b), binary.BigEndian.Uint64(b[8:])} }

// localityFields defines the bit fields of ID.Locality. Each field hashes the first of its labels that the series has.
// The list is part of the storage format: changing it changes series IDs.
var localityFields = [...]struct {
	labels []string
	bits   uint
	isHost bool // Skip values that are not host names.
}{
	{[]string{"cluster"}, 16, false},
	{[]string{"node", "Hostname", "hostname", "kubernetes_node", "instance"}, 24, true},
	{[]string{"UUID", "gpu"}, 24, false},
}

// IsLocalityLabel reports whether a label can affect ID.Locality.
func IsLocalityLabel(name string) bool {
	for _, field := range localityFields {
		if slices.Contains(field.labels, name) {
			return true
		}
	}
	return false
}

// Shard holds the series whose ID.Locality is in [From, To). A zero To is unlimited, so the zero Shard holds all.
type Shard struct{ From, To uint64 }

// Contains reports whether a series is in the shard.
func (s Shard) Contains(id ID) bool {
	return id.Locality >= s.From && (s.To == 0 || id.Locality < s.To)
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
	buf := h.buf[:0]
	for _, l := range ls {
		if l.Name != model.MetricNameLabel && !slices.Contains(h.Without, l.Name) {
			buf = append(append(append(append(buf, l.Name...), 0xff), l.Value...), 0xff)
		}
	}
	h.buf = buf
	id := ID{Hash: xxhash.Sum64(h.buf)}
	for _, field := range localityFields {
		id.Locality <<= field.bits
		for _, name := range field.labels {
			value := get(ls, name)
			if value != "" && (!field.isHost || series.IsHostName(value)) && !slices.Contains(h.Without, name) {
				id.Locality |= xxhash.Sum64String(value) >> (64 - field.bits)
				break
			}
		}
	}
	return id
}

func get(ls []labels.Label, name string) string {
	for i := range ls {
		if ls[i].Name == name {
			return ls[i].Value
		}
	}
	return ""
}
