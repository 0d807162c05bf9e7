package ingester

import (
	"context"
	"errors"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/ingester/local"
	"github.com/varvedb/varve/pkg/series"
)

// Scan implements source.Source for the tenant's head and local blocks.
func (i *Ingester) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	h, err := i.acquireForRead(req.Tenant)
	if h == nil {
		return &source.List{}, err
	}
	defer h.release() // The selection stays readable even if the head is closed.
	var sel source.Selection
	err = h.read(req, func(db local.DB, req source.Request) (err error) {
		sel, err = db.Scan(ctx, req)
		return err
	})
	if err != nil && sel != nil {
		sel.Close()
		return nil, err
	}
	return sel, err
}

// Labels implements source.Source.
func (i *Ingester) Labels(
	ctx context.Context, req source.Request, name string,
) ([]string, annotations.Annotations, error) {
	h, err := i.acquireForRead(req.Tenant)
	if h == nil {
		return nil, nil, err
	}
	defer h.release()
	var values []string
	err = h.read(req, func(db local.DB, req source.Request) (err error) {
		values, err = db.Labels(ctx, req, name)
		return err
	})
	return values, nil, err
}

// boundDivisor makes a source.Quota 5% of the memory limit. In the sites of docs/guides/sizing.md, the largest metric
// that the GPU model reads takes 2%, and twice that after a rollout.
const boundDivisor = 20

// read calls f to serve a request. It leaves damaged blocks to the bucket if the querier reads them there, and
// otherwise fails. It calls f again if f fails on such a block.
func (h *tenantHead) read(req source.Request, f func(local.DB, source.Request) error) error {
	skip := func(id ulid.ULID) bool { return h.shipper.LeavesToBucket(req, id) }
	db := local.DB{
		Head: h.db, Cache: h.indexCache, Epoch: h.epoch, OnBlockError: h.shipper.OnBlockError, Skip: skip,
		BoundBytes: h.cfg.MemoryLimit / boundDivisor,
	}
	localReq := req
	if req.SkipUploaded {
		localReq.Uploaded = h.skippable(req.Uploaded)
	}
	for {
		err := f(db, localReq)
		if err == nil {
			return h.shipper.CheckWithdrawn(req) // Afterward, because a block may be withdrawn at any time.
		}
		if failed, ok := errors.AsType[*local.BlockError](err); !ok || !skip(failed.ID) {
			return err
		}
	}
}

// skippable returns the local blocks that a query can leave to the bucket, given the blocks that the querier has seen
// there. It excludes blocks that may be uploaded in several pieces: the querier may have seen only some of the pieces,
// and would miss the rest.
func (h *tenantHead) skippable(blocks series.BlockSet) series.BlockSet {
	if len(blocks) == 0 {
		return nil
	}
	skip := series.BlockSet{}
	ranges := block.Ranges(h.cfg.BlockDuration.Milliseconds())
	for _, b := range h.db.Blocks() {
		meta := b.Meta()
		// As in build.split, a block within one base range is uploaded whole. Any other block is cut into days.
		inOnePiece := meta.MaxTime <= ranges.Base(meta.MinTime).To
		if blocks.Has(meta.ULID) && inOnePiece {
			skip[meta.ULID] = struct{}{}
		}
	}
	return skip
}

// Exemplars returns the in-memory exemplars in [start, end] (Unix ms) of the series that match any of the selectors.
func (i *Ingester) Exemplars(
	_ context.Context, tenant string, start, end int64, selectors ...[]*labels.Matcher,
) ([]exemplar.QueryResult, error) {
	h, err := i.acquireForRead(tenant)
	if h == nil || err != nil {
		return nil, err
	}
	defer h.release()
	return h.exemplars.Select(start, end, selectors...)
}

// Metadata returns the distinct (type, help, unit) tuples of a metric family, oldest first. If family is empty, it
// returns those of all families.
func (i *Ingester) Metadata(_ context.Context, tenant, family string) (map[string][]metadata.Metadata, error) {
	if err := i.checkReadable(); err != nil {
		return nil, err
	}
	t, err := i.tenant(tenant, false)
	if t == nil || err != nil {
		return nil, err
	}
	stored := t.metadata.Load()
	if stored == nil {
		return nil, series.Errorf(series.Unavailable, "tenant %s has failed to open", tenant)
	}
	return stored.get(family), nil
}

// checkReadable rejects reads until the tenants on disk are known, because missing samples would go unnoticed. During
// shutdown, it lets the queries finish that were already admitted.
func (i *Ingester) checkReadable() error {
	if !i.listed.Load() {
		return i.errStarting()
	}
	return nil
}

// acquireForRead returns the tenant's head with a reference held, or nil if it has no local samples.
func (i *Ingester) acquireForRead(tenant string) (*tenantHead, error) {
	if err := i.checkReadable(); err != nil {
		return nil, err
	}
	return i.acquire(tenant, forRead)
}

// HeadStats implements source.Recent.
func (i *Ingester) HeadStats(
	ctx context.Context, tenant string, selectors ...[]*labels.Matcher,
) (*source.HeadStats, error) {
	h, err := i.acquireForRead(tenant)
	if h == nil || err != nil {
		return nil, err
	}
	defer h.release()
	activeSince := i.now().Add(-seriesIdleTimeout)
	return local.HeadStats(ctx, h.db, selectors, activeSince.UnixMilli())
}

// AddVersions adds the versions of the tenant's local samples to dst. They reflect every acknowledged write.
func (i *Ingester) AddVersions(_ context.Context, tenant string, dst versions.Hours) error {
	// h is nil if the ingester has no samples of the tenant.
	h, err := i.acquireForRead(tenant)
	if h == nil || err != nil {
		return err
	}
	defer h.release()
	// Deleting a local block can change results: retention applies only to its copy in the bucket.
	blocks := map[versions.Item]bool{}
	for _, b := range h.db.Blocks() {
		blocks[versions.Item{ID: b.Meta().ULID.String(), MinTime: b.MinTime(), MaxTime: block.TSDBMaxTime(b.Meta())}] = true
	}
	// Track changes the versions of the hours of each block that has appeared or gone since the last call.
	h.versions.Track(blocks)
	h.versions.AddTo(dst)
	return nil
}

// TooOld returns the tenant's samples that this ingester has rejected as too old so far. The count starts over after a
// week without such a rejection.
func (i *Ingester) TooOld(tenant string) TooOld {
	t, _ := i.tenant(tenant, false)
	if t == nil {
		return TooOld{}
	}
	return t.tooOld.get(i.now().UnixMilli())
}
