package head

import (
	"cmp"
	"iter"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
)

// seriesIndex arranges the series in a sparse matrix, with a row for each label set and a column for each metric. The
// postings list only rows, so the 147 series of a GPU have one entry per label instead of 147.
//
// Series, label sets and metrics each have IDs that count from 1, and are not reused while the head is open. After a
// restart, a new series may get the ID of a former series whose chunks have been cut. Chunk files may still contain
// those chunks, but never return them; see chunkFile.offers.
type seriesIndex struct {
	// onSeries is called with mu held when a series is added (delta 1) or removed (-1). For bytes, see unsharedBytes.
	onSeries func(s *Series, delta, bytes int, total MetricSize)

	// These can be read without mu.
	series    idTable[Series]
	setsByID  idTable[labelSet]
	postings  postings // It may still list sets that have been removed.
	numSeries atomic.Int64

	mu      sync.RWMutex // Guards the fields below, and the lists of series in sets and metrics.
	sets    *source.SetTable[*labelSet]
	metrics map[string]*metric
	lastID  struct{ series, set, metric uint64 }

	// Buffers for newSet.
	list   []labels.Label
	hasher encoding.Hasher
	// A buffer for linkSet.
	linkList []labels.Label
}

// labelSet holds the labels of some series, without the metric name.
type labelSet struct {
	source.LabelSet
	id            uint64
	series        []*Series // Sorted by the ID of the metric, unless byMetric is set.
	byMetric      map[*metric]*Series
	maxMetricID   uint64 // No series has a metric with a higher ID, unless byMetric is set.
	postingsBytes uint32 // The memory of the labels that the set has added to the postings.
	newNames      uint16 // The label names that the set has added to the postings.
	shardKey      uint8
}

// LabelSetBytes is the approximate memory of a label set, without its labels.
const LabelSetBytes = 220

// maxSetShift is the number of series that an insertion would have to move for a label set to switch to byMetric, which
// takes more memory.
const maxSetShift = 1024

// metric lists the series that have one metric name.
type metric struct {
	id   uint64
	name string
	// series is sorted by ID. It is only appended to or replaced, so a copy of the slice can be read without a lock. It
	// may still list series that have been removed.
	series      []*Series
	compactions uint64     // How often removed series have been dropped from the list.
	size        MetricSize // Excludes the removed series.
}

// MetricSize describes the series of one metric. Labels that a series shares with other metrics count for each of them.
type MetricSize struct {
	Series     int
	LabelBytes int
	LabelNames int // The names that were new to the head when these series entered it.
}

// add counts a series with the given labels that has entered the head (delta 1) or left it (delta -1).
func (m *MetricSize) add(set *labelSet, delta int) {
	m.Series += delta
	m.LabelBytes += delta * set.bytes()
	m.LabelNames += delta * int(set.newNames)
}

func (set *labelSet) bytes() int { return LabelSetBytes + set.Key().Len() + int(set.postingsBytes) }

// makeColumn returns an empty list with room for more than n series.
//
// The spare room, between an eighth and a quarter, differs by metric. The 147 columns of a fleet have the same length,
// so a single request would otherwise reallocate them all, and then owe the garbage collector seconds of work.
func (m *metric) makeColumn(n int) []*Series {
	stagger := n / 8 * int(m.id%256) / 256
	return make([]*Series, 0, n+1+n/8+stagger)
}

func newSeriesIndex(onSeries func(*Series, int, int, MetricSize)) *seriesIndex {
	return &seriesIndex{
		onSeries: onSeries,
		postings: postings{byName: map[string]*labelValues{}},
		sets:     source.NewSetTable[*labelSet](),
		metrics:  map[string]*metric{},
	}
}

// AllSeries yields the series in the head. It may miss those that are created meanwhile.
func (h *Head) AllSeries() iter.Seq[*Series] { return h.index.series.all() }

// search returns the position of a metric's series in set.series, which must be sorted, and whether it exists.
func (set *labelSet) search(m *metric) (int, bool) {
	// Each step of the search is a cache miss, and new series usually arrive in order.
	if set.maxMetricID < m.id {
		return len(set.series), false
	}
	return slices.BinarySearchFunc(set.series, m.id, func(s *Series, id uint64) int {
		return cmp.Compare(s.metric.id, id)
	})
}

// get returns the series of a metric, or nil.
func (set *labelSet) get(m *metric) *Series {
	if set.byMetric != nil {
		return set.byMetric[m]
	}
	if i, found := set.search(m); found {
		return set.series[i]
	}
	return nil
}

// add adds a series whose metric the set lacks.
func (set *labelSet) add(s *Series) {
	n := len(set.series)
	if n == cap(set.series) { // Insert would double it, and leave 109 of 256 elements unused.
		set.series = append(slices.Grow([]*Series(nil), n+n/4+1), set.series...)
	}
	if set.byMetric == nil {
		if i, _ := set.search(s.metric); n-i < maxSetShift {
			set.maxMetricID = max(set.maxMetricID, s.metric.id)
			set.series = slices.Insert(set.series, i, s)
			return
		}
		set.byMetric = make(map[*metric]*Series, n+1)
		for _, member := range set.series {
			set.byMetric[member.metric] = member
		}
	}
	set.series = append(set.series, s)
	set.byMetric[s.metric] = s
}

// lookup returns the series with the given labels, or nil.
func (x *seriesIndex) lookup(ls series.LabelBytes) *Series {
	name, key := source.Split(ls)
	x.mu.RLock()
	defer x.mu.RUnlock()
	set := x.sets.Get(key)
	m := x.metrics[name]
	if set == nil || m == nil {
		return nil
	}
	return set.get(m)
}

// getOrCreate returns the series with the given labels. It queues the definitions of what is new in w before another
// appender can find the series, so that no sample is logged ahead of its series.
func (x *seriesIndex) getOrCreate(ls series.LabelBytes, w *wal) *Series {
	name, key := source.Split(ls)
	x.mu.Lock()
	defer x.mu.Unlock()
	w.queueMu.Lock()
	defer w.queueMu.Unlock()
	m := x.metrics[name]
	if m == nil {
		x.lastID.metric++
		m = x.addMetric(x.lastID.metric, name)
		putMetric(w.queue(), m)
	}
	set := x.sets.Get(key)
	if set == nil {
		x.lastID.set++
		set = x.addSet(x.lastID.set, key)
		putSet(w.queue(), set)
	}
	s := set.get(m)
	if s == nil {
		x.lastID.series++
		s = newSeries(x.lastID.series, set, m)
		x.linkSeries(s)
		putSeries(w.queue(), s)
	}
	if w.queued.Len() >= definitionRecordBytes {
		w.endQueuedRecord()
	}
	return s
}

// addMetric adds a metric with a copy of name. The caller must hold mu.
func (x *seriesIndex) addMetric(id uint64, name string) *metric {
	m := &metric{id: id, name: strings.Clone(name)}
	x.metrics[m.name] = m
	return m
}

// addSet adds a label set with a copy of key. The caller must hold mu.
func (x *seriesIndex) addSet(id uint64, key source.SetKey) *labelSet {
	set := x.newSet(id, key)
	x.linkSet(set)
	return set
}

// newSet and linkSet are the two halves of addSet. They share no state, so a start can run them on different cores.
func (x *seriesIndex) newSet(id uint64, key source.SetKey) *labelSet {
	set := &labelSet{LabelSet: source.NewLabelSet(key), id: id}
	x.list = set.Append(x.list[:0])
	set.shardKey = x.hasher.SliceID(x.list).ShardKey()
	return set
}

func (x *seriesIndex) linkSet(set *labelSet) {
	x.sets.Add(set)
	x.setsByID.add(set.id, set)

	x.linkList = set.Append(x.linkList[:0])
	newValues, newNames := x.postings.add(set.id, x.linkList)
	set.postingsBytes = uint32(newValues*labelValueBytes + newNames*labelNameBytes)
	set.newNames = uint16(newNames)
}

// The approximate memory that the postings need for a new value or name of a label. That is far more than the text: a
// series with 250 label names of its own has 3 kB of labels, but is charged 180 kB.
const (
	labelValueBytes = 128
	labelNameBytes  = 600
)

func (x *seriesIndex) hasLabelName(name string) bool { return len(x.postings.values(name)) > 0 }

// linkSeries adds a series that the index lacks. The caller must hold mu.
func (x *seriesIndex) linkSeries(s *Series) {
	set, m := s.set, s.metric
	set.add(s)

	if n := len(m.series); n == cap(m.series) {
		m.series = append(m.makeColumn(n), m.series...)
	}
	m.series = append(m.series, s)
	m.size.add(set, 1)

	x.series.add(s.id, s)
	x.numSeries.Add(1)
	x.onSeries(s, 1, unsharedBytes(s, len(set.series)), m.size)
}

// unsharedBytes returns the memory of those labels of s that no other series has, given how many series its set has.
func unsharedBytes(s *Series, inSet int) (bytes int) {
	if inSet == 1 {
		bytes += s.set.bytes()
	}
	if s.metric.size.Series == 1 {
		bytes += len(s.metric.name)
	}
	return bytes
}

// removal collects what is left to do after series have been removed. Those steps copy long lists, so they are done
// once for all series.
type removal struct {
	metrics map[*metric]struct{}
	sets    []*labelSet
}

// remove makes some series of a label set impossible to find for an appender. Call finishRemoval after the last set.
func (x *seriesIndex) remove(set *labelSet, members []*Series, r *removal) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for i, s := range members {
		inSet := len(set.series) - i // set.series still lists the members that this loop has removed.
		bytes := unsharedBytes(s, inSet)
		s.metric.size.add(set, -1)
		x.onSeries(s, -1, bytes, s.metric.size)
		x.series.remove(s.id)
		delete(set.byMetric, s.metric)
		x.numSeries.Add(-1)
		if s.metric.size.Series == 0 {
			delete(x.metrics, s.metric.name)
		}
		r.metrics[s.metric] = struct{}{}
	}
	set.series = slices.DeleteFunc(set.series, x.isRemoved)
	if len(set.series) == 0 {
		x.sets.Delete(set.Key())
		x.setsByID.remove(set.id)
		r.sets = append(r.sets, set)
	}
}

func (x *seriesIndex) isRemoved(s *Series) bool { return x.series.get(s.id) == nil }

// finishRemoval drops the removed series from their metrics, and the removed label sets from the postings.
func (x *seriesIndex) finishRemoval(r *removal) {
	for m := range r.metrics {
		x.compactColumn(m)
	}

	affected := map[string]map[string]struct{}{}
	var list []labels.Label
	for _, set := range r.sets {
		list = set.Append(list[:0])
		for _, l := range list {
			if affected[l.Name] == nil {
				affected[l.Name] = map[string]struct{}{}
			}
			affected[l.Name][l.Value] = struct{}{}
		}
	}
	x.postings.prune(affected, func(id uint64) bool { return x.setsByID.get(id) != nil })
}

// compactColumn drops the removed series from m.series. It filters without the lock: a request takes the lock for each
// new series, and would otherwise wait for the compaction of every metric in turn.
func (x *seriesIndex) compactColumn(m *metric) {
	x.mu.RLock()
	old := m.series
	numKept := m.size.Series
	x.mu.RUnlock()

	kept := m.makeColumn(numKept)
	for _, s := range old {
		if !x.isRemoved(s) {
			kept = append(kept, s)
		}
	}

	x.mu.Lock()
	defer x.mu.Unlock()
	kept = append(kept, m.series[len(old):]...) // Head.cutMu serializes removals, so the list can only have grown.
	m.series = kept
	m.compactions++
}

// column is a metric, and the series that it had at some moment.
type column struct {
	metric *metric
	series []*Series
}

// columns returns all metrics, in no particular order.
func (x *seriesIndex) columns() []column {
	x.mu.RLock()
	defer x.mu.RUnlock()
	all := make([]column, 0, len(x.metrics))
	for _, m := range x.metrics {
		all = append(all, column{metric: m, series: m.series})
	}
	return all
}
