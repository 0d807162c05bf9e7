package block

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/pkg/bucket"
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

// IsManifest reports whether name is like "__varve__/blocks/acme/manifests/2026-11-03-5f0c2a91d7e3b684.json", the name
// of a manifest of any tenant.
func IsManifest(name string) bool {
	if _, ok := parseDayOrMonth(name); !ok || !bucket.ValidName(name) {
		return false
	}
	tenantPrefix, dir := path.Split(path.Dir(name))
	return path.Dir(path.Clean(tenantPrefix)) == RootPrefix && (dir == RawDir || dir == DownsampledDir)
}

// disposableTag appears in the name of the manifest of a disposable block: a copy that only speeds up queries until
// its day is compacted.
const disposableTag = "-disposable"

// IsDisposable reports whether the named manifest is that of a disposable block.
func IsDisposable(name string) bool { return strings.Contains(path.Base(name), disposableTag) }

// FileDirPrefix begins the name of every file of a block, relative to TenantPrefix; see Manifest.FileDir.
const FileDirPrefix = "resolution="

// Tables of raw blocks. The data files of downsampled blocks belong to the table named by File.RowType.
const (
	SeriesTable  = "series"
	SamplesTable = "samples"
)

// ProjectionTable is the name of the directory of projections, which is next to those of the tables.
const ProjectionTable = "projection"

// The extensions of a block's files.
const (
	ParquetExt    = ".parquet"
	ProjectionExt = ".projection"
)

// FileDir returns the directory for a file of the block, relative to TenantPrefix. typeName identifies the file's
// schema if the table has several, and replicaLabels are the tenant's HA replica labels.
//
// Varve finds files through manifests, so the layout is for other readers: the directory of a table holds each sample
// once. Blocks whose samples are also stored in a deduplicated daily block, or will be, have tables of their own.
func (m *Manifest) FileDir(table, typeName string, replicaLabels []string) string {
	resolution := "raw"
	if res, ok := downsample.ByWidth(m.Resolution); ok {
		resolution = res.Name
	}
	isUncompacted := m.To-m.From < 24*time.Hour.Milliseconds() // The compactor will merge it into a daily block.
	switch {
	case m.Disposable:
		table = "disposable_" + table
	case isUncompacted:
		table = "uncompacted_" + table
	case m.HasHAReplicas(replicaLabels):
		table = "replica_" + table
	}
	if typeName != "" {
		table = path.Join(table, "type="+typeName)
	}
	return path.Join(FileDirPrefix+resolution, table, m.periodDir())
}

// periodDir names the month of a monthly block, and the day on which any other block starts.
func (m *Manifest) periodDir() string {
	whole := m.WholeBlock() // m may be a view of one day of a monthly block.
	layout := time.DateOnly
	if whole.TimeRange() == MonthRange(whole.From) {
		layout = "2006-01"
	}
	return "period=" + time.UnixMilli(whole.From).UTC().Format(layout)
}

// startName returns the beginning of the manifest's name.
func (m *Manifest) startName() string {
	from := time.UnixMilli(m.From).UTC()
	if from.Equal(from.Truncate(24 * time.Hour)) {
		return from.Format(time.DateOnly)
	}
	return from.Format("2006-01-02T15-04-05.000")
}

// Objects returns the names of all of the block's objects, with the manifest last.
func (m *Manifest) Objects(tenant string) (names []string) {
	if m.err != nil { // The manifest is corrupt, so its files are unknown.
		return []string{m.name}
	}
	for _, f := range m.AllFiles() {
		names = append(names, path.Join(TenantPrefix(tenant), f.Name))
	}
	return append(names, m.name)
}

// NewUploadID returns the random part of the names of files that are written together. No name is thus used twice, and
// a delayed deletion cannot hit a newer block.
func NewUploadID() string { return strings.ToLower(rand.Text()[:12]) }

// UploadID returns the upload ID in the name of a block's file. ok is false for any other object.
func UploadID(object string) (id string, ok bool) {
	const hashDigits = 32
	parts := strings.Split(path.Base(object), ".") // <hash>.<upload ID>.<extension>
	if len(parts) != 3 || len(parts[0]) != hashDigits {
		return "", false
	}
	if ext := path.Ext(object); ext != ParquetExt && ext != ProjectionExt {
		return "", false
	}
	return parts[1], true
}

// MayBelongToCorrupt reports whether the object could be a file of a block whose manifest is corrupt.
func MayBelongToCorrupt(blocks []*Manifest, object string) bool {
	return slices.ContainsFunc(blocks, func(m *Manifest) bool {
		if m.err == nil {
			return false
		}
		// The names of the files are lost with the manifest, but its own name tells which directory they are in.
		period, _ := parseDayOrMonth(m.name)
		placeholder := Manifest{From: period.From, To: period.To}
		return path.Base(path.Dir(object)) == placeholder.periodDir()
	})
}

// hashSuffix returns the end of a manifest's name. Readers use the hash to detect corruption, which could otherwise
// silently drop metrics from query results.
func hashSuffix(data []byte) string {
	hash := sha256.Sum256(data)
	return "-" + hex.EncodeToString(hash[:8]) + ".json"
}

// parseDayOrMonth returns the UTC day on which a block starts, or its month if it is monthly. It returns false if name
// is not a manifest name.
func parseDayOrMonth(name string) (TimeRange, bool) {
	base := path.Base(name)
	date := base[:min(len(base), len(time.DateOnly))]
	from, err := time.Parse(time.DateOnly, date)
	period := TimeRange{from.UnixMilli(), from.AddDate(0, 0, 1).UnixMilli()}
	if strings.Contains(base, monthTag) {
		period = MonthRange(period.From)
	}
	return period, err == nil && strings.HasSuffix(base, ".json")
}
