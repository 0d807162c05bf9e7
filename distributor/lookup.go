package distributor

import (
	"fmt"
	"slices"
	"unsafe"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// cacheEntry is a series of a request: its labels, and a copy of what the labelCache knows about it. It is valid
// until the request ends.
type cacheEntry struct {
	// raw holds the encoded labels as they were sent or, if symbols is set, a 2.0 series that refers to them.
	raw     []byte
	symbols *remotewrite.Cursor
	size    int // Of the encoded labels.
	hash    remotewrite.Fingerprint

	*traits
	ref series.Ref
}

// appendLabels appends the canonical labels of a valid entry to dst.
func (e *cacheEntry) appendLabels(dst series.LabelBytes) series.LabelBytes {
	switch {
	case e.nonCanonical != nil && e.nonCanonical.labels != nil:
		return append(dst, e.nonCanonical.labels...)
	case e.symbols != nil:
		return e.symbols.AppendLabels(dst, e.raw)
	}
	return append(dst, e.raw...)
}

// String formats the labels for error messages.
func (e *cacheEntry) String() string { return e.appendLabels(nil).String() }

// validationError returns the reason why a writer with the given privilege may not write e, or nil.
func (e *cacheEntry) validationError(p privilege) *validationError {
	if e.nonCanonical == nil {
		return nil
	}
	if p < e.nonCanonical.needs {
		return reservedError(e)
	}
	return e.nonCanonical.invalid
}

// lookup returns the entry for s, the current series of the cursor.
func (req *request) lookup(t *tenantState, s *remotewrite.Series) (*cacheEntry, error) {
	e, err := req.newEntry()
	if err != nil {
		return nil, err
	}
	var ok bool
	if e.hash, e.size, ok = req.cursor.Fingerprint(t.cache.hasher); !ok {
		return nil, req.cursor.Err()
	}
	e.raw = s.RawLabels
	if req.protocol == remotewrite.Protocol2 {
		e.raw, e.symbols = s.Encoded, &req.cursor
	}
	return e, req.complete(t, e)
}

// lookupLabels is like lookup for encoded labels, which the caller may overwrite afterward.
func (req *request) lookupLabels(t *tenantState, raw []byte) (*cacheEntry, error) {
	e, err := req.entryWithLabels(t, raw)
	if err != nil {
		return nil, err
	}
	return e, req.complete(t, e)
}

// complete adds what the cache knows to an entry that has only its labels. It tries the prediction, then the hash
// table, and then validates the labels.
func (req *request) complete(t *tenantState, e *cacheEntry) error {
	if t.cache.predict(&req.position, e) {
		req.predictedHits++
		return nil
	}
	index := t.cache.find(e)
	if index != noRecord {
		req.hashHits++
		t.cache.follow(&req.position, index)
		return nil
	}

	req.misses++
	raw, err := req.newLabels(e)
	if err != nil {
		return err
	}
	x, err := req.validator.resolve(raw, t.relabeling.Rules)
	if err != nil {
		seriesNumber := req.predictedHits + req.hashHits + req.misses
		return fmt.Errorf("parse labels of series %d: %w", seriesNumber, err)
	}
	index, unshared := t.cache.insert(e, raw, x)
	t.cache.follow(&req.position, index)
	return req.hold(unshared)
}

// newLabels returns the encoded labels of the current series, which the cache does not know. The appender is going to
// need them too, so a 2.0 request keeps them unless it is unusually large.
func (req *request) newLabels(e *cacheEntry) ([]byte, error) {
	if e.symbols == nil {
		return e.raw, nil
	}
	raw, ok := req.cursor.Labels()
	if !ok {
		return nil, req.cursor.Err()
	}
	if req.labelBytes+len(raw) > maxPooledBytes {
		return raw, nil
	}
	e.raw, e.symbols = req.kept.add(raw), nil
	return raw, req.hold(len(raw))
}

// newEntry returns an empty entry.
func (req *request) newEntry() (*cacheEntry, error) {
	n := len(req.slab)
	if n == cap(req.slab) { // Growing the slab would copy entries that are in use.
		n, req.slab = 0, make([]cacheEntry, 0, min(2*n+64, maxPooledElements))
	}
	req.slab = req.slab[:n+1]
	return &req.slab[n], req.hold(int(unsafe.Sizeof(cacheEntry{})))
}

// entryWithLabels returns an entry that has only a copy of raw. An OTLP request may have thousands of data points of a
// series, so they share the copy.
func (req *request) entryWithLabels(t *tenantState, raw []byte) (*cacheEntry, error) {
	e, err := req.newEntry()
	if err != nil {
		return nil, err
	}
	e.hash, e.size = t.cache.hasher.Sum(raw), len(raw)
	if e.raw = req.kept.byHash[e.hash]; e.raw != nil {
		return e, nil
	}
	if req.kept.byHash == nil {
		req.kept.byHash = map[remotewrite.Fingerprint][]byte{}
	}
	e.raw = req.kept.add(raw)
	req.kept.byHash[e.hash] = e.raw
	const mapEntryBytes = 64
	return e, req.hold(len(raw) + mapEntryBytes)
}

// hold charges the request for n bytes that it keeps until it ends.
func (req *request) hold(n int) error {
	if req.spare -= n; req.spare >= 0 {
		return nil
	}
	return req.reserveSpare()
}

func (req *request) reserveSpare() error {
	const minStep = 16 << 10 // All requests share the counters of a reservation, so it is not grown for each series.
	step := max(minStep, -req.spare)
	req.spare += step
	return req.memory.grow(step)
}

// keptLabels holds the labels that a request has built. The zero value is ready to use.
type keptLabels struct {
	chunk  []byte                             // The one that is being filled.
	byHash map[remotewrite.Fingerprint][]byte // See entryWithLabels.
}

// add returns a copy of raw that is valid until reset.
func (k *keptLabels) add(raw []byte) []byte {
	if len(raw) > cap(k.chunk)-len(k.chunk) { // Growing the chunk would copy labels that still refer to the old one.
		k.chunk = make([]byte, 0, max(len(raw), min(2*cap(k.chunk), maxPooledBytes)))
	}
	start := len(k.chunk)
	k.chunk = append(k.chunk, raw...)
	return slices.Clip(k.chunk[start:])
}

func (k *keptLabels) reset() {
	k.chunk = resetBuffer(k.chunk)
	if len(k.byHash) > maxPooledElements {
		k.byHash = nil
	}
	clear(k.byHash)
}
