package querier

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/pkg/usage"
)

// Bucket lists and reads the blocks in the bucket. See store.Store for the methods.
type Bucket interface {
	Snapshot(ctx context.Context, tenant string) (*store.Snapshot, error)
	Tombstones(tenant string, mint, maxt int64) []*block.Tombstone
	Reader() *scan.Reader
	Blocks(ctx context.Context, tenant string) ([]tsdb.BlockMeta, error)
	Sync(ctx context.Context, tenant string) error
	ListVersion(ctx context.Context, tenant string) (hash uint64, age time.Duration, err error)
	AddVersions(ctx context.Context, tenant string, dst versions.Hours) error
}

// stores holds the two places where samples are, and what is known about reading them. Series are read by stores.open,
// and label names and values by stores.labels. A new kind of source must be added to both.
type stores struct {
	ingesters source.Recent
	bucket    Bucket
	cfg       Config
	now       func() time.Time
	metrics   *metrics
	logger    *slog.Logger
	aliases   *alias.Table
	reads     *usage.Recorder // may be nil

	completeSince func() time.Time          // see Options.IngestersCompleteSince; may be nil
	lostRanges    func() []series.LostRange // may be nil
	bucketHangs   func() bool               // may be nil

	// haTenants is the set of tenants seen with HA replicas. Their queries assume merge.Needs.HAReplicas, instead of
	// selecting a second time.
	haTenants sync.Map
}

// tenantReplicaLabels returns the sorted replica labels that a tenant's blocks are deduplicated by.
func (s *stores) tenantReplicaLabels(tenant string) []string {
	return slices.Sorted(slices.Values(s.cfg.replicaLabelsFor(tenant)))
}

// replicaLabels returns the sorted labels that a request deduplicates by. A query of several tenants is planned with
// those of all.
func (s *stores) replicaLabels(ctx context.Context) (names []string) {
	if requestOptions(ctx).NoDedup {
		return nil
	}
	for _, tenantID := range tenant.AllFromContext(ctx) {
		names = source.Union(names, s.cfg.replicaLabelsFor(tenantID))
	}
	return names
}

// renamesLabels reports whether label aliases apply to the request.
func (s *stores) renamesLabels(ctx context.Context) bool {
	return s.aliases.RenamesLabels() && !requestOptions(ctx).NoAliases
}

// metricAliases returns the aliases of the only metric that matchers select, unless the request disables them. Metric
// aliases apply only to PromQL and to lookups of series and labels. See docs/design/deduplication.md.
func (s *stores) metricAliases(ctx context.Context, matchers []*labels.Matcher) []alias.Alias {
	names := slices.DeleteFunc(slices.Clone(matchers), func(m *labels.Matcher) bool { return !isName(m) })
	if requestOptions(ctx).NoAliases || len(names) != 1 || names[0].Type != labels.MatchEqual {
		return nil
	}
	aliases := s.aliases.Aliases(names[0].Value)
	if requestOptions(ctx).plainAliases {
		return alias.Plain(aliases)
	}
	return aliases
}

func isName(m *labels.Matcher) bool { return m.Name == model.MetricNameLabel }

// snapshot returns the tenant's catalog as the request sees it (see pins), leaving time to respond without it.
func (s *stores) snapshot(ctx context.Context, tenant string) (*store.Snapshot, error) {
	ctx, cancel := s.withBucketTimeout(ctx)
	defer cancel()
	current, err := s.bucket.Snapshot(ctx, tenant)
	if err != nil {
		return nil, err
	}
	// rejectDeleted in cmd/varve stops the requests of a deleted tenant before they get here.
	if current.Version().Deleted() { // Callers have checked a newer version, so the deletion has been undone.
		return nil, fmt.Errorf("tenant %s is deleted in the last version of the catalog that has been loaded", tenant)
	}
	return pinsOf(ctx).pin(tenant, current), nil
}

// view returns the blocks of [mint, maxt] (Unix ms) in the request's snapshot, leaving time to respond without them.
func (s *stores) view(ctx context.Context, tenant string, mint, maxt int64) (*store.View, error) {
	snap, err := s.snapshot(ctx, tenant)
	if err != nil {
		return nil, err
	}
	ctx, cancel := s.withBucketTimeout(ctx)
	defer cancel()
	return pinsOf(ctx).view(ctx, snap, mint, maxt)
}

// tombstones returns a view's tombstones that overlap [mint, maxt] (Unix ms), or the last known ones if view is nil.
func (s *stores) tombstones(view *store.View, tenant string, mint, maxt int64) []*block.Tombstone {
	if view == nil {
		// These are only the deletions. The new results of a replacing backfill are in the bucket, which is unavailable,
		// and the old ones are better than none.
		return s.bucket.Tombstones(tenant, mint, maxt)
	}
	return view.Tombstones(mint, maxt)
}

// withBucketTimeout limits bucket reads to a fraction of the remaining time, leaving enough to respond without them.
func (s *stores) withBucketTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	end, ok := ctx.Deadline()
	if !ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, time.Duration(float64(time.Until(end))*s.cfg.BucketTimeoutRatio))
}

// maxResolution returns the width of the coarsest aggregates that a request may read, in ms.
func maxResolution(ctx context.Context) int64 {
	if limit := requestOptions(ctx).MaxResolution; limit != nil {
		return max(0, limit.Milliseconds())
	}
	return downsample.Coarsest().Width
}

// eachExpired calls f for the series of the downsampled day m whose samples have expired from the raw blocks; see
// scan.Reader.EachAggregated.
func (s *stores) eachExpired(
	ctx context.Context, tenant string, raw []*block.Manifest, m *block.Manifest, sel block.Selector, tr block.TimeRange,
	f func(ls labels.Labels, first, last int64),
) error {
	expired := catalog.ExpiredSeries(m.TimeRange(), raw, []*block.Manifest{m}, sel)
	return s.bucket.Reader().EachAggregated(ctx, tenant, m, sel, expired, tr, f)
}

// ingestersCover reports whether the ingesters are guaranteed to hold all samples since mint.
func (s *stores) ingestersCover(mint int64) bool {
	since := s.now().Add(-s.cfg.IngesterRetention)
	if s.completeSince != nil {
		if t := s.completeSince(); t.After(since) {
			since = t
		}
	}
	return s.cfg.IngesterRetention > 0 && mint > since.UnixMilli()
}

// canDoWithoutBucket reports whether the ingesters can answer a read of the samples since mint, with a warning.
func (s *stores) canDoWithoutBucket(ctx context.Context, mint int64) bool {
	canWarn := !requestOptions(ctx).NoWarnings
	return canWarn && s.ingestersCover(mint)
}

// bucketIsHanging reports whether the bucket hangs. err is the result of a read from it, and may be nil.
func (s *stores) bucketIsHanging(err error) bool {
	return errors.Is(err, bucket.ErrHanging) || (s.bucketHangs != nil && s.bucketHangs())
}

// dataLossWarnings returns a warning for each known loss of ingester data that affects a tenant in [mint, maxt].
func (s *stores) dataLossWarnings(tenantID string, mint, maxt int64) (warnings annotations.Annotations) {
	if s.lostRanges == nil {
		return warnings
	}
	for _, r := range s.lostRanges() {
		if r.Affects(tenantID, mint, maxt) {
			warnings.Add(fmt.Errorf("samples from %s may be missing, because ingesters lost them before uploading them; "+
				`see "VarveSamplesLost" in docs/guides/runbook.md`, r))
		}
	}
	return warnings
}

// outagePolicy decides whether a request can do without the ingesters or the bucket, and collects the warnings if it
// does.
type outagePolicy struct {
	ctx      context.Context
	stores   *stores
	warnings annotations.Annotations
}

// ofIngesters takes the error of reading the ingesters, which may be nil, and returns the error that fails the request.
// If the request allows a partial response, it adds a warning and returns nil instead.
func (o *outagePolicy) ofIngesters(err error) error {
	if err == nil || o.tolerate("ingesters", err) {
		return nil
	}
	return fmt.Errorf("query ingesters: %w", err)
}

// ofBlocks is like ofIngesters for reading blocks.
func (o *outagePolicy) ofBlocks(err error) error {
	if err == nil || o.tolerate("bucket", err) {
		return nil
	}
	return err // The error already names the object.
}

// ofListing is like ofIngesters for listing blocks, which is also dispensable if the ingesters hold all samples from
// mint on.
func (o *outagePolicy) ofListing(err error, mint int64) error {
	if err == nil || o.tolerate("bucket", err) {
		return nil
	}
	bucketIsDown := series.KindOf(err) == series.Unavailable && o.ctx.Err() == nil && !errors.Is(err, budget.ErrExceeded)
	if bucketIsDown && o.stores.canDoWithoutBucket(o.ctx, mint) {
		o.warnings.Add(fmt.Errorf("bucket is unavailable, result contains ingester data only: %w", err))
		return nil
	}
	return fmt.Errorf("query bucket: %w", err)
}

// tolerate turns err into a warning if the request allows a partial response, and reports whether it did. A request
// that has ended or exceeded its budget always fails, because the store is not at fault.
func (o *outagePolicy) tolerate(store string, err error) bool {
	if !requestOptions(o.ctx).PartialResponse || o.ctx.Err() != nil || errors.Is(err, budget.ErrExceeded) {
		return false
	}
	o.warnings.Add(fmt.Errorf("partial response: failed to query %s: %w", store, err))
	return true
}

// blockContext leaves time to respond without the bucket if it hangs and the request allows that.
func (o *outagePolicy) blockContext() (context.Context, context.CancelFunc) {
	if !requestOptions(o.ctx).PartialResponse {
		return o.ctx, func() {}
	}
	return o.stores.withBucketTimeout(o.ctx)
}

// report returns the warnings, along with those about a tenant's samples in [mint, maxt] (Unix ms) that were lost.
func (o *outagePolicy) report(tenantID string, mint, maxt int64) annotations.Annotations {
	o.warnings.Merge(o.stores.dataLossWarnings(tenantID, mint, maxt))
	if len(o.warnings) > 0 {
		o.stores.metrics.partialResponses.Inc()
	}
	return o.warnings
}
