package head

import (
	"context"
	"errors"
	"math"
	"os"
)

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
