package block

import (
	"crypto/sha256"
	"encoding/hex"
	"path"
	"slices"
	"strings"
	"time"
)

// RootPrefix is the bucket prefix of all blocks. No tenant can be named "__varve__", so it cannot collide with one.
const RootPrefix = "__varve__/blocks"

// TenantPrefix returns the bucket prefix of a tenant's blocks.
func TenantPrefix(tenant string) string { return path.Join(RootPrefix, tenant) }

// Directories under TenantPrefix that hold the manifests of raw and downsampled blocks.
const (
	RawDir         = "manifests"
	DownsampledDir = "downsampled"
)

// TombstonePrefix returns the bucket prefix of a tenant's tombstones.
func TombstonePrefix(tenant string) string { return path.Join(TenantPrefix(tenant), "tombstones") }

// Dir returns the directory of the block's files, relative to TenantPrefix.
func (m *Manifest) Dir() string {
	from := time.UnixMilli(m.WholeBlock().From).UTC()
	if from.Equal(from.Truncate(24 * time.Hour)) {
		return from.Format(time.DateOnly)
	}
	return from.Format("2006-01-02T15-04-05.000")
}

// Objects returns the names of all of the block's objects, with the manifest last.
func (m *Manifest) Objects(tenant string) (names []string) {
	for _, f := range m.Files() {
		names = append(names, path.Join(TenantPrefix(tenant), f.Name))
	}
	return append(names, m.name)
}

// MayBelongToCorrupt reports whether the object could be a file of a block whose manifest is corrupt.
func MayBelongToCorrupt(blocks []*Manifest, tenant, object string) bool {
	return slices.ContainsFunc(blocks, func(m *Manifest) bool {
		return m.err != nil && strings.HasPrefix(object, path.Join(TenantPrefix(tenant), m.Dir()))
	})
}

// hashSuffix returns the end of a manifest's name. Readers use the hash to detect corruption, which could otherwise
// silently drop metrics from query results.
func hashSuffix(data []byte) string {
	hash := sha256.Sum256(data)
	return "-" + hex.EncodeToString(hash[:8]) + ".json"
}

// ParseStartDay returns the UTC day on which a block starts, or false if name is not a manifest name.
func ParseStartDay(name string) (TimeRange, bool) {
	base := path.Base(name)
	from, err := time.Parse(time.DateOnly, base[:min(len(base), len(time.DateOnly))])
	day := TimeRange{from.UnixMilli(), from.AddDate(0, 0, 1).UnixMilli()}
	return day, err == nil && strings.HasSuffix(base, ".json")
}
