package ingester

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

// largeMetadata returns n entries with 2 kB of text each, as ten variants of each family.
func largeMetadata(n int) (entries []series.Metadata) {
	text := strings.Repeat("x", 1000)
	for i := range n {
		m := metadata.Metadata{Help: fmt.Sprint(i, text), Unit: text}
		entries = append(entries, series.Metadata{Family: fmt.Sprint("m", i/10), Metadata: m})
	}
	return entries
}

// metadataText returns the bytes of the help texts and units of a tenant.
func (ti *testIngester) metadataText(tenant string) (bytes int) {
	families, err := ti.Metadata(ti.t.Context(), tenant, "")
	require.NoError(ti.t, err)
	for _, variants := range families {
		for _, m := range variants {
			bytes += len(m.Help) + len(m.Unit)
		}
	}
	return bytes
}

func TestMetadataIsLimitedBySize(t *testing.T) {
	t.Parallel()
	const limit = 8 << 20
	entries := largeMetadata(6000)

	t.Run("when it is written", func(t *testing.T) {
		ti := newTestIngester(t, nil)
		b := new(batch).floats(metric("x"), sampleAt(0, 1))
		b.Metadata = entries
		res := ti.append("a", b)
		require.Equal(t, 1, res.Samples)
		require.Contains(t, res.Dropped.First, "limit of 8388608 bytes of metadata reached")
		stored := ti.metadataText("a")
		require.InEpsilon(t, limit, stored, 0.1)
		ti.restart()
		require.Equal(t, stored, ti.metadataText("a"))
	})

	t.Run("when it is loaded", func(t *testing.T) {
		ti := newTestIngester(t, nil)
		ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1)))
		require.NoError(t, ti.Close())
		file, err := os.Create(filepath.Join(ti.cfg.Dir, "a", metadataFile))
		require.NoError(t, err)
		for _, entry := range entries {
			require.NoError(t, json.NewEncoder(file).Encode(entry))
		}
		require.NoError(t, file.Close())
		ti.start()
		require.InEpsilon(t, limit, ti.metadataText("a"), 0.1)
	})
}

// A tenant that fills the memory with something other than series must not make another one look like the cause.
func TestMemoryIsChargedToItsTenant(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name string
		fill func(ti *testIngester)
	}{
		{name: "exemplars", fill: func(ti *testIngester) { ti.sendExemplars(metric("x"), 0, 5000) }},
		{name: "metadata", fill: func(ti *testIngester) {
			b := new(batch).floats(metric("x"), sampleAt(0, 1))
			b.Metadata = largeMetadata(500)
			ti.append("a", b)
		}},
		{name: "label names", fill: func(ti *testIngester) {
			var pairs []string
			for i := range 250 {
				pairs = append(pairs, fmt.Sprintf("l%03d", i), "v")
			}
			ti.append("a", new(batch).floats(metric("x", pairs...), sampleAt(0, 1)))
		}},
		{name: "native histograms", fill: func(ti *testIngester) {
			const buckets = 60_000
			h := &histogram.Histogram{
				Schema: 8, PositiveSpans: []histogram.Span{{Length: buckets}}, PositiveBuckets: make([]int64, buckets),
			}
			ti.append("a", new(batch).histogram(metric("x"), series.Histogram{T: at(0), H: h}))
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			ti := newTestIngester(t, nil)
			for i := range 100 {
				ti.append("bystander", new(batch).floats(metric(fmt.Sprint("m", i)), sampleAt(0, 1)))
			}
			c.fill(ti)
			require.Greater(t, ti.head("a").limiter.tenantBytes(), ti.head("bystander").limiter.tenantBytes())
		})
	}
}

func TestFullMemoryStopsAllGrowth(t *testing.T) {
	t.Parallel()
	const limit = 100 << 20
	ti := newTestIngester(t, func(c *Config) { c.MemoryLimit = limit })
	ti.sendExemplars(metric("x"), 0, 1000)
	ti.setHeap(limit*77/100+1, limit)

	t.Run("exemplars replace older ones", func(t *testing.T) {
		ti.sendExemplars(metric("x"), 1000, 1000)
		kept := ti.exemplars("x")
		require.LessOrEqual(t, len(kept), 1000)
		require.Contains(t, kept, "1999")
	})

	t.Run("metadata is dropped", func(t *testing.T) {
		b := new(batch)
		b.Metadata = largeMetadata(1)
		require.Contains(t, ti.append("a", b).Dropped.First, "memory is full")
	})

	t.Run("only a few tenants are opened", func(t *testing.T) {
		opened := 0
		for i := range 20 {
			_, err := ti.tryAppend(fmt.Sprint("new", i), new(batch).floats(metric("x"), sampleAt(0, 1)))
			if err == nil {
				opened++
				continue
			}
			require.Equal(t, series.Unavailable, series.KindOf(err))
			require.ErrorContains(t, err, "memory is full")
		}
		require.Equal(t, 4, opened) // The 2% that are left below 79%, at 512 KiB each.
		require.Len(t, ti.Tenants(), 1+opened)
	})
}

// A start needs little more than the labels that it keeps, even if they all came in one request.
func TestReplayOfLargeRequestNeedsNoLargeBuffers(t *testing.T) {
	ti := newTestIngester(t, nil)
	const numSeries = 300
	long := longMetric("x", 1)
	b := new(batch)
	for i := range numSeries {
		b.floats(series.AppendLabel(slices.Clone(long), "n", fmt.Sprint(i)), sampleAt(0, 1))
	}
	ti.append("a", b)
	ti.kill()
	require.Less(t, allocatedBy(ti.start), int64(2*numSeries*len(long)))
	require.EqualValues(t, numSeries, ti.head("a").db.NumSeries())
}
