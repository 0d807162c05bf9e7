package local

import (
	"context"
	"math"
	"slices"
	"weak"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// A column lists all series that the head or a block has of one metric. A fleet's dashboards and rules ask for the same
// columns again and again, and finding, identifying and sorting their series would cost more than reading the samples.
// The Cache therefore keeps columns in order, and a request that would search a good share of one filters it instead.
//
// A column knows nothing about samples, so no write outdates it. A block's never changes. The head only appends to its
// own, until a cut changes head.MetricSeries.Version.

const (
	// minColumn is the number of series up to which a search of the index is cheap enough.
	minColumn = 512
	// filteredPerSearched is how many series of a column can be filtered in the time that a search takes for one.
	filteredPerSearched = 32
	// decodedPerSelected is how many series of a block's column are worth decoding and caching for each selected one.
	decodedPerSelected = 8
	// maxColumns is the most metrics that a request selects from columns. It covers a metric and its aliases.
	maxColumns = 8
)

// columnSelector selects from the columns of one metric.
type columnSelector struct {
	metric    string
	selectors [][]*labels.Matcher // Those that match the metric, without their matchers of its name.
	inHead    int                 // The length of the head's column.
}

func (c *columnSelector) matchesAll() bool {
	return slices.ContainsFunc(c.selectors, func(matchers []*labels.Matcher) bool { return len(matchers) == 0 })
}

// filtersOf returns a filter for each selector that may match series of a list.
func (c *columnSelector) filtersOf(ctx context.Context, cache *Cache, l *list) (filters listFilters) {
	for _, matchers := range c.selectors {
		if f, mayPass := cache.newFilter(ctx, l, matchers); mayPass {
			filters = append(filters, f)
		}
	}
	return filters
}

// columnSelectors lists the columns that contain all series of a request. It is empty if the request must search.
type columnSelectors []columnSelector

// inHead returns the number of series in the head's columns, and how many of them are in columns that match as a whole.
func (all columnSelectors) inHead() (total, certain int) {
	for _, c := range all {
		total += c.inHead
		if c.matchesAll() {
			certain += c.inHead
		}
	}
	return total, certain
}

// maxSearched returns the number of the head's series up to which visiting them is preferred to filtering the columns.
func (all columnSelectors) maxSearched() int {
	if len(all) == 0 {
		return math.MaxInt
	}
	total, _ := all.inHead()
	return max(minColumn, total/filteredPerSearched)
}

// suitBlocks reports whether a request should select from the columns of blocks, given what it has found in the head.
func (all columnSelectors) suitBlocks(found int) bool {
	total, certain := all.inHead()
	return max(found, certain) >= max(minColumn, total/decodedPerSelected)
}

func (s *selection) candidateColumns() (columns columnSelectors) {
	if s.limit > 0 || s.quota != nil {
		return nil
	}
	for _, matchers := range s.req.Selectors {
		onName, others := head.SplitMatchers(matchers)
		listing := slices.IndexFunc(onName, func(m *labels.Matcher) bool { return len(series.PossibleValues(m)) > 0 })
		if listing < 0 {
			return nil
		}
		for _, metric := range series.PossibleValues(onName[listing]) {
			if slices.ContainsFunc(onName, func(m *labels.Matcher) bool { return !m.Matches(metric) }) {
				continue
			}
			i := slices.IndexFunc(columns, func(c columnSelector) bool { return c.metric == metric })
			if i < 0 {
				i = len(columns)
				columns = append(columns, columnSelector{metric: metric, inHead: len(s.db.Head.SeriesOf(metric).Series)})
			}
			if len(columns) > maxColumns || metric == "" {
				return nil
			}
			columns[i].selectors = append(columns[i].selectors, others)
		}
	}
	if total, _ := columns.inHead(); total > s.maxColumn() {
		return nil
	}
	return columns
}

// maxColumn returns the most series that are worth putting in order. A flood of them is left to a search, which stops
// at the request's budget or bound.
func (s *selection) maxColumn() int {
	n := s.db.Cache.maxColumnBytes() / headSeriesBytes
	if s.isBounded() {
		n = min(n, s.db.BoundBytes/source.QuotaSeriesBytes)
	}
	return int(n)
}

func (s *selection) columnKey(metric string) columnKey {
	return columnKey{metric: metric, identity: source.NewIdentifier(s.req.Identity, metric).Key()}
}

// addHeadColumns adds the selected series of the head, and decides whether the blocks use columns too.
func (s *selection) addHeadColumns(ctx context.Context, columns columnSelectors) error {
	isInRange := s.view.Times().Overlaps(head.Range{Min: s.req.Start, Max: s.req.End})
	for i := 0; i < len(columns) && isInRange; i++ {
		both, err := s.headColumn(ctx, columns[i].metric)
		if err != nil {
			return err
		}
		for _, l := range both {
			if err := s.addList(ctx, l, nil, &columns[i]); err != nil {
				return err
			}
		}
	}
	if columns.suitBlocks(len(s.selected)) {
		s.columns = columns
	}
	return nil
}

// knownPerNew is how many series a column of the head must have for each newer one, or else it is sorted again.
const knownPerNew = 16

// headColumn returns the series of a metric in two lists: those that the cache has in order, and those that are newer.
func (s *selection) headColumn(ctx context.Context, metric string) ([]list, error) {
	current := s.db.Head.SeriesOf(metric)
	if len(current.Series) == 0 { // As for most aliases.
		return nil, nil
	}
	key := s.columnKey(metric)
	key.head = weak.Make(s.db.Head)
	isUsable := func(c *column) bool {
		return c != nil && c.version == current.Version && len(current.Series)-c.len() <= c.len()/knownPerNew
	}
	c, err := s.holdColumn(ctx, key, isUsable, func() (*column, error) {
		return &column{order: s.sorted(list{inHead: current.Series}).order, version: current.Version}, nil
	})
	if err != nil {
		return nil, err
	}
	if c.len() > len(current.Series) { // Another request has seen more series.
		if current = s.db.Head.SeriesOf(metric); current.Version != c.version {
			return []list{s.sorted(list{inHead: current.Series})}, nil
		}
	}
	known, newer := current.Series[:c.len()], current.Series[c.len():]
	return []list{{order: c.order, inHead: known, column: c}, s.sorted(list{inHead: newer})}, nil
}

// holdColumn is Cache.column for a column that stays cached until the selection is closed.
func (s *selection) holdColumn(
	ctx context.Context, key columnKey, isUsable func(*column) bool, create func() (*column, error),
) (*column, error) {
	c, err := s.db.Cache.column(ctx, key, isUsable, create)
	if c != nil {
		s.held = append(s.held, c)
	}
	return c, err
}

// releaseColumns lets the cache evict all but the first n of the selection's columns.
func (s *selection) releaseColumns(n int) {
	for _, c := range s.held[n:] {
		c.users.Add(-1)
	}
	s.held = s.held[:n]
}

// room returns the bytes that further columns of blocks may take. If the columns of a request took more than a part of
// the cache, they would displace each other, and be decoded again by each request.
func (s *selection) room() int64 {
	free := s.db.Cache.maxColumnBytes()
	for _, c := range s.held {
		free -= c.size() + c.seriesBytes
	}
	return free
}

// addBlockColumns adds the selected series of a block, unless the request has no columns or they are too large.
func (s *selection) addBlockColumns(ctx context.Context, b *blockReader) (isAdded bool, _ error) {
	var all []list
	numHeld := len(s.held)
	for _, selector := range s.columns {
		key := s.columnKey(selector.metric)
		key.block = b.owner
		exists := func(c *column) bool { return c != nil }
		limit := min(s.maxColumn(), int(max(0, s.room())/blockSeriesBytes))
		c, err := s.holdColumn(ctx, key, exists, func() (*column, error) {
			// A dashboard may cancel each request sooner than this takes, and would then never get an answer.
			return s.readColumn(context.WithoutCancel(ctx), b, selector.metric, limit)
		})
		if err != nil || c == nil || c.isTooLarge || c.len() > limit || s.room() < 0 {
			s.releaseColumns(numHeld)
			return false, err
		}
		all = append(all, list{order: c.order, inBlock: c.series, column: c})
	}
	for i, l := range all {
		if err := s.addList(ctx, l, b, &s.columns[i]); err != nil {
			return false, err
		}
	}
	return len(all) > 0, nil
}

// readColumn decodes all series of a metric in a block, at the expense of the cache and not of the request. It returns
// nil if there are more than limit, or if the columns of other requests leave no room.
func (s *selection) readColumn(ctx context.Context, b *blockReader, metric string, limit int) (c *column, _ error) {
	postings, err := b.index.Postings(ctx, model.MetricNameLabel, metric)
	if err != nil {
		return nil, err
	}
	refs := take(nil, postings, limit+1)
	if postings.Err() != nil || len(refs) > limit {
		return nil, postings.Err()
	}

	var all []*cachedSeries
	defer func() { // A damaged index may also end the function with a panic; see disk.ReadMapped.
		if c == nil || c.isTooLarge {
			s.db.Cache.release(all)
		}
	}()
	var total int64
	for _, ref := range refs {
		metas, err := s.decode(b, ref)
		if err != nil {
			return nil, err
		}
		if len(metas) == 0 {
			continue
		}
		series, bytes := s.db.Cache.acquire(s.encoded, metas)
		if series == nil {
			return nil, nil
		}
		all = append(all, series)
		if total += bytes; total > s.db.Cache.maxColumnBytes() {
			return &column{isTooLarge: true}, nil
		}
	}
	all = layOut(all, s.sorted(list{inBlock: all}).order)
	return &column{order: s.sorted(list{inBlock: all}).order, series: all, seriesBytes: total}, nil
}

// layOut returns copies of the series that lie in memory in the order in which a scan reads them.
func layOut(all []*cachedSeries, order *source.Order) []*cachedSeries {
	numChunks := 0
	for _, s := range all {
		numChunks += len(s.chunks)
	}
	copies, chunks := make([]cachedSeries, len(all)), make([]chunkMeta, 0, numChunks)
	sorted := make([]*cachedSeries, len(all))
	for i := range copies {
		s := all[order.IndexAt(uint32(i))]
		chunks = append(chunks, s.chunks...)
		copies[i] = cachedSeries{name: s.name, chunks: chunks[len(chunks)-len(s.chunks):]}
		sorted[i] = &copies[i]
	}
	return sorted
}
