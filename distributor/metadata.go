package distributor

import (
	"bytes"
	"sync"
	"sync/atomic"
	"unicode/utf8"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// family is the interned metadata of a metric family. Remote write 2.0 repeats metadata with every series, so it is
// forwarded to the appender only when it is new and then once per metadataInterval, as 1.0 senders do.
type family struct {
	series.Metadata
	lastForwarded atomic.Int64 // Unix milliseconds.
}

const (
	metadataInterval = 30_000    // Milliseconds.
	metadataTTL      = 3_600_000 // Milliseconds after which an unused family may be evicted.
	maxHelpBytes     = 1024      // Longer help texts are truncated, and metadata with longer units is dropped.
)

// markIfDue reports whether f should be forwarded now and, if so, marks it as forwarded, so that only one caller does.
func (f *family) markIfDue(now int64) bool {
	last := f.lastForwarded.Load()
	return now-last >= metadataInterval && f.lastForwarded.CompareAndSwap(last, now)
}

// metadataCache interns up to max metric families of a tenant, and up to series.MaxMetadataBytes.
type metadataCache struct {
	max           int
	maxNameLength int
	budget        cacheBudget

	mu        sync.Mutex
	families  map[series.Metadata]*family
	bytes     int64 // The size of families, which is charged to budget.
	closed    bool
	lastSweep int64 // Unix milliseconds.
}

// cachedFamily returns the family that matches m if it was recently seen with the series of c, or nil.
func (c *class) cachedFamily(m *remotewrite.Metadata) *family {
	for i := range c.families {
		fam := c.families[i].Load()
		if fam != nil && fam.Type == m.Type && fam.Unit == string(m.Unit) && fam.Help == string(truncateHelp(m.Help)) {
			return fam
		}
	}
	return nil
}

func (c *class) cacheFamily(fam *family) {
	previous := c.families[0].Swap(fam)
	c.families[1].Store(previous)
}

// truncateHelp truncates help to maxHelpBytes at a rune boundary.
func truncateHelp(help []byte) []byte {
	if len(help) <= maxHelpBytes {
		return help
	}
	n := maxHelpBytes
	for n > 0 && !utf8.RuneStart(help[n]) {
		n--
	}
	return help[:n]
}

// intern returns the family for m, or nil and the reason for dropping m.
func (c *metadataCache) intern(m *remotewrite.Metadata, now int64) (*family, series.Reason) {
	help := truncateHelp(m.Help)
	switch {
	case len(m.Family) > c.maxNameLength, len(m.Unit) > maxHelpBytes:
		// This comes first, because every series of a 2.0 request can refer to the same unit of several megabytes.
		return nil, series.ReasonMetadataLimit
	case len(m.Family) == 0, !utf8.Valid(m.Family), !utf8.Valid(help), !utf8.Valid(m.Unit):
		return nil, series.ReasonMetadataInvalid
	}
	key := series.Metadata{Family: string(m.Family)}
	key.Type = m.Type
	key.Help = string(help)
	key.Unit = string(m.Unit)

	c.mu.Lock()
	defer c.mu.Unlock()
	if f := c.families[key]; f != nil {
		return f, ""
	}
	f := &family{Metadata: key}
	if c.closed { // The request has outlived the tenant's state.
		return f, ""
	}
	if !c.hasRoom(f.Size()) {
		c.sweep(now)
	}
	if !c.hasRoom(f.Size()) {
		return nil, series.ReasonMetadataLimit
	}
	c.charge(f.Size())
	if c.families == nil {
		c.families = make(map[series.Metadata]*family)
	}
	c.families[key] = f
	return f, ""
}

// hasRoom reports whether another family of the given size fits. The caller must hold mu.
func (c *metadataCache) hasRoom(size int64) bool {
	return len(c.families) < c.max && c.bytes+size <= series.MaxMetadataBytes && c.budget.Allows(size, c.budget.max)
}

// charge accounts for families that are added, or removed if size is negative. The caller must hold mu.
func (c *metadataCache) charge(size int64) {
	c.bytes += size
	c.budget.Add(size)
}

// close empties the cache and releases its budget. In-flight requests may continue to use it.
func (c *metadataCache) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	c.families = nil
	c.charge(-c.bytes)
	c.budget.Close()
}

// sweep evicts expired families, at most once per metadataInterval. The caller must hold mu.
func (c *metadataCache) sweep(now int64) {
	if now-c.lastSweep < metadataInterval {
		return
	}
	c.lastSweep = now
	for key, f := range c.families {
		if now-f.lastForwarded.Load() > metadataTTL {
			delete(c.families, key)
			c.charge(-f.Size())
		}
	}
}

// familyName returns the metric family of a series. For classic histograms and summaries that is the metric name
// without its suffix, and for other types the name itself.
func familyName(name []byte, typ model.MetricType) []byte {
	var suffixes []string
	switch typ {
	case model.MetricTypeHistogram:
		suffixes = []string{"_bucket", "_count", "_sum"}
	case model.MetricTypeGaugeHistogram:
		suffixes = []string{"_bucket", "_gcount", "_gsum", "_count", "_sum"}
	case model.MetricTypeSummary:
		suffixes = []string{"_count", "_sum"}
	}
	for _, s := range suffixes {
		if short, ok := bytes.CutSuffix(name, []byte(s)); ok && len(short) > 0 {
			return short
		}
	}
	return name
}
