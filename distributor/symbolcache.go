package distributor

import (
	"slices"

	"github.com/prometheus/common/model"
)

// symbolCache maps label fragments to the symbol references that encode them in the current remote write 2.0 request.
// Each labelCache entry consists of two fragments that many series share: the metric name, and all other labels.
//
// Every request has its own symbol table, but within a request equal references mean equal labels. Once both fragments
// of an entry have been seen in the request, checking whether a series has that entry's labels only takes comparing
// about two dozen integers, without resolving the references to strings.
type symbolCache struct {
	requestID   uint32 // Incremented for each request. Table elements of other requests count as empty.
	names       [symbolCacheSlots]nameRefs
	otherLabels [symbolCacheSlots]restRefs
	refs        []uint32
}

// symbolCacheSlots is the size of the direct-mapped tables. Fragment IDs are assigned in order of arrival, so the
// fragments of one request rarely collide. A collision only costs a byte comparison.
const symbolCacheSlots = 1 << 11

type nameRefs struct {
	requestID, fragmentID uint32
	label                 [2]uint32 // References of the label's name and value.
}

type restRefs struct {
	requestID, fragmentID uint32
	from, to              uint32 // Range in symbolCache.refs.
	nameIndex             uint32 // Offset in that range from which the two references of __name__ were cut.
}

func (c *symbolCache) reset() {
	c.refs = c.refs[:0]
	c.requestID++
	if c.requestID == 0 { // Wrapped around.
		clear(c.names[:])
		clear(c.otherLabels[:])
		c.requestID = 1
	}
}

// matches reports whether refs are known to encode the labels of e.
// Equal IDs mean equal fragments, because fragmentTable numbers them with a counter that eviction does not lower.
func (c *symbolCache) matches(e *cacheEntry, refs []uint32) bool {
	name := &c.names[e.name.id%symbolCacheSlots]
	rest := &c.otherLabels[e.rest.id%symbolCacheSlots]
	if name.requestID != c.requestID || name.fragmentID != e.name.id ||
		rest.requestID != c.requestID || rest.fragmentID != e.rest.id {
		return false
	}

	// refs must be the references of the other labels, with those of the name inserted. For example, [1 2 5 6] with
	// the name [3 4] at index 2 matches [1 2 3 4 5 6].
	known := c.refs[rest.from:rest.to]
	if len(refs) != len(known)+2 {
		return false
	}
	at := rest.nameIndex
	sameName := refs[at] == name.label[0] && refs[at+1] == name.label[1]
	return sameName && slices.Equal(refs[:at], known[:at]) && slices.Equal(refs[at+2:], known[at:])
}

// add records that refs encode the labels of e. The caller must have verified that they do. symbol resolves a
// reference. If e is not in the labelCache, its fragments may have no IDs, in which case nothing is recorded.
func (c *symbolCache) add(e *cacheEntry, refs []uint32, symbol func(uint32) []byte) {
	if e.name.id == 0 || e.rest.id == 0 || len(c.refs)+len(refs) > maxPooledElements {
		return
	}
	for at := 0; at+1 < len(refs); at += 2 {
		if string(symbol(refs[at])) != model.MetricNameLabel {
			continue
		}
		c.names[e.name.id%symbolCacheSlots] = nameRefs{
			requestID:  c.requestID,
			fragmentID: e.name.id,
			label:      [2]uint32{refs[at], refs[at+1]},
		}

		from := len(c.refs)
		c.refs = append(c.refs, refs[:at]...)
		c.refs = append(c.refs, refs[at+2:]...)
		c.otherLabels[e.rest.id%symbolCacheSlots] = restRefs{
			requestID:  c.requestID,
			fragmentID: e.rest.id,
			from:       uint32(from),
			to:         uint32(len(c.refs)),
			nameIndex:  uint32(at),
		}
		return
	}
}
