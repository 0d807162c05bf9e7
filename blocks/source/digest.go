package source

import (
	"context"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// A digest read fetches a series from one ingester, if checksums show that the others have nothing to add. That
// ingester then has all that HA deduplication needs, and sends only the result. See docs/design/replication.md.

// FewSeries is the most series on an ingester for which neither compression nor the second call of a digest read pays.
const FewSeries = 256

// Output describes the samples that the caller will make of each series.
type Output struct {
	Start, End  int64 // Inclusive, in Unix ms.
	Deduplicate bool  // Whether it merges HA replicas.
	Now         int64 // See dedup.Series.Now.
}

// Group names series that ingesters compare as a whole: those of one node, or else those of one slot and shard key. It
// begins with that key.
//
// INVARIANT: All series that a Join returns together are in one group.
type Group uint64

// ShardKey returns the encoding.ID.ShardKey of the group's series.
func (g Group) ShardKey() uint8 { return encoding.ID{Locality: uint64(g)}.ShardKey() }

// Grouper finds the groups of a request's series. It is not safe for concurrent use.
type Grouper struct {
	tenant string
	keys   slots.Keys
	bySlot bool // Slots keep the request's HA replicas and aliases together.
	buf    []byte
}

// NewGrouper returns a Grouper for a request without Renames. It assumes the default slot labels. With others, a group
// may be spread over several ingesters of a zone. Its digests then never match, which affects only speed.
func NewGrouper(req Request) *Grouper {
	keys := slots.DefaultKeys()
	return &Grouper{tenant: req.Tenant, keys: keys, bySlot: !req.IgnoreMetric && keys.Ignores(req.ReplicaLabels)}
}

// Of returns the group of a series in a NameTable.
func (g *Grouper) Of(table Table, ref Ref) Group {
	if !g.bySlot || ref.hasNode {
		return Group(ref.ID.NodeLocality())
	}
	name := table.(*NameTable).Name(ref.Row)
	if hasNode(name) {
		return Group(ref.ID.NodeLocality())
	}
	g.buf = name.AppendLabelBytes(g.buf[:0])
	return Group(encoding.FirstID(ref.ID.ShardKey()).Locality | uint64(g.keys.Slot(g.tenant, g.buf)))
}

func hasNode(name Name) bool {
	namesNode := func(label string) bool { return series.IsHostName(name.Get(label)) }
	return slices.ContainsFunc(slots.DefaultKeys().Node, namesNode)
}

// Digest describes what one ingester has selected of a group.
type Digest struct {
	Group    Group
	Series   uint32 // It counts each HA replica.
	Known    bool   // Checksum is valid.
	Checksum uint64 // Of the labels and samples of all series.
}

// Checksummer is an optional interface for the Loader of a NameTable.
type Checksummer interface {
	// Checksum returns a checksum of a series' samples in the request's time range, and possibly of others.
	Checksum(ref Ref) (checksum uint64, known bool)
}

// Digests returns the digests of the series that a request has selected, in no particular order.
func Digests(req Request, l *List) (digests []Digest) {
	grouper := NewGrouper(req)
	indexes := map[Group]int{}
	var d *Digest // That of the previous series.
	for _, b := range l.Batches {
		for i, ref := range b.Refs {
			if isOtherHAReplica := i > 0 && ref.ID == b.Refs[i-1].ID; !isOtherHAReplica {
				group := grouper.Of(b.Table, ref)
				index, ok := indexes[group]
				if !ok {
					index = len(digests)
					indexes[group] = index
					digests = append(digests, Digest{Group: group, Known: true})
				}
				d = &digests[index]
			}
			if invariants.Enabled && grouper.Of(b.Table, ref) != d.Group {
				invariants.Failf("the HA replicas of series %v are in different groups", ref.ID)
			}
			d.add(b.Table.(*NameTable), ref)
		}
	}
	return digests
}

func (d *Digest) add(table *NameTable, ref Ref) {
	d.Series++
	checksummer, ok := table.Loader.(Checksummer)
	if !ok || !d.Known {
		d.Known = false
		return
	}
	var hash uint64
	hash, d.Known = checksummer.Checksum(ref)
	hash = Mix(hash, ref.ID.Hash)
	hash = Mix(hash, xxhash.Sum64String(table.Name(ref.Row).Metric))
	hash = Mix(hash, xxhash.Sum64String(table.HAReplica(ref.Row)))
	d.Checksum += hash
}

// Mix adds a word to a hash, with a step of SplitMix64 (Steele, Lea and Flood, 2014). It runs for each sample that is
// written, and unlike xxhash, it is inlined.
func Mix(hash, word uint64) uint64 {
	x := (hash ^ word) + 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// Share is what a digest read takes from one ingester.
type Share struct {
	// Sole lists the groups that are read from no other ingester. A series of those may be replaced by its
	// Request.Output, under the labels of any of its HA replicas, or be left out if that is empty.
	Sole []Group
	// Joint lists the groups on which the ingesters do not agree. They are read as they are stored.
	Joint []Group
}

// Divisible is the Selection of an ingester that offers a digest read.
type Divisible interface {
	Selection
	// Digests describes the series as they were at the time of the scan.
	Digests() []Digest
	// StreamsOf is like Streams for some groups. They have at least the samples that their digests cover.
	StreamsOf(ctx context.Context, ids IDRange, share Share) []Stream
}
