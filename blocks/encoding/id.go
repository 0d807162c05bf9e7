package encoding

import (
	"cmp"
	"encoding/binary"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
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
}{
	{[]string{"cluster"}, 16},
	{[]string{"node", "Hostname", "hostname", "kubernetes_node", "instance"}, 24},
	{[]string{"UUID", "gpu"}, 24},
}

// Hasher computes series IDs. It is not safe for concurrent use.
type Hasher struct {
	// Without lists labels to ignore, normally the HA replica labels.
	Without []string
	buf     []byte
}

// ID returns the ID of a label set. Its Hash is the xxhash64 of the sorted names and values, each followed by 0xff.
func (h *Hasher) ID(ls labels.Labels) ID {
	h.buf = h.buf[:0]
	ls.Range(func(l labels.Label) {
		if l.Name == model.MetricNameLabel || slices.Contains(h.Without, l.Name) {
			return
		}
		h.buf = append(append(append(append(h.buf, l.Name...), 0xff), l.Value...), 0xff)
	})
	id := ID{Hash: xxhash.Sum64(h.buf)}
	for _, field := range localityFields {
		id.Locality <<= field.bits
		for _, name := range field.labels {
			if value := ls.Get(name); value != "" && !slices.Contains(h.Without, name) {
				id.Locality |= xxhash.Sum64String(value) >> (64 - field.bits)
				break
			}
		}
	}
	return id
}
