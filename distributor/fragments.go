package distributor

import (
	"bytes"
	"sync"
	"sync/atomic"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// part is a piece of a label run that many series have in common: the label field of
// the metric's name, or all others.
type part struct {
	raw []byte
	at  int    // of the others: where the name's field stands among them
	num uint32 // tells parts apart within a request, see refMemo

	// Of a name: what its metadata said last, and what else before. While an exporter is
	// updated, series of one name come with either of two texts.
	families [2]atomic.Pointer[family]

	// Under the table's lock.
	hash  uint64
	users int
	chain *part // parts with the same hash
}

// partOverhead is what a part costs beside its bytes: struct, place in the map.
const partOverhead = 128

func (p *part) size() int64 { return int64(len(p.raw)) + partOverhead }

// learn remembers what the metadata of name p said.
func (p *part) learn(f *family) {
	p.families[1].Store(p.families[0].Swap(f))
}

// split copies a sound run into its two parts: the first label called __name__, and
// the rest.
func split(run []byte) (name, rest *part) {
	from, to := len(run), len(run)
	for left := run; len(left) > 0; {
		n, _, next, err := remotewrite.NextLabel(left)
		if err != nil {
			break // it was checked before
		}
		if string(n) == model.MetricNameLabel {
			from, to = len(run)-len(left), len(run)-len(next)
			break
		}
		left = next
	}
	name = &part{raw: bytes.Clone(run[from:to])}
	rest = &part{at: from, raw: append(bytes.Clone(run[:from]), run[to:]...)}
	return name, rest
}

// partTable holds each part of a cache's entries once. The zero partTable is empty.
type partTable struct {
	mu     sync.Mutex
	byHash map[uint64]*part
	last   uint32
}

// share returns the parts that stand for name and rest from now on, with one user
// more, and how many bytes the table has grown by.
func (t *partTable) share(hash func([]byte) uint64, name, rest *part) (*part, *part, int64) {
	name.hash, rest.hash = hash(name.raw), hash(rest.raw)
	t.mu.Lock()
	defer t.mu.Unlock()
	name, n := t.shareOne(name)
	rest, r := t.shareOne(rest)
	return name, rest, n + r
}

func (t *partTable) shareOne(p *part) (*part, int64) {
	first := t.byHash[p.hash]
	for q := first; q != nil; q = q.chain {
		if q.at == p.at && bytes.Equal(q.raw, p.raw) {
			q.users++
			return q, 0
		}
	}
	if t.byHash == nil {
		t.byHash = make(map[uint64]*part)
	}
	t.last++
	p.num, p.users, p.chain = t.last, 1, first
	t.byHash[p.hash] = p
	return p, p.size()
}

// leave ends one use of each and returns how many bytes the table has shrunk by. What
// has no user left may be in use by requests under way.
func (t *partTable) leave(name, rest *part) int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.leaveOne(name) + t.leaveOne(rest)
}

func (t *partTable) leaveOne(p *part) int64 {
	if p.users--; p.users > 0 {
		return 0
	}
	first := t.byHash[p.hash]
	switch {
	case first == p && p.chain == nil:
		delete(t.byHash, p.hash)
	case first == p:
		t.byHash[p.hash] = p.chain
	default:
		for q := first; q != nil; q = q.chain {
			if q.chain == p {
				q.chain = p.chain
				break
			}
		}
	}
	return p.size()
}
