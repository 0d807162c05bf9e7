// Package source defines the one interface through which queries read series, whether they are in an ingester's head,
// in its local blocks, on a remote ingester, or in Parquet blocks.
//
// A source returns series as they are stored. It knows nothing about other copies of them, HA deduplication, aliases or
// the credential of a request: querier/merge applies those rules to all sources alike. Labels stay encoded and samples
// stay on disk until they are needed, because most queries read few of the labels, and because building labels.Labels
// costs more than decoding an hour of samples.
//
// The one exception is a digest read, in which an ingester deduplicates for the querier; see Request.Output.
package source

import (
	"cmp"
	"context"
	"iter"
	"math"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/series"
)

// Source holds series. An unknown tenant has none. Errors carry a series.Kind, and memory is reserved from the budget
// of the context.
type Source interface {
	// Scan looks up the series that req selects. The caller must close the result.
	Scan(ctx context.Context, req Request) (Selection, error)
	// Labels returns the sorted values of a label among the series that req selects, or their label names if name is
	// empty. As in Prometheus, it may include series from any part of a block that overlaps the time range.
	Labels(ctx context.Context, req Request, name string) ([]string, annotations.Annotations, error)
}

// Request selects series. Sources must not modify it.
type Request struct {
	Tenant string
	// Selectors match stored labels. No series may match more than one of them. An empty one matches all series.
	Selectors  [][]*labels.Matcher
	Start, End int64 // Inclusive, in Unix milliseconds.
	Shard      encoding.Shard
	// Within promises that only this range will be streamed, so the source may omit other series.
	Within IDRange
	// SkipShardKeys has a bit for each ID.ShardKey whose series the source may omit too.
	SkipShardKeys uint64
	Identity

	// LabelsOnly promises that no samples will be read.
	LabelsOnly bool
	// UsedLabels lists the labels that the caller expects to get one by one. It affects only speed.
	UsedLabels []string
	// Limit, unless zero, lets the source stop after any Limit series, or after the first Limit label names or values.
	Limit int
	// Retain keeps the samples of a Batch readable after it is done, until the selection is closed.
	Retain bool

	// PartialResponse turns unreadable data into warnings.
	PartialResponse bool
	// AllReplicas reads every ingester that has the series instead of a quorum. See replicas.ErrUnconfirmed.
	AllReplicas bool
	// Output, if set, allows a digest read. The caller must take the series from no other source, neither mask nor rename
	// them, and handle replicas.ErrUnconfirmed.
	Output *Output

	// The remaining fields concern only ingesters, whose samples may be in the bucket too.

	// Bound, if set, lets an ingester leave out series. It then sets Summary.Truncated.
	Bound *Bound
	// Probe lists sorted, disjoint time ranges for Summary.Occupied.
	Probe []block.TimeRange
	// Uploaded lists TSDB blocks that the caller can read from the bucket. If SkipUploaded is set, they are omitted.
	Uploaded     series.BlockSet
	SkipUploaded bool
	// SkipAbove, unless zero, limits SkipUploaded to the blocks that have more than this many selected series. A few
	// series are cheaper to read from the ingester's block, and many from Parquet.
	SkipAbove int
}

// ShardKeys returns a bit for each ID.ShardKey that the request may select. The keys are those of the stored labels, so
// a source can apply them before it computes any ID.
func (r *Request) ShardKeys() (keys uint64) {
	if len(r.Renames) > 0 || slices.ContainsFunc(r.ReplicaLabels, encoding.IsShardLabel) {
		return math.MaxUint64 // The Identity may give a series another key than its stored labels do.
	}
	for key := range uint8(encoding.MaxShards) {
		if r.Within.MayHave(key) && r.Shard.Contains(encoding.FirstID(key)) {
			keys |= 1 << key
		}
	}
	return keys &^ r.SkipShardKeys
}

// Selection is the result of a scan. It is safe for concurrent use.
type Selection interface {
	// Summary describes the series before any of them is read.
	Summary() Summary
	// HasLabel reports whether any series has the label. Unlike Summary.Labels, it is exact.
	HasLabel(name string) bool
	// HAReplicas returns the distinct results of Table.HAReplica. It may stop after any two.
	HAReplicas() []string
	// Streams returns the series in a range of IDs. Several streams may have samples of the same series. They end when
	// ctx is done.
	Streams(ctx context.Context, ids IDRange) []Stream
	// Status returns the warnings so far, and the error, if any, that kept a Table from loading labels. Series that have
	// been read are then invalid.
	Status() (annotations.Annotations, error)
	// Close invalidates all samples.
	Close()
}

// Summary describes a Selection.
type Summary struct {
	Series  int      // Counts a series once for each block or ingester that has it. It may be too high for blocks.
	Rows    int64    // Estimates the samples or aggregates.
	Metrics []string // Sorted.
	Labels  []string // Sorted. It excludes __name__, and may include names that no series has.
	// Histograms is set if there are native histograms. A source that must load a series to tell looks at only one per
	// metric, so reading another may return samples.ErrHistograms.
	Histograms bool
	// Quantiles holds increasing IDs that divide the series of the largest metric into about equal parts.
	Quantiles []encoding.ID
	// Truncated is set if the source stopped at Request.Limit, or left out series for Request.Bound.
	Truncated bool

	// Occupied lists the elements of Request.Probe in which the series have samples.
	Occupied []block.TimeRange
	// Blocks lists TSDB blocks that the selection reads, and that the caller need not read from the bucket.
	Blocks series.BlockSet
	// Opened lists those of Blocks that overlap the time range. A remote scan that takes several calls compares it
	// between them; see checkBlocks in ingester/rpc.
	Opened []ulid.ULID
	// Epoch changes whenever an ingester may have lost samples: when it reopens its head, or drops damaged chunks.
	Epoch uint64
	// Unconfirmed is set if a quorum of ingesters was read, but not all that have the series.
	Unconfirmed bool
	// Matched and Refetched count the stored series that a digest read takes from one ingester, and from several.
	Matched, Refetched int
}

// Add makes s describe the series of o too. It leaves Blocks, Opened, Epoch, Matched and Refetched as they are.
func (s *Summary) Add(o Summary) {
	if o.Rows > s.Rows || len(s.Quantiles) == 0 {
		s.Quantiles = o.Quantiles
	}
	s.Series += o.Series
	s.Rows += o.Rows
	s.Metrics = Union(s.Metrics, o.Metrics)
	s.Labels = Union(s.Labels, o.Labels)
	s.Histograms = s.Histograms || o.Histograms
	s.Truncated = s.Truncated || o.Truncated
	s.Occupied = slices.Concat(s.Occupied, o.Occupied)
	s.Unconfirmed = s.Unconfirmed || o.Unconfirmed
}

// Union returns the distinct elements of all lists, sorted.
func Union[T cmp.Ordered](lists ...[]T) []T {
	all := slices.Concat(lists...)
	slices.Sort(all)
	return slices.Compact(all)
}

// Runs yields the maximal subslices of s whose elements have the same key.
func Runs[T any, K comparable](s []T, key func(T) K) iter.Seq[[]T] {
	return func(yield func([]T) bool) {
		start := 0
		for end := 1; start < len(s); end++ {
			if end < len(s) && key(s[end]) == key(s[start]) {
				continue
			}
			if !yield(s[start:end]) {
				return
			}
			start = end
		}
	}
}

// Truncate returns at most limit values. Zero means no limit.
func Truncate[T any](values []T, limit int) []T {
	if limit > 0 && len(values) > limit {
		return values[:limit]
	}
	return values
}

// Stream returns its next batch, or nil at the end. Series are ordered by Batch.Metric and then by ID, across batches.
// A stream and its tables must be read by one goroutine at a time, apart from their labels.
type Stream func() (*Batch, error)

// Batch holds consecutive series of a stream.
type Batch struct {
	Metric string // Empty if Identity.IgnoreMetric is set.
	From   int64  // Orders the batches that have the same series, in Unix milliseconds.
	Table  Table
	Refs   []Ref // INVARIANT: not empty. The stream may reuse it for its next batch.
	// Done, if set, frees what was needed to read the samples. Labels stay valid.
	Done func()
}

// Ref locates a series in a Table. It has no pointers, because a scan may hold millions.
type Ref struct {
	ID  encoding.ID
	Row uint32 // Identifies the labels.

	// The samples are the N rows or chunks from First on, if the table has such a numbering. Inside is set if all of them
	// are known to be in the time range.
	N      uint32
	First  int64
	Inside bool

	hasNode bool // If it is set, Grouper need not read the labels.
}

// Table provides the labels and samples of series.
type Table interface {
	// Get returns the value of a label, which may be __name__, or "" if the series lacks it.
	Get(row uint32, name string) string
	// Append appends the labels other than __name__, sorted by name.
	Append(dst []labels.Label, row uint32) []labels.Label
	// HAReplica returns the values of Identity.ReplicaLabels, as a dedup.Replica.ID.
	HAReplica(row uint32) string
	Loader
}

// Loader provides raw samples.
type Loader interface {
	// AppendChunks appends the chunks that overlap the request's time range. It may omit those that lie outside
	// [mint, maxt] (Unix ms). replicas.Merge resolves conflicting values by vote, with each Chunk.Weight counting
	// ingesters, so the chunks must not count one ingester twice for a sample.
	AppendChunks(dst []replicas.Chunk, ref Ref, mint, maxt int64) ([]replicas.Chunk, error)
}

// IDRange is the range [From, To) of series IDs. A nil bound is unlimited.
type IDRange struct{ From, To *encoding.ID }

// MayHave reports whether an ID in r may have the given shard key.
func (r IDRange) MayHave(key uint8) bool {
	// The key is the top bits of an ID. Although To is exclusive, smaller IDs can have its key, hence the <=.
	return (r.From == nil || key >= r.From.ShardKey()) && (r.To == nil || key <= r.To.ShardKey())
}

// Clip returns those of the sorted refs that are in r.
func (r IDRange) Clip(refs []Ref) []Ref {
	compare := func(ref Ref, id encoding.ID) int { return ref.ID.Compare(id) }
	if r.To != nil {
		end, _ := slices.BinarySearchFunc(refs, *r.To, compare)
		refs = refs[:end]
	}
	if r.From != nil {
		start, _ := slices.BinarySearchFunc(refs, *r.From, compare)
		refs = refs[start:]
	}
	return refs
}

// numQuantiles is the most parts that a scan can be divided into.
const numQuantiles = 64

// Quantiles returns Summary.Quantiles for sorted refs.
func Quantiles(refs []Ref) (ids []encoding.ID) {
	n := min(numQuantiles, len(refs))
	for i := 1; i < n; i++ {
		ids = append(ids, refs[i*len(refs)/n].ID)
	}
	return slices.Compact(ids)
}

// Recent is the Source of one or more ingesters, along with the data that only they have.
type Recent interface {
	Source
	// Exemplars returns the exemplars in [start, end] (Unix ms) of the series that match any of the selectors.
	Exemplars(
		ctx context.Context, tenant string, start, end int64, selectors ...[]*labels.Matcher,
	) ([]exemplar.QueryResult, error)
	// Metadata returns the distinct metadata of a metric family, or of all families if family is empty. The caller must
	// not modify the result. On error, the result is valid but may be incomplete.
	Metadata(ctx context.Context, tenant, family string) (map[string][]metadata.Metadata, error)
	// HeadStats describes the series in memory that match the selectors, which are as in Request. Only Chunks and the
	// times include other series. It returns nil if the tenant has no head.
	HeadStats(ctx context.Context, tenant string, selectors ...[]*labels.Matcher) (*HeadStats, error)
	// AddVersions adds the versions of the tenant's samples to dst. They reflect every acknowledged change.
	// A version is a number for each hour that changes with its samples, by which the results cache validates entries.
	AddVersions(ctx context.Context, tenant string, dst versions.Hours) error
}
