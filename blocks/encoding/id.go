package columns

import (
	"cmp"
	"encoding/binary"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/model/labels"
)

// ID names a label set without the name of the metric: the same on all days and for all metrics of a GPU. Files are
// sorted by it. Place keeps the series of a cluster together, in it those of a node, and in it those of a GPU, so that
// who reads one of these reads few pages. All is a hash of all labels, which makes the ID unique.
type ID struct{ Place, All uint64 }

// Compare orders IDs.
func (i ID) Compare(o ID) int {
	return cmp.Or(cmp.Compare(i.Place, o.Place), cmp.Compare(i.All, o.All))
}

// Bytes returns the ID as it stands in files, in the same order.
func (i ID) Bytes() (b [16]byte) {
	binary.BigEndian.PutUint64(b[:8], i.Place)
	binary.BigEndian.PutUint64(b[8:], i.All)
	return b
}

func idOf(b []byte) ID { return ID{binary.BigEndian.Uint64(b), binary.BigEndian.Uint64(b[8:])} }

// places are the labels that say where a series is, and the bits of Place that each takes. Of each, the first label
// that a series has counts. They are part of the format: another list would give the same series other IDs.
var places = [...]struct {
	labels []string
	bits   uint
}{
	{[]string{"cluster"}, 16},
	{[]string{"node", "Hostname", "hostname", "kubernetes_node", "instance"}, 24},
	{[]string{"UUID", "gpu"}, 24},
}

// Hasher makes IDs. Its buffer is used again, so one belongs to one goroutine.
type Hasher struct {
	// Without are labels that count as absent: those that tell HA twins apart.
	Without []string
	buf     []byte
}

// ID returns the ID of a label set: xxhash64 of its names and values, each followed by a byte 0xff, in the order of the
// names, and likewise of the values that say where it is.
func (h *Hasher) ID(ls labels.Labels) ID {
	h.buf = h.buf[:0]
	ls.Range(func(l labels.Label) {
		if l.Name == labels.MetricName || slices.Contains(h.Without, l.Name) {
			return
		}
		h.buf = append(append(append(append(h.buf, l.Name...), 0xff), l.Value...), 0xff)
	})
	id := ID{All: xxhash.Sum64(h.buf)}
	for _, p := range places {
		id.Place <<= p.bits
		for _, name := range p.labels {
			if value := ls.Get(name); value != "" && !slices.Contains(h.Without, name) {
				id.Place |= xxhash.Sum64String(value) >> (64 - p.bits)
				break
			}
		}
	}
	return id
}
