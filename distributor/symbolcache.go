package distributor

import (
	"slices"

	"github.com/prometheus/common/model"
)

// refMemo knows the parts of series by the label references that stand for them in one
// remote write 2.0 request. Symbols are numbered anew in each request, but within one
// the same labels have the same references: once the bytes of a part were compared,
// the references are enough, and a series costs two dozen comparisons of numbers in
// place of putting its labels together.
type refMemo struct {
	request uint32 // counts requests: slots of others are empty
	names   [memoSlots]nameRefs
	rests   [memoSlots]restRefs
	refs    []uint32
}

// A memo is mapped directly: parts are numbered in the order in which they first came,
// so those of one request rarely meet in a slot, and if they do one of them is
// compared by its bytes each time.
const memoSlots = 1 << 11

type nameRefs struct {
	request, part uint32
	label         [2]uint32 // name and value
}

type restRefs struct {
	request, part uint32
	from, to      uint32 // of refMemo.refs
	at            uint32 // where the name's two references stand among them
}

// reset begins a request.
func (m *refMemo) reset() {
	m.refs = m.refs[:0]
	if m.request++; m.request == 0 { // numbers begin anew
		clear(m.names[:])
		clear(m.rests[:])
		m.request = 1
	}
}

// is tells whether refs are known to stand for the labels of e.
func (m *refMemo) is(e *cacheEntry, refs []uint32) bool {
	name, rest := &m.names[e.name.num%memoSlots], &m.rests[e.rest.num%memoSlots]
	if name.request != m.request || name.part != e.name.num || rest.request != m.request || rest.part != e.rest.num {
		return false
	}
	known, at := m.refs[rest.from:rest.to], rest.at
	return len(refs) == len(known)+2 && refs[at] == name.label[0] && refs[at+1] == name.label[1] &&
		slices.Equal(refs[:at], known[:at]) && slices.Equal(refs[at+2:], known[at:])
}

// learn remembers that refs, whose labels were compared, stand for e; symbol tells
// what one of them names.
func (m *refMemo) learn(e *cacheEntry, refs []uint32, symbol func(uint32) []byte) {
	if e.name.num == 0 || e.rest.num == 0 || len(m.refs)+len(refs) > keepElements {
		return
	}
	for at := 0; at+1 < len(refs); at += 2 {
		if string(symbol(refs[at])) != model.MetricNameLabel {
			continue
		}
		m.names[e.name.num%memoSlots] = nameRefs{m.request, e.name.num, [2]uint32{refs[at], refs[at+1]}}
		from := len(m.refs)
		m.refs = append(append(m.refs, refs[:at]...), refs[at+2:]...)
		m.rests[e.rest.num%memoSlots] = restRefs{m.request, e.rest.num, uint32(from), uint32(len(m.refs)), uint32(at)}
		return
	}
}
