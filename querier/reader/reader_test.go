package reader

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/varvedb/varve/blocks/scan"
)

type countingObjects struct {
	memObjects
	n atomic.Int64
}

func (c *countingObjects) At(ctx context.Context, name string, size int64) io.ReaderAt {
	c.n.Add(1)
	return c.memObjects.At(ctx, name, size)
}

// Each block's labels are read once per query, even if they do not fit in the reader's cache.
func TestLabelsReadOnce(t *testing.T) {
	const n = 3
	objects, blocks := buildBlocks(t, 96, n)
	c := &countingObjects{memObjects: objects}
	// The reader's cache has a size of one byte.
	results, err := readAll(t, scan.NewReader(c, 1, nil), "sum by (namespace, pod) (util)", baseTime+n*day, blocks)
	check(t, err)
	// Per block: the series table, its IDs, two labels, the data file, its index and the samples.
	// There must be many more series than reads, or a read per series would go unnoticed.
	if limit := int64(n * 7); c.n.Load() > limit || len(results) < 100 {
		t.Errorf("%d series took %d reads, want at most %d", len(results), c.n.Load(), limit)
	}
}

// corruptCache flips one bit of an object until the cached copy is evicted.
type corruptCache struct {
	memObjects
	name    string
	at      int
	evicted bool
}

func (c *corruptCache) At(ctx context.Context, name string, size int64) io.ReaderAt {
	if strings.HasSuffix(name, c.name) && !c.evicted {
		corrupt := slices.Clone(c.memObjects[c.name])
		corrupt[c.at] ^= 1 << (c.at % 8)
		return bytes.NewReader(corrupt)
	}
	return c.memObjects.At(ctx, name, size)
}

func (c *corruptCache) Evict(string, int64) { c.evicted = true }

// Whichever bit is flipped, either it has no effect, or the reader notices, evicts the object and reads it again.
func TestRetryAfterCacheCorruption(t *testing.T) {
	objects, blocks := buildBlocks(t, 2, 1)
	const query = "sum by (pod) (sum_over_time(util[1h]))"
	want, err := readAll(t, scan.NewReader(objects, 1<<20, nil), query, baseTime+day, blocks)
	check(t, err)
	for name, object := range objects {
		for i := 0; i < len(object); i += 1 + (len(object)-i)/100 { // denser toward the footer
			f := &corruptCache{memObjects: objects, name: name, at: i}
			got, err := readAll(t, scan.NewReader(f, 1<<20, nil), query, baseTime+day, blocks)
			if err != nil || fmt.Sprint(got) != fmt.Sprint(want) {
				t.Errorf("%s, byte %d of %d: got %.300v, %v", name, i, len(object), got, err)
			}
		}
	}
}
