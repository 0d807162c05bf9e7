package block

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"path"
	"slices"
	"strings"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// Manifest describes a block. It is uploaded after the block's files and is immutable: backfill, retention and
// compaction write new blocks that replace old ones in the catalog.
type Manifest struct {
	Version int `json:"version,omitzero"`
	// Disposable marks a copy of a base range that only speeds up queries until its day is compacted; see
	// catalog.Listing.Disposable. The manifest's name says so too, in case the manifest is lost.
	Disposable bool `json:"disposable,omitempty"`
	// ID is set when the block is published, so that no two manifests have the same name.
	ID ulid.ULID `json:"id,omitzero"`
	// After is the last commit of the catalog that the publisher had seen. A log without it has been rolled back.
	After CommitRef `json:"after,omitzero"`
	// From and To are the half-open time range in Unix milliseconds.
	//
	// INVARIANT: the time ranges of any two blocks are nested or disjoint, because every block spans exactly one base
	// range (see [Ranges]), day or month. catalog.Live relies on this: it only looks for superseding blocks that cover
	// its entire range.
	From int64 `json:"from"`
	To   int64 `json:"to"`
	// Sources identify what the block accounts for, and decide which blocks it supersedes; see sources.go.
	//
	// INVARIANT: sorted.
	Sources []ulid.ULID `json:"sources,omitzero"`
	// WriteQuorum is set in an ingester's upload, whose samples were acknowledged only if that many ingesters had them.
	// Read it with Quorum.
	WriteQuorum int `json:"write_quorum,omitempty"`
	// OpeningSources are those of a raw block's Sources that may have changed its first hour.
	// HA deduplication of the preceding block looks into that hour, and records what it saw in its NextSources.
	OpeningSources SourceSubset `json:"opening_sources,omitzero"`
	// NextSources are the sources of the hour after To that were considered for RemovedReplicaLabels or
	// SingleReplicaLabels, sorted. See SourcesAt.
	NextSources []ulid.ULID `json:"next_sources,omitzero"`
	// Replacements describe the recomputed results of rules in a raw block, sorted by ID. Their IDs are among Sources.
	Replacements []*Replacement `json:"replacements,omitempty"`
	// OnlyReplacements is set if the block has no other samples than those results; see MayHaveSamples.
	OnlyReplacements bool `json:"only_replacements,omitempty"`
	// ImportedModel is set if series of the GPU model were imported into the day, which rulers must therefore keep.
	ImportedModel bool `json:"imported_model,omitempty"`
	// ImportedAt is when raw samples were last imported into the day, in Unix milliseconds, or 0. Retention leaves them
	// alone for a while; see retention.ImportGrace.
	ImportedAt int64 `json:"imported_at,omitempty"`
	// RemovedReplicaLabels are the sorted labels that HA deduplication removed. If empty, series are stored as received.
	RemovedReplicaLabels []string `json:"replica_labels,omitempty"`
	// SingleReplicaLabels are the sorted HA replica labels, set only if no two series differ in them alone. They are
	// stored but excluded from series IDs, so the block serves queries with and without deduplication.
	SingleReplicaLabels []string `json:"single_replica_labels,omitempty"`
	// SingleReplica holds the values of SingleReplicaLabels, joined by commas, if all series of a raw block that have any
	// agree on them.
	SingleReplica string `json:"single_replica,omitempty"`
	// Labels lists all label names except __name__, sorted.
	Labels []string `json:"labels,omitzero"`
	// Expired describes the series removed by retention. A series is hidden if any filter hides it.
	Expired []Filter `json:"expired,omitempty"`
	// PartiallyExpired holds filters that were applied before other series were backfilled. Some matching series have
	// been removed, and those that are present are visible. This is unrelated to a partial block.
	//
	// INVARIANT: retention removes whole series from a day, and samples are never added to a removed series while its
	// aggregates exist. A series in a compacted day is therefore complete, unless it is Estimated. The importer and the
	// compactor's holdBackLateSamples enforce this with scan.Reader.ClosedSeries.
	PartiallyExpired []Filter `json:"partially_expired,omitempty"`

	// Resolution is the aggregation interval in milliseconds, or 0 for a raw block.
	Resolution int64 `json:"resolution,omitempty"`
	// Estimated has filters that hide the series that may have estimated aggregates. Such aggregates were imported from
	// another store, which had no raw samples left. Their count, sum, minimum, maximum and counter increase are exact.
	// Their sample times are estimates, a gauge's last value is a mean, and the remaining columns mean nothing. They
	// have no boundary samples or distributions, and their block has no projection.
	//
	// The raw block of the day has the same filters in PartiallyExpired.
	Estimated []Filter `json:"estimated,omitempty"`
	// Kinds holds the aggregate kind by metric name. An entry in Days lists only those that differ from its month's.
	Kinds map[string]AggregateKind `json:"aggregate_kinds,omitempty"`
	// OmittedBytes is the estimated size of the aggregates that a partial block omits, and 0 for a complete block. In an
	// entry in Days, Omitted lists the metrics that this day omits but other days of the month have, sorted.
	OmittedBytes int64    `json:"omitted_bytes,omitempty"`
	Omitted      []string `json:"omitted,omitempty"`
	// Days holds the per-day metadata of a monthly block; see SplitDays.
	Days []*Manifest `json:"days,omitempty"`

	// Shard holds the totals of the block. A block has either one SeriesTable or several Shards; see SplitShards.
	Shard
	Shards []Shard `json:"shards,omitempty"`
	Data   []File  `json:"data,omitzero"` // Sorted by File.Shard.

	// Damage is set if the manifest's object is missing or corrupt, so that it was read from its backup.
	Damage error `json:"-"`

	name       string       // Object name in the bucket.
	month      *Manifest    // Monthly block that stores this day, or nil.
	err        error        // Non-nil if the manifest is corrupt.
	tombstones []*Tombstone // Not yet applied to the block's files.
}

// CommitRef identifies a commit; see catalog.Version.
type CommitRef struct {
	Epoch  int64     `json:"epoch,omitzero"`
	Number int64     `json:"number"`
	ID     ulid.ULID `json:"id"`
}

// Name returns the manifest's object name. It is empty until the manifest has been encoded or decoded.
func (m *Manifest) Name() string { return m.name }

// TimeRange returns the time range of the block.
func (m *Manifest) TimeRange() TimeRange { return TimeRange{m.From, m.To} }

// IsRaw reports whether the block holds samples, as opposed to being downsampled.
func (m *Manifest) IsRaw() bool { return m.Resolution == 0 }

// MaxTime returns the last timestamp in the block's time range.
func (m *Manifest) MaxTime() int64 { return m.TimeRange().MaxTime() }

// Err is non-nil if the manifest is corrupt, in which case only its name, range and resolution are known.
func (m *Manifest) Err() error { return m.err }

// File describes one file of a block. Its base name starts with a hash of its content.
type File struct {
	Name             string `json:"name"` // Relative to TenantPrefix.
	Bytes            int64  `json:"bytes"`
	MetadataChecksum uint32 `json:"metadata_crc32c"`        // See encoding.MetadataChecksum.
	FooterBytes      int64  `json:"footer_bytes,omitempty"` // Lets readers fetch the footer in one request.
	// Metrics has the metric names in a data file or projection. A metric may be spread over several data files, one
	// per schema; see encoding.Kind.
	Metrics *MetricSet `json:"metrics,omitempty"`
	// RowType is one of the constants below in downsampled blocks, and empty in raw blocks.
	RowType string `json:"row_type,omitempty"`
	// Shard is the index in Manifest.Shards of a data file's shard.
	Shard int `json:"shard,omitempty"`
}

// Values of File.RowType in downsampled blocks.
const (
	AggregateRows    = "aggregates"
	BoundaryRows     = "boundary_samples"
	DistributionRows = "distributions"
	HistogramRows    = "histograms"
)

// VerifyMetadata checks the Parquet metadata in r against the recorded checksum. The metadata maps rows to series, so
// one flipped bit could attribute samples to the wrong series.
func (f *File) VerifyMetadata(r io.ReaderAt) error {
	checksum, err := encoding.MetadataChecksum(r, f.Bytes)
	if err != nil {
		return err
	}
	if checksum != f.MetadataChecksum {
		return series.Errorf(series.Corrupt, "metadata checksum mismatch: got %08x, want %08x",
			checksum, f.MetadataChecksum)
	}
	return nil
}

// MatchingMetrics returns the file's sorted metric names that satisfy the __name__ matchers.
func (f *File) MatchingMetrics(matchers []*labels.Matcher) []string {
	return f.Metrics.Matching(matchers)
}

// Files returns the series tables followed by the data files. The block needs all of them.
func (m *Manifest) Files() (files []File) {
	if len(m.Shards) == 0 {
		files = append(files, m.SeriesTable)
	}
	for _, s := range m.Shards {
		files = append(files, s.SeriesTable)
	}
	return append(files, m.Data...)
}

// AllFiles returns Files followed by Projections.
func (m *Manifest) AllFiles() []File { return append(m.Files(), m.Projections()...) }

// MetricNames returns the sorted, distinct names of the block's metrics.
func (m *Manifest) MetricNames() []string { return metricsOf(m.Data).Names() }

// MatchingMetrics returns those of MetricNames that satisfy the __name__ matchers.
func (m *Manifest) MatchingMetrics(matchers []*labels.Matcher) []string {
	return metricsOf(m.Data).Matching(matchers)
}

// Bytes returns the total size of the block's files.
func (m *Manifest) Bytes() (sum int64) {
	for _, f := range m.AllFiles() {
		sum += f.Bytes
	}
	return sum
}

// Encode returns the manifest's JSON and sets its object name, which includes a hash of that JSON.
func (m *Manifest) Encode(tenant string) ([]byte, error) {
	m.Version = m.versionToWrite()
	data, err := m.JSON()
	if err != nil {
		return nil, err
	}

	dir := RawDir
	name := m.startName()
	if res, ok := downsample.ByWidth(m.Resolution); ok {
		dir = DownsampledDir
		name += "-" + res.Name
	}
	if len(m.Days) > 0 {
		name += monthTag
	}
	if m.Disposable {
		name += disposableTag
	}
	m.name = path.Join(TenantPrefix(tenant), dir, name+hashSuffix(data))
	return data, nil
}

// ErrUnsupportedVersion marks a manifest that a newer release has written. Readers treat its time range as unreadable.
// Nothing is known about the objects that it refers to, so the tenant's blocks must not be rewritten or deleted.
var ErrUnsupportedVersion = errors.New("unsupported format version")

// DecodeManifest parses the manifest object with the given name. All errors are of kind series.Corrupt, and may wrap
// ErrUnsupportedVersion.
func DecodeManifest(name string, data []byte) (*Manifest, error) {
	if !strings.HasSuffix(name, hashSuffix(data)) {
		return nil, series.Errorf(series.Corrupt, "manifest %s is corrupt: its %d bytes do not match the hash in its name",
			name, len(data))
	}
	m := &Manifest{name: name}
	if err := m.decode(data); err != nil {
		return nil, series.Errorf(series.Corrupt, "parse %s: %w", name, err)
	}
	return m, nil
}

// validate checks a decoded manifest. Its hash proves only that it is intact, so it may still name another tenant's
// files, which queries would read and the compactor would delete.
func (m *Manifest) validate() error {
	if m.Disposable != IsDisposable(m.name) {
		return errors.New("its name and its content disagree on whether it is disposable")
	}
	if slices.Contains(m.Days, nil) {
		return errors.New("a day is null")
	}
	for _, part := range append([]*Manifest{m}, m.Days...) {
		if part.From >= part.To {
			return fmt.Errorf("invalid time range [%d, %d)", part.From, part.To)
		}
		if slices.Contains(part.Replacements, nil) {
			return errors.New("a replacement is null")
		}
	}

	files := m.AllFiles()
	for _, day := range m.Days {
		if len(day.Days) > 0 {
			return errors.New("a day has days of its own")
		}
		files = append(files, day.Projections()...) // SplitDays takes all other files from the month.
	}
	if m.SeriesTable.Name != "" { // AllFiles omits it if there are shards.
		files = append(files, m.SeriesTable)
	}
	for _, f := range files {
		if !bucket.ValidName(f.Name) || !strings.HasPrefix(f.Name, FileDirPrefix) {
			return fmt.Errorf("invalid file name %.200q", f.Name)
		}
	}
	return nil
}

// CorruptManifest returns a placeholder for a block, or a day of a monthly one, whose manifest is unreadable.
func CorruptManifest(name string, tr TimeRange, resolution int64, err error) *Manifest {
	return &Manifest{
		From: tr.From, To: tr.To, Resolution: resolution, Disposable: IsDisposable(name), name: name, err: err,
	}
}

// Sort orders blocks by start time, with the preferred block first among those that start together. It is stable.
func Sort(blocks []*Manifest) { slices.SortStableFunc(blocks, compareBlocks) }

// compareBlocks orders by start time, then prefers the longer block, then the one with more sources. A block rewritten
// to apply a tombstone thus precedes its original, because the tombstone counts as a source.
func compareBlocks(a, b *Manifest) int {
	return cmp.Or(cmp.Compare(a.From, b.From), cmp.Compare(b.To, a.To), cmp.Compare(len(b.Sources), len(a.Sources)))
}

// Overlapping returns the blocks that overlap [from, to). blocks must be sorted by start time.
func Overlapping(blocks []*Manifest, from, to int64) (out []*Manifest) {
	for _, m := range blocks {
		if m.From >= to {
			break
		}
		if m.To > from {
			out = append(out, m)
		}
	}
	return out
}

// SupersedesAll reports whether m supersedes every block in live that it overlaps. live must be sorted by start time. A
// corrupt manifest is never superseded.
func (m *Manifest) SupersedesAll(live []*Manifest) bool {
	for _, o := range Overlapping(live, m.From, m.To) {
		if o.err != nil || !m.Supersedes(o) {
			return false
		}
	}
	return true
}

// IsDeduplicatedBy reports whether the block can directly serve queries that deduplicate by replicaLabels.
func (m *Manifest) IsDeduplicatedBy(replicaLabels []string) bool {
	if m.err != nil || m.HasHAReplicas(replicaLabels) {
		return false
	}
	// The query must ignore every label that the block has removed, or left out of its series IDs.
	return isSubset(m.RemovedReplicaLabels, replicaLabels) && m.IDsOmitOnly(replicaLabels)
}

// IDsOmitOnly reports whether the block's series IDs omit no labels other than the given ones.
func (m *Manifest) IDsOmitOnly(names []string) bool { return isSubset(m.SingleReplicaLabels, names) }

// HasRemovedReplicas reports whether HA deduplication has removed replica labels. Such a block no longer has the
// samples of each replica, so it cannot be deduplicated in another way.
func (m *Manifest) HasRemovedReplicas() bool { return len(m.RemovedReplicaLabels) > 0 }

// HasHAReplicas reports whether the block may contain series that differ only in replicaLabels.
func (m *Manifest) HasHAReplicas(replicaLabels []string) bool {
	return slices.ContainsFunc(replicaLabels, func(name string) bool {
		return Contains(m.Labels, name) && !slices.Contains(m.SingleReplicaLabels, name)
	})
}

// CanDeduplicateBy reports whether the block is, or can still be, deduplicated by replicaLabels. It cannot be if an
// earlier deduplication removed a label that is not in replicaLabels.
func (m *Manifest) CanDeduplicateBy(replicaLabels []string) bool {
	return m.err == nil && isSubset(m.RemovedReplicaLabels, replicaLabels)
}

func isSubset(subset, set []string) bool {
	for _, s := range subset {
		if !slices.Contains(set, s) {
			return false
		}
	}
	return true
}
