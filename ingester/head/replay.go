package head

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"sync"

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

// definitions are new label sets and series that have yet to enter the index.
type definitions struct {
	sets   []*labelSet
	series []*Series
}

func (d *definitions) link(x *seriesIndex) {
	for _, set := range d.sets {
		x.linkSet(set)
	}
	for _, s := range d.series {
		x.linkSeries(s)
	}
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

// checkpointCopy reads one copy of a checkpoint.
type checkpointCopy struct {
	path    string
	file    *os.File // Nil if it is missing.
	size    int64
	buf     []byte
	damaged bool
}

func (c *checkpointCopy) open(fs fileSystem) (err error) {
	c.file, err = fs.open(c.path)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	c.size, err = c.file.Seek(0, io.SeekEnd)
	return err
}

// readFrame returns the payload of the frame at offset, or nil if it is damaged.
func (c *checkpointCopy) readFrame(fs fileSystem, offset int64) ([]byte, error) {
	if c.file == nil {
		return nil, nil
	}
	header, err := fs.readAt(c.file, make([]byte, frameHeaderSize), offset)
	if err != nil {
		return nil, err
	}
	size := frameSize(header)
	if offset+size > c.size {
		return nil, nil
	}
	c.buf = slices.Grow(c.buf[:0], int(size))
	frame, err := fs.readAt(c.file, c.buf[:size], offset)
	if err != nil {
		return nil, err
	}
	if payload, ok := parseFrame(frame); ok {
		return payload, nil
	}
	return nil, nil
}

// loadCheckpoint takes each frame from whichever copy has it intact. The copies are identical, so a frame has the same
// offset in both.
func (r *replayer) loadCheckpoint(ctx context.Context) error {
	fs := r.head.fs
	copies := []*checkpointCopy{
		{path: fs.path(r.checkpoint, kindCheckpoint)},
		{path: fs.path(r.checkpoint, kindCheckpointCopy)},
	}
	for _, c := range copies {
		err := c.open(fs)
		defer c.file.Close()
		if err != nil {
			return err
		}
	}
	if err := r.applyFrames(ctx, copies); err != nil {
		return err
	}
	for _, c := range copies {
		if !c.damaged {
			continue
		}
		// A crash between the two renames leaves one copy missing.
		if err := r.report(Damage{Path: c.path, Torn: c.file == nil, Lost: emptyRange()}); err != nil {
			return err
		}
	}
	return nil
}

// applyFrames decodes a checkpoint on one core, and builds the index on another.
func (r *replayer) applyFrames(ctx context.Context, copies []*checkpointCopy) error {
	const queuedFrames = 64 // Enough for either core to go on while the other helps the garbage collector.
	queue := make(chan *definitions, queuedFrames)
	var linker sync.WaitGroup
	linker.Go(func() {
		for d := range queue {
			d.link(r.head.index)
		}
	})
	defer linker.Wait()
	defer close(queue)

	for offset := int64(0); !r.complete; {
		if err := ctx.Err(); err != nil {
			return err
		}
		payload, err := readEitherCopy(r.head.fs, copies, offset)
		if err != nil {
			return err
		}
		r.unlinked = new(definitions)
		if err := r.applyEntries(payload); err != nil {
			return err
		}
		queue <- r.unlinked
		offset += frameHeaderSize + int64(len(payload))
	}
	r.unlinked = nil
	return nil
}

// readEitherCopy returns the payload of the frame at offset. It reads all copies, to mark those that are damaged.
func readEitherCopy(fs fileSystem, copies []*checkpointCopy, offset int64) ([]byte, error) {
	var intact []byte
	var readErr error
	for _, c := range copies {
		payload, err := c.readFrame(fs, offset)
		readErr = errors.Join(readErr, err)
		if payload == nil {
			c.damaged = true
		} else {
			intact = payload
		}
	}
	switch {
	case intact != nil:
		return intact, nil
	case readErr != nil: // A read error may be temporary, so the checkpoint is not given up.
		return nil, readErr
	default:
		return nil, fmt.Errorf("%w at offset %d", ErrUnrecoverable, offset)
	}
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

// restoreState restores the open chunk of a series, and what the series knows about its newest samples.
// s is not nil: only checkpoints have states, and checkpoint.write puts each after the definitions of its series, label
// set and metric.
func (r *replayer) restoreState(s *Series, state seriesState) error {
	if state.open.encoding == encFloatState {
		saved := Series{pace: state.pace}
		saved.setFloatState(state.open.data)
		if times := saved.floatTimes(); AlignDown(times.Max, r.head.opts.ChunkRange) <= times.Min {
			s.floats, s.buf = saved.floats, saved.buf
			r.app.added.add(buffered{times: times})
			state.open = chunk{}
		} else { // The chunk range has changed since the checkpoint, and now divides the chunk.
			state.open = saved.floatChunk(new([maxSteadyBytes]byte))
		}
	}
	if state.open.encoding != chunkenc.EncNone { // Appending the samples again restores the state of their encoder.
		r.it = state.open.decoder().Iterator(r.it)
		for typ := r.it.Next(); typ != chunkenc.ValNone; typ = r.it.Next() {
			sample := sampleAt(r.it, typ)
			if _, _, err := r.app.store(s, &sample); err != nil {
				return err
			}
		}
		if err := r.it.Err(); err != nil {
			return err
		}
	}
	// Restore the pace last. With pace.Last already set, store would take the samples above for late ones.
	s.pace = state.pace
	s.forgetSums(s.pace.Last)
	// The series' closed chunks up to this checkpoint are in chunk files.
	s.filed = r.checkpoint
	r.head.setStale(s, state.stale)
	return nil
}

// walContents describes what the replay of a WAL has found.
type walContents struct {
	summary     *walSummary // Nil if it is missing or damaged.
	records     uint64      // The last sequence number before any gap.
	hasGap      bool        // Records follow a missing one.
	endsCleanly bool        // The log exists, and has nothing unreadable after its last record.
	orphaned    Range       // The times of the synced samples whose series is undefined.

	expected uint64 // The records that the WAL had according to Options.Expected.
	// emptyIsPlausible is set if the log may well have had no records. An empty log is then no sign that it was emptied
	// along with its summary.
	emptyIsPlausible bool
}

// lost returns the range of the acknowledged samples that the replay may have missed. Whatever follows the last sync
// was not acknowledged, and a power cut can leave any part of it.
func (c walContents) lost(hostCrashed bool) Range {
	if c.summary == nil {
		mayBeEmptied := c.records == 0 && !c.emptyIsPlausible
		mayLackEnd := hostCrashed || !c.endsCleanly || c.records < c.expected
		if c.hasGap || mayLackEnd || mayBeEmptied {
			return AllTime() // Nothing says what the log held.
		}
		return c.orphaned
	}
	switch {
	case hostCrashed && c.summary.floor != noFloor:
		// The summary may be as outdated as the log. Only its floor is known to have been synced.
		return Range{c.summary.floor, math.MaxInt64}
	case max(c.records, c.summary.records) < c.expected:
		return AllTime() // Both the log and its summary are older copies.
	case c.records < c.summary.records:
		// Synced records are missing. Their own times are unknown, so the range is the time range of the whole log.
		return c.summary.times
	default:
		return c.orphaned
	}
}

// replayWAL applies both logs of a WAL and reports their damage. The copy of the definitions comes first, so that
// samples find their series even if the main log has lost the definition of the series.
func (r *replayer) replayWAL(ctx context.Context, number uint32) error {
	fs := r.head.fs
	summary, torn, err := readSummary(fs, number)
	if err != nil {
		return err
	}
	if summary == nil {
		if err := r.report(Damage{Path: fs.path(number, kindSummary), Lost: emptyRange()}); err != nil {
			return err
		}
	}

	contents := walContents{
		summary:          summary,
		orphaned:         emptyRange(),
		expected:         r.head.opts.Expected.Records[number],
		emptyIsPlausible: torn || r.head.opts.Expected.provesEmpty(number),
	}
	for _, kind := range []string{kindDefinitions, kindWAL} {
		path := fs.path(number, kind)
		reader := logReader{visit: func(payload []byte) error { return r.applyRecord(payload, &contents) }}
		if summary != nil {
			// The nonce starts each record, which lets the reader find the next record after damage.
			reader.nonce = summary.nonce
		}
		if err := r.replayLog(ctx, &reader, path); err != nil {
			return err
		}
		damage := Damage{Path: path, Bytes: reader.skipped + reader.trailing, Lost: emptyRange()}
		if kind == kindWAL {
			contents.endsCleanly = reader.segments > 0 && reader.trailing == 0
			damage.Lost = contents.lost(r.head.opts.HostCrashed)
		}
		if damage.Bytes == 0 && damage.Lost.Empty() {
			continue
		}
		// Torn means that a crash explains the damage. A crash of the process only cuts off the last write. A power cut
		// can also leave holes after the last sync, or take acknowledged samples from the end of a WAL with a floor.
		onlyAtEnd := reader.skipped == 0
		damage.Torn = onlyAtEnd && damage.Lost.Empty()
		if r.head.opts.HostCrashed {
			damage.Torn = onlyAtEnd || damage.Lost.Empty()
		}
		if err := r.report(damage); err != nil {
			return err
		}
	}
	r.head.earlierWALs[number] = contents.records
	return nil
}

// replayLog returns once the samples of the log have been stored.
func (r *replayer) replayLog(ctx context.Context, reader *logReader, path string) error {
	r.storer = startStorer(ctx, r.head)
	readErr := reader.readLog(ctx, r.head.fs, path)
	added, storeErr := r.storer.finish()
	r.app.added.add(added)
	return errors.Join(readErr, storeErr)
}

// readSummary returns nil if the summary of a WAL is missing or damaged. torn is set if an interrupted overwrite
// explains the damage: the frame is there, but does not match its checksum.
func readSummary(fs fileSystem, number uint32) (_ *walSummary, torn bool, _ error) {
	f, err := fs.open(fs.path(number, kindSummary))
	if errors.Is(err, os.ErrNotExist) {
		return nil, false, nil
	}
	if err != nil {
		return nil, false, err
	}
	defer f.Close()
	frame, err := fs.readAt(f, make([]byte, walSummarySize), 0)
	if err != nil {
		return nil, false, err
	}
	payload, ok := parseFrame(frame)
	if !ok {
		return nil, len(frame) == walSummarySize && frameSize(frame) == walSummarySize, nil
	}
	return new(decodeSummary(payload)), false, nil
}

func (r *replayer) applyRecord(payload []byte, contents *walContents) error {
	sequence, compressed := cutUvarint(payload)
	if sequence == definitionsSequence {
		return r.applyEntries(compressed)
	}
	if sequence == contents.records+1 {
		contents.records = sequence
	} else {
		contents.hasGap = true
	}
	synced := contents.summary == nil || sequence <= max(contents.summary.records, contents.expected)
	body, err := r.decompress(compressed)
	if err != nil {
		return err
	}
	return decodeSamples(body, func(id uint64, sample *Sample) error {
		s, firstID := r.series(id)
		if s == nil {
			// Both definitions of the series are lost. A new series with its ID would inherit these samples.
			r.head.index.lastID.series = max(r.head.index.lastID.series, id)
			if synced {
				contents.orphaned = contents.orphaned.union(Range{sample.T, sample.T})
			}
			return nil
		}
		r.storer.add(firstID, s, sample)
		return nil
	})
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
