package head

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/encoding"

	"github.com/varvedb/varve/blocks/source"
)

// replayer rebuilds a head from its checkpoint and WALs. Each WAL consists of a main log, a second log with a copy of
// the definitions (of metrics, label sets and series), and a summary of what the main log should hold; see wal.go.
type replayer struct {
	head       *Head
	checkpoint uint32
	app        Appender      // Stores the samples of the checkpoint without logging them.
	storer     *sampleStorer // Stores those of the log that is being read.
	reported   []Damage

	// These resolve the IDs in the files. Removals are not logged, so whatever was removed and created again since the
	// checkpoint has two IDs. The head keeps the first ID.
	metrics idTable[metric]
	sets    idTable[labelSet]
	aliases idTable[Series] // Only the later IDs of series. The index has the first ones.

	// unlinked is what the current frame of the checkpoint has defined, or nil for a WAL. A checkpoint lists nothing
	// twice, so loading it needs no lookups in the index, and another core can build that meanwhile.
	unlinked *definitions

	current  *Series // The series of the last tagSeries entry, to which a tagState entry applies.
	complete bool    // The checkpoint's last entry has been read.
	unsorted bool    // Series were defined out of order, because the first log lacked some.

	// Buffers.
	body []byte
	it   chunkenc.Iterator
}

// report ignores known damage, which a step meets again if Head.withRepair repeats it.
func (r *replayer) report(d Damage) error {
	if slices.Contains(r.reported, d) {
		return nil
	}
	if err := r.head.opts.OnDamage(d); err != nil {
		return err
	}
	r.reported = append(r.reported, d)
	return nil
}

func (r *replayer) decompress(compressed []byte) (_ []byte, err error) {
	r.body, err = snappy.Decode(r.body[:cap(r.body)], compressed)
	return r.body, err
}

// applyEntries applies a frame of a checkpoint, or a record of definitions.
func (r *replayer) applyEntries(compressed []byte) error {
	body, err := r.decompress(compressed)
	if err != nil {
		return err
	}
	d := &encoding.Decbuf{B: body}
	for d.Len() > 0 {
		if err := r.applyEntry(d); err != nil {
			return err
		}
	}
	return nil
}

func (r *replayer) applyEntry(d *encoding.Decbuf) error {
	switch tag := d.Byte(); tag {
	case tagMetric:
		r.defineMetric(d.Uvarint64(), d.UvarintStr())
	case tagSet:
		r.defineSet(d.Uvarint64(), d.UvarintBytes())
	case tagSeries:
		id := d.Uvarint64()
		setID := d.Uvarint64()
		metricID := d.Uvarint64()
		r.current = r.defineSeries(id, setID, metricID)
	case tagState:
		if err := r.restoreState(r.current, decodeState(d)); err != nil {
			return err
		}
	case tagFile:
		f := decodeFile(d)
		if err := r.head.mapFile(f); err != nil {
			return err
		}
		r.head.files = append(r.head.files, f)
	case tagEnd:
		r.complete = true
	default:
		return fmt.Errorf("unknown entry type %d", tag)
	}
	return d.Err()
}

func (r *replayer) defineMetric(id uint64, name string) {
	x := r.head.index
	x.lastID.metric = max(x.lastID.metric, id)
	if r.metrics.get(id) != nil {
		return
	}
	m := x.metrics[name]
	if m == nil {
		m = x.addMetric(id, name)
	}
	r.metrics.add(id, m)
}

func (r *replayer) defineSet(id uint64, labels []byte) {
	x := r.head.index
	x.lastID.set = max(x.lastID.set, id)
	if r.sets.get(id) != nil {
		return
	}
	_, key := source.Split(labels)
	var set *labelSet
	if r.unlinked != nil {
		set = x.newSet(id, key)
		r.unlinked.sets = append(r.unlinked.sets, set)
	} else if set = x.sets.Get(key); set == nil {
		set = x.addSet(id, key)
	}
	r.sets.add(id, set)
}

// defineSeries returns nil if the definition of the label set or the metric was damaged. The other log has all three.
func (r *replayer) defineSeries(id, setID, metricID uint64) *Series {
	// An ID that the files mention must not be assigned again, even if its definition is lost.
	x := r.head.index
	x.lastID.series = max(x.lastID.series, id)
	x.lastID.set = max(x.lastID.set, setID)
	x.lastID.metric = max(x.lastID.metric, metricID)
	set := r.sets.get(setID)
	m := r.metrics.get(metricID)
	if set == nil || m == nil {
		return nil
	}
	if r.unlinked != nil {
		s := newReplayedSeries(id, set, m)
		r.unlinked.series = append(r.unlinked.series, s)
		return s
	}
	if s, _ := r.series(id); s != nil {
		return s
	}
	if s := set.get(m); s != nil {
		r.aliases.add(id, s)
		return s
	}
	if n := len(m.series); n > 0 && m.series[n-1].id > id {
		r.unsorted = true
	}
	s := newReplayedSeries(id, set, m)
	x.linkSeries(s)
	return s
}

func newReplayedSeries(id uint64, set *labelSet, m *metric) *Series {
	s := newSeries(id, set, m)
	// No blocks are loaded yet, so samples in order need no search for duplicates. replayer.finish makes the series
	// search again.
	s.setFreeUntil(math.MaxInt64)
	return s
}

// series returns the series that has an ID in the files, or nil, and its ID in the head. It avoids reading the series,
// which would be a cache miss.
func (r *replayer) series(id uint64) (_ *Series, firstID uint64) {
	if s := r.head.index.series.get(id); s != nil {
		return s, id
	}
	if s := r.aliases.get(id); s != nil {
		return s, s.id
	}
	return nil, 0
}

// finish restores the invariants that the replay has neglected.
func (r *replayer) finish() {
	h := r.head
	// Account for the replayed samples, which are in memory but not in the next WAL.
	h.earlier = r.app.added
	h.newest = h.times().Max
	h.changed = true
	for s := range h.AllSeries() {
		s.forgetFreeRanges() // The ranges were found without the blocks.
	}
	if r.unsorted {
		for _, m := range h.index.metrics {
			slices.SortFunc(m.series, func(a, b *Series) int { return cmp.Compare(a.id, b.id) })
		}
	}
}

// possiblyEmpty yields the series that a start checks for samples. Looking up all that have ended would read most of
// the chunk files. Unless there has been damage, one that ends within the time of those files nearly always has its
// last sample there, and the next cut removes the exceptions.
func (r *replayer) possiblyEmpty(yield func(*Series) bool) {
	h := r.head
	filed := Range{math.MaxInt64, math.MinInt64}
	if isIntact := len(r.reported) == 0 && h.repairs == 0; isIntact {
		for _, f := range h.files {
			filed = filed.union(f.times())
		}
	}
	for s := range h.AllSeries() {
		last, _ := s.Last()
		if endsInFiles := filed.Min <= last && last <= filed.Max; !endsInFiles && !yield(s) {
			return
		}
	}
}
