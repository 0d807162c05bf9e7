package scan

import (
	"context"
	"fmt"
	"io"
	"path"
	"slices"
	"sync/atomic"

	"github.com/prometheus/prometheus/model/labels"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
)

// Each shard has its own [encoding.Projection]. Its index divides a metric into parts, each with consecutive series. A
// series is identified by its row in the shard's series table, which holds the labels.

// projectedShard is one metric in the projection of a shard.
type projectedShard struct {
	reader   *Reader
	tenant   string
	manifest *block.Manifest // A view of the shard.
	object   string
	firstRow uint32 // The number of rows in the series tables of the earlier shards.
	file     *encoding.Projection
	index    encoding.ProjectionIndex
}

// openProjection reads the index of a metric in the projection of a shard.
func (r *Reader) openProjection(
	ctx context.Context, tenant string, shard *block.Manifest, metric string,
) (*projectedShard, error) {
	file := shard.Projection
	s := &projectedShard{reader: r, tenant: tenant, manifest: shard}
	s.object = path.Join(block.TenantPrefix(tenant), file.Name)
	p, err := getOrLoad(ctx, r, cacheKey{object: s.object}, func() (p *encoding.Projection, _ int64, err error) {
		err = s.read(ctx, func(ra io.ReaderAt) (err error) {
			if err := file.VerifyMetadata(ra); err != nil {
				return err
			}
			p, err = encoding.OpenProjection(ra, file.Bytes)
			return err
		})
		if err != nil {
			return nil, 0, err
		}
		return p, p.MemorySize(), nil
	})
	if err != nil {
		return nil, err
	}

	s.file = p
	key := cacheKey{object: s.object, kind: "index", name: metric}
	s.index, err = getOrLoad(ctx, r, key, func() (index encoding.ProjectionIndex, _ int64, err error) {
		err = s.read(ctx, func(ra io.ReaderAt) (err error) {
			index, err = p.ReadIndex(ra, metric)
			return err
		})
		return index, index.MemorySize(), err
	})
	return s, err
}

// stateIndex reads the index of a metric's running states.
func (s *projectedShard) stateIndex(ctx context.Context, metric string) (encoding.StateIndex, error) {
	key := cacheKey{object: s.object, kind: "states", name: metric}
	return getOrLoad(ctx, s.reader, key, func() (index encoding.StateIndex, _ int64, err error) {
		err = s.read(ctx, func(ra io.ReaderAt) (err error) {
			index, err = s.file.ReadStateIndex(ra, metric)
			return err
		})
		return index, index.MemorySize(), err
	})
}

// read is like Reader.read. A corrupt projection does not make its block corrupt.
func (s *projectedShard) read(ctx context.Context, decode func(io.ReaderAt) error) error {
	size := s.manifest.Projection.Bytes
	if err := s.reader.read(ctx, s.object, size, noPrefetch, decode); err != nil {
		return fmt.Errorf("read %s: %w", s.object, err)
	}
	return nil
}

// rows returns the row of each series of a part in the shard's series table.
func (s *projectedShard) rows(ctx context.Context, part *encoding.ProjectionPart) (rows []uint32, err error) {
	err = s.read(ctx, func(ra io.ReaderAt) (err error) {
		rows, err = part.ReadRows(ra)
		if err != nil {
			return err
		}
		if len(rows) > 0 && int(rows[len(rows)-1]) >= s.manifest.LabelSets {
			return fmt.Errorf("series row %d out of range: table has %d rows", rows[len(rows)-1], s.manifest.LabelSets)
		}
		return nil
	})
	return rows, err
}

// eachProjection calls f concurrently for the shards of m in which a metric has values.
func (r *Reader) eachProjection(
	ctx context.Context, tenant string, m *block.Manifest, metric string, f func(i int, s *projectedShard) error,
) error {
	var group errgroup.Group
	group.SetLimit(maxConcurrentLookups)
	rows := 0
	for i, shard := range m.SplitShards(encoding.AllSeries()) {
		firstRow := uint32(rows)
		rows += shard.LabelSets
		if !shard.Projection.Metrics.Has(metric) {
			continue
		}
		group.Go(func() error {
			s, err := r.openProjection(ctx, tenant, shard, metric)
			if err != nil || len(s.index) == 0 {
				return err
			}
			s.firstRow = firstRow
			return f(i, s)
		})
	}
	return group.Wait()
}

// selectorsOf returns the selectors that accept a metric name.
func selectorsOf(metric string, selectors [][]*labels.Matcher) [][]*labels.Matcher {
	rejectsMetric := func(matchers []*labels.Matcher) bool { return !block.Selector(matchers).AcceptsMetric(metric) }
	return slices.DeleteFunc(slices.Clone(selectors), rejectsMetric)
}

// selectRows returns a mask of the table's rows that are visible and satisfy one of the selectors, or nil for all.
// A row is visible unless retention hides it; see Manifest.Expired.
func (s *projectedShard) selectRows(
	ctx context.Context, metric string, selectors [][]*labels.Matcher,
) (rowMask, error) {
	selectors = selectorsOf(metric, selectors)
	if len(selectors) > 0 && len(s.manifest.Expired) == 0 && !slices.ContainsFunc(selectors, hasLabelMatcher) {
		return nil, nil
	}
	t, err := s.reader.SeriesTable(ctx, s.tenant, s.manifest)
	if err != nil {
		return nil, err
	}
	visible, err := t.visibleRows(ctx, metric)
	if err != nil {
		return nil, err
	}

	selected := make(rowMask, t.Len())
	for _, matchers := range selectors {
		matching, rows, err := s.reader.openMatching(ctx, s.tenant, s.manifest, matchers)
		if err != nil {
			return nil, err
		}
		if matching == nil { // No row matches.
			continue
		}
		// A nil mask has every row, so a nil visible hides nothing.
		if len(selectors) == 1 && visible == nil {
			return rows, nil
		}
		for row := range uint32(len(selected)) {
			if rows.has(row) && visible.has(row) {
				selected[row] = true
			}
		}
	}
	return selected, nil
}

// projectsOmitted reports whether the projections of a partial block have a series that satisfies matchers, of a metric
// that the block has no aggregates of. See [block.Manifest.Partial].
//
// A corrupt projection may hold a deleted series, so here it makes the block count as corrupt. The block is then
// rebuilt, which loses nothing, because a partial block has no data of its own.
func (r *Reader) projectsOmitted(
	ctx context.Context, tenant string, m *block.Manifest, matchers []*labels.Matcher,
) (bool, error) {
	for _, shard := range m.SplitShards(encoding.AllSeries()) {
		for _, metric := range shard.OmittedAmong(shard.Projection.MatchingMetrics(matchers)) {
			req := VectorRequest{Tenant: tenant, Metric: metric, Selectors: [][]*labels.Matcher{matchers}, Block: shard}
			v, err := r.Vectors(ctx, req)
			if err != nil {
				return false, r.readError(ctx, tenant, m, m.Name(), err)
			}
			if v.Len() > 0 {
				return true, nil
			}
		}
	}
	return false, nil
}

// Selectivity estimates the fraction of a projected metric's series that req selects, from two rounds of requests. It
// also counts the matching series of other metrics, so the estimate is never too low. The selectors must be disjoint.
func (r *Reader) Selectivity(ctx context.Context, req VectorRequest) (float64, error) {
	req.Selectors = selectorsOf(req.Metric, req.Selectors)
	if len(req.Selectors) == 0 {
		return 0, nil
	}
	if !slices.ContainsFunc(req.Selectors, hasLabelMatcher) {
		return 1, nil
	}

	var group errgroup.Group
	var matching, stored atomic.Int64
	group.Go(func() error {
		return r.eachProjection(ctx, req.Tenant, req.Block, req.Metric, func(_ int, s *projectedShard) error {
			for i := range s.index {
				stored.Add(int64(s.index[i].Series))
			}
			return nil
		})
	})
	for _, shard := range req.Block.SplitShards(encoding.AllSeries()) {
		for _, matchers := range req.Selectors {
			group.Go(func() error {
				t, rows, err := r.openMatching(ctx, req.Tenant, shard, matchers)
				if t != nil {
					matching.Add(int64(rows.count(0, t.Len())))
				}
				return err
			})
		}
	}
	err := group.Wait()
	return min(1, float64(matching.Load())/float64(max(1, stored.Load()))), err
}

func hasLabelMatcher(matchers []*labels.Matcher) bool {
	return slices.ContainsFunc(matchers, isLabelMatcher)
}
