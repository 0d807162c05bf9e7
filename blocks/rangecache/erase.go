package rangecache

import (
	"bytes"
	"crypto/sha256"
	"strings"
)

// ownerOf returns a hash of the tenant's prefix in an object name. Reader starts each object's ID with this hash, so
// that Erase can find a tenant's segments without knowing the names.
func ownerOf(name string) []byte {
	const (
		prefixElements = 3 // As in __varve__/blocks/acme.
		ownerBytes     = 3 // A collision only makes Erase drop another tenant's segments too.
	)
	elements := strings.SplitN(name, "/", prefixElements+1)
	prefix := strings.Join(elements[:min(prefixElements, len(elements))], "/")
	hash := sha256.Sum256([]byte(prefix))
	return hash[:ownerBytes]
}

// Erase overwrites the cached segments of the objects under a tenant's prefix. It does not find segments that were
// evicted earlier, whose bytes stay on disk until other segments overwrite them.
func (r *Reader) Erase(tenantPrefix string) error {
	owner := ownerOf(tenantPrefix)
	c := r.cache
	c.resizeMu.Lock() // No write may take the slots meanwhile.
	defer c.resizeMu.Unlock()

	var slots []uint32
	c.mu.Lock()
	for k, e := range c.entries {
		if bytes.HasPrefix(k.Object[:], owner) {
			slots = append(slots, e.Value.(*record).Slot)
			c.drop(e)
		}
	}
	c.mu.Unlock()

	// The records stay in the index file. After a restart, the zeros fail their checksums, so a read drops them.
	zeros := make([]byte, segmentSize)
	for _, slot := range slots {
		if _, err := c.segments.WriteAt(zeros, int64(slot)*segmentSize); err != nil {
			return err
		}
	}
	return nil
}
