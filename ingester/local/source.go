// Package local reads an ingester's head and TSDB blocks together, for a source.Source. Unlike TSDB's queriers, it
// decodes the index entry of a series only once, and builds no labels.Labels.
package local

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"weak"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// DB is a head and its blocks.
type DB struct {
	Head  *head.Head
	Cache *Cache
	Epoch uint64 // A random number that is chosen whenever the head is opened.
	// OnBlockError, if set, is called when reading a block fails with a sign of corruption.
	OnBlockError func(ulid.ULID, error)
	// Skip, if set, reports whether to leave a block to the bucket, whatever the request says.
	Skip func(ulid.ULID) bool
	// BoundBytes is the size of the source.Quota of a request with a Bound. With 0, such a request gets all series.
	BoundBytes int64
}

// BlockError is in the chain of an error that suggests that a block is corrupt.
type BlockError struct {
	ID  ulid.ULID
	Err error
}

func (e *BlockError) Error() string { return fmt.Sprintf("read local block %s: %v", e.ID, e.Err) }

func (e *BlockError) Unwrap() error { return e.Err }

// readBlock calls read within disk.ReadMapped. It reports an error, and returns it as a series.Corrupt error, unless
// the block cannot be at fault.
func (db DB) readBlock(b *blockReader, read func() error) error {
	err := disk.ReadMapped(read)
	if errors.Is(err, errOutgrown) || bucket.Classify(err) != bucket.Corrupt {
		return err
	}
	if db.OnBlockError != nil {
		db.OnBlockError(b.id, err)
	}
	return series.Errorf(series.Corrupt, "%w", &BlockError{ID: b.id, Err: err})
}

// Scan is source.Source.Scan.
func (db DB) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	sel := db.newSelection(ctx, req)
	if req.LabelsOnly { // Stopping early would cost a series the samples that it has in later blocks.
		sel.limit = req.Limit
	}
	err := sel.find(ctx)
	if errors.Is(err, errOutgrown) {
		sel.close()
		sel = db.newThinnedSelection(ctx, req)
		err = sel.find(ctx)
	}
	if err != nil {
		sel.close()
		return nil, err
	}
	// Probe asks in which time ranges the series have samples. Leave out the ranges in which none can have any.
	req.Probe = slices.DeleteFunc(slices.Clone(req.Probe), func(r block.TimeRange) bool { return !sel.overlaps(r) })
	list, err := sel.List(req, &source.NameTable{Names: sel.lists, Loader: sel})
	if err != nil {
		sel.close()
		return nil, err
	}
	list.Info.Blocks = sel.served
	list.Info.Truncated = list.Info.Truncated || sel.truncated || sel.thinned
	list.Info.Epoch = db.Epoch + sel.view.Repairs()
	for _, b := range sel.blocks {
		list.Info.Opened = append(list.Info.Opened, b.id)
	}
	list.OnClose = sync.OnceFunc(sel.close)
	return list, nil
}

// maxExactSeries is the number of series up to which Labels inspects the series of blocks individually. It covers one
// GPU node, which has about 1,200 series.
const maxExactSeries = 1_500

// Labels is source.Source.Labels. The values of a few series are exact for the time range, so that a dashboard of one
// node does not list the pods that have left it.
func (db DB) Labels(ctx context.Context, req source.Request, name string) ([]string, error) {
	sel := db.newSelection(ctx, req)
	defer sel.close()
	var all []string
	for _, matchers := range req.Selectors {
		values, err := sel.view.Labels(ctx, name, matchers)
		if err != nil {
			return nil, err
		}
		all = append(all, values...)
	}
	if err := sel.openBlocks(ctx); err != nil {
		return nil, err
	}
	inBlocks, err := sel.blockLabels(ctx, name)
	if err != nil {
		return nil, err
	}
	return source.Truncate(source.Union(all, inBlocks), req.Limit), nil
}

// blockLabels returns the values of a label in the open blocks, or the label names if name is empty, with duplicates.
func (s *selection) blockLabels(ctx context.Context, name string) (all []string, _ error) {
	if name != "" {
		s.limit = maxExactSeries + 1
		if err := s.findInBlocks(ctx); err != nil {
			return nil, err
		}
		if !s.truncated && len(s.Refs) < s.limit {
			return s.values(name), nil
		}
	}
	// Names, and the values of too many series, come from the indexes. They cover each block's whole time range.
	for _, b := range s.blocks {
		for _, matchers := range s.req.Selectors {
			err := s.db.readBlock(b, func() error {
				values, err := b.labels(ctx, name, matchers)
				for _, value := range source.Truncate(source.Union(values), s.req.Limit) {
					all = append(all, strings.Clone(value))
				}
				return err
			})
			if err != nil {
				return nil, err
			}
		}
	}
	return all, nil
}

// blockReader is a block that has been opened for a query.
type blockReader struct {
	id     ulid.ULID
	owner  owner
	times  head.Range
	index  tsdb.IndexReader
	chunks tsdb.ChunkReader
}

func openBlock(b *tsdb.Block) (*blockReader, error) {
	meta := b.Meta()
	if meta.Stats.NumTombstones > 0 { // Varve writes none, so someone has copied this block here.
		return nil, errors.New("block has TSDB tombstones; load it with varve import instead")
	}
	index, err := b.Index()
	if err != nil {
		return nil, err
	}
	chunks, err := b.Chunks()
	if err != nil {
		return nil, errors.Join(err, index.Close())
	}
	times := head.Range{Min: meta.MinTime, Max: block.TSDBMaxTime(meta)}
	return &blockReader{id: meta.ULID, owner: weak.Make(b), times: times, index: index, chunks: chunks}, nil
}

// close cannot fail, because the readers only count references.
func (b *blockReader) close() {
	b.index.Close()
	b.chunks.Close()
}

// openBlocks sets s.blocks and s.served. It must follow the selection from the head. In the other order, a series
// that moves from the head to a new block in between would be found in neither.
func (s *selection) openBlocks(ctx context.Context) error {
	s.served = series.BlockSet{}
	for _, b := range s.view.Blocks() {
		id := b.Meta().ULID
		// The querier can read an uploaded block from the bucket instead. s.served tells the querier which blocks it need not
		// read there.
		maySkip := s.req.SkipUploaded && s.req.Uploaded.Has(id)
		skipAtAnySize := s.req.SkipAbove == 0
		mustSkip := s.db.Skip != nil && s.db.Skip(id)
		if mustSkip || (maySkip && skipAtAnySize) {
			continue
		}
		if !b.OverlapsClosedInterval(s.req.Start, s.req.End) {
			s.served[id] = struct{}{}
			continue
		}
		reader, err := openBlock(b)
		if err != nil {
			return fmt.Errorf("open block %s: %w", b, err)
		}
		if maySkip && reader.selectsMoreThan(ctx, s.req.Selectors, s.req.SkipAbove) {
			reader.close()
			continue
		}
		s.served[id] = struct{}{}
		s.blocks = append(s.blocks, reader)
	}
	return nil
}

// selectsMoreThan reports whether a selector has more than n candidates. Errors are left for reading the block.
func (b *blockReader) selectsMoreThan(ctx context.Context, selectors [][]*labels.Matcher, n int) bool {
	for _, matchers := range selectors {
		found := 0
		_ = disk.ReadMapped(func() error {
			c, err := findCandidates(ctx, b.index, matchers)
			if err == nil {
				found = len(take(nil, c.postings, n+1))
			}
			return err
		})
		if found > n {
			return true
		}
	}
	return false
}

// overlaps reports whether the head or an open block may have samples in r.
func (s *selection) overlaps(r block.TimeRange) bool {
	times := head.Range{Min: r.From, Max: r.MaxTime()}
	inBlock := func(b *blockReader) bool { return b.times.Overlaps(times) }
	return s.view.Times().Overlaps(times) || slices.ContainsFunc(s.blocks, inBlock)
}

// labels returns label values or names from the index. It sets no limit, because TSDB applies that before it sorts.
func (b *blockReader) labels(ctx context.Context, name string, matchers []*labels.Matcher) ([]string, error) {
	switch {
	case name != "":
		return b.index.LabelValues(ctx, name, nil, slices.Clone(matchers)...)
	case len(matchers) == 0:
		return b.index.LabelNames(ctx)
	default:
		return b.matchingNames(ctx, matchers)
	}
}

// matchingNames returns the label names of the matching series. TSDB would decode all of those series, so if they are
// many, matchingNames looks for one series with each name instead.
func (b *blockReader) matchingNames(ctx context.Context, matchers []*labels.Matcher) (found []string, _ error) {
	names, err := b.index.LabelNames(ctx)
	if err != nil {
		return nil, err
	}
	refs, err := matchingRefs(ctx, b.index, matchers)
	if err != nil {
		return nil, err
	}
	firstRefs := source.Truncate(refs, maxExactSeries)
	found, err = b.index.LabelNamesFor(ctx, index.NewListPostings(firstRefs))
	if err != nil {
		return nil, err
	}
	if len(refs) <= maxExactSeries {
		return found, nil
	}
	for _, name := range names {
		if slices.Contains(found, name) {
			continue
		}
		both := index.Intersect(index.NewListPostings(refs), b.index.PostingsForAllLabelValues(ctx, name))
		if both.Next() {
			found = append(found, name)
		}
		if err := both.Err(); err != nil {
			return nil, err
		}
	}
	return found, nil
}
