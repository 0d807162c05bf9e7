package remotewrite

import (
	"hash/maphash"
	"math/bits"
	"slices"
	"unsafe"
)

// Fingerprint stands for the labels of a series as they were sent, in their order. Its halves are independent hashes,
// so among a billion series, the chance that any two have the same is about 10^-21.
//
// The two versions of remote write give the same labels different fingerprints.
type Fingerprint struct{ Lo, Hi uint64 }

// Hasher computes fingerprints. Those of different Hashers are unrelated.
type Hasher struct{ seeds [2]maphash.Seed }

// NewHasher returns a Hasher with random seeds, so that senders cannot craft colliding labels.
func NewHasher() *Hasher {
	return &Hasher{seeds: [2]maphash.Seed{maphash.MakeSeed(), maphash.MakeSeed()}}
}

// Sum returns the fingerprint of encoded labels.
func (h *Hasher) Sum(raw []byte) Fingerprint {
	// Unlike maphash.Bytes, Comparable does not divide its input into blocks, which is slower.
	s := unsafe.String(unsafe.SliceData(raw), len(raw))
	return Fingerprint{Lo: maphash.Comparable(h.seeds[0], s), Hi: maphash.Comparable(h.seeds[1], s)}
}

// Fingerprint returns the fingerprint of the current series' labels, and their approximate size once they are encoded.
// h must be the same throughout a request. If a reference is invalid or a limit is exceeded, it returns false and sets
// Err.
//
// It does not resolve the labels of a 2.0 series, but combines the hashes of their symbols, which it computes once for
// each request. The result does not depend on how the request numbers its symbols.
func (c *Cursor) Fingerprint(h *Hasher) (_ Fingerprint, size int, ok bool) {
	if c.protocol == Protocol1 {
		return h.Sum(c.current.RawLabels), len(c.current.RawLabels), true
	}
	if len(c.symbolHashes) == 0 && !c.hashSymbols(h) {
		return Fingerprint{}, 0, false
	}

	sum, size, ok := combine(c.symbolHashes, c.refs)
	if !ok { // checkRefs says what is wrong.
		return Fingerprint{}, 0, c.checkRefs(c.current.Encoded, c.refs)
	}
	if limit := c.limits.SeriesLabels; size > limit { // Labels omits the rest.
		size = limit + 1
	}
	return sum, size, true
}

// symbolHash is the fingerprint of a symbol, and the bytes that it adds to encoded labels.
type symbolHash struct {
	Fingerprint
	size int
}

// combine returns the fingerprint and the size of the labels that refs stand for, or false if refs are invalid.
func combine(symbols []symbolHash, refs []uint32) (_ Fingerprint, size int, ok bool) {
	sum := symbols[0].Fingerprint
	for i := 1; i < len(refs); i += 2 {
		if uint(refs[i-1]) >= uint(len(symbols)) || uint(refs[i]) >= uint(len(symbols)) {
			return Fingerprint{}, 0, false
		}
		name, value := &symbols[refs[i-1]], &symbols[refs[i]]
		sum.Lo = mix(sum.Lo+name.Lo, value.Lo)
		sum.Hi = mix(sum.Hi+name.Hi, value.Hi)
		size += name.size + value.size
	}
	return sum, size, len(refs)%2 == 0
}

// mix folds the 128-bit product of x and y, as the runtime's portable hash does. Both must be hashes with a secret
// seed, so that a sender cannot choose them.
func mix(x, y uint64) uint64 {
	hi, lo := bits.Mul64(x, y)
	return hi ^ lo
}

func (c *Cursor) hashSymbols(h *Hasher) bool {
	if !c.reserve(len(c.symbols) * int(unsafe.Sizeof(symbolHash{}))) {
		return false
	}
	c.symbolHashes = slices.Grow(c.symbolHashes, len(c.symbols))
	for ref := range c.symbols {
		const overhead = 3 // A label, its name and its value each have a tag and a length.
		symbol := c.symbol(uint32(ref))
		c.symbolHashes = append(c.symbolHashes, symbolHash{Fingerprint: h.Sum(symbol), size: overhead + len(symbol)})
	}
	return true
}
