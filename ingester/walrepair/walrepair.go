// Package walrepair repairs a Prometheus write-ahead log (WAL) before the TSDB opens it, dropping only the corrupt
// records. The TSDB's own repair drops everything after the first corrupt record and fails if a segment is missing.
//
// A WAL is a sequence of numbered segments made of 32 KiB pages. Each record is stored in one or more checksummed
// frames (fragments, in wlog's terms). Frames never cross a page boundary, so a scan can resume at the next valid
// frame after a corrupt region (a hole).
//
// Segments are never modified in place. Repair copies a corrupt segment, overwrites its holes with all-zero records,
// which readers skip as an unknown type, and renames the copy over the original.
//
// Samples identify their series by reference, so losing a series record would orphan all samples of those series. The
// ingester therefore keeps a backup of the series records, from which Repair restores missing ones.
package walrepair

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/prometheus/tsdb/record"
	"github.com/prometheus/prometheus/tsdb/wlog"

	"github.com/varvedb/varve/pkg/series"
)

// Kind classifies a WAL fault. It is used as a metric label value.
type Kind string

const (
	// TornTail is a partial record left at the end of the WAL by a crash. It was never acknowledged as durable.
	TornTail Kind = "torn tail"
	// Corruption is invalid data anywhere else, which means that acknowledged records may be lost.
	Corruption Kind = "corruption"
	// MissingSegment is a gap in the sequence of segment files.
	MissingSegment Kind = "missing segment"
)

// refGap is how many series references are reserved above the highest one that survived, so that a new series cannot
// get the reference of a lost one. TSDB assigns references sequentially, so this covers up to refGap lost series.
const refGap = 1 << 24

// maxMissingSegments limits the gaps that are filled. A larger one is probably due to a stray file with a numeric name.
const maxMissingSegments = 100_000

// Fault describes a contiguous corrupt region or a run of missing segments.
type Fault struct {
	Kind    Kind
	dir     string // WAL, WBL or checkpoint directory.
	segment int    // Segment index; the first one if several are missing.
	offset  int64  // Byte offset in the segment.
	Bytes   int64  // Bytes dropped.
	missing int    // Segments missing, for MissingSegment.
	// Restored is true if the fault affected a single series record that is in the backup, so no data was lost.
	Restored bool
	cause    string // The check that failed.

	// LastBefore is the highest timestamp in the last sample record before the fault, and FirstAfter is the lowest in
	// the first one after it. Both are Unix milliseconds, or 0 if there is no such record.
	LastBefore, FirstAfter int64

	// quarantinePath is the location of the original segment. It is empty for MissingSegment.
	quarantinePath string
}

// InWBL reports whether the fault is in the log of out-of-order samples.
func (f Fault) InWBL() bool { return filepath.Base(f.dir) == wlog.WblDirName }

// Report summarizes a call to Repair.
type Report struct {
	Series int64 // Number of series in series records, including duplicates.
	Newest int64 // Highest sample timestamp in milliseconds, or 0.
	// unknown counts records of an unknown type, which the TSDB skips. Either a newer version wrote them or their type
	// is corrupt.
	unknown int64
	// restoredSeries counts series restored from the backup.
	restoredSeries int
	// orphanedSeries and OrphanedSamples count references without a series record and their samples, which replay
	// skips. They are only set if the WAL is corrupt, and are upper bounds because they include series dropped by an
	// earlier checkpoint.
	orphanedSeries  int
	OrphanedSamples int64
	Faults          []Fault
}

// Repair scans and repairs the WAL, its latest checkpoint and the out-of-order log (WBL) in the TSDB directory dir. The
// eight most recent corrupt segments are preserved in <dir>/corrupt-segments. Intact files are not modified.
//
// If there are faults and beforeRepair is not nil, it is called before any segment is modified. An error from it aborts
// the repair.
//
// No TSDB may have dir open. Repair is safe to rerun after cancellation or a crash. It returns a series.Unavailable
// error for I/O failures and a series.Corrupt error if the directory cannot be repaired.
func Repair(ctx context.Context, dir string, logger *slog.Logger, beforeRepair func(Report) error) (Report, error) {
	r := &repair{ctx: ctx, quarantine: quarantine{dir: filepath.Join(dir, "corrupt-segments")}}
	defer r.log(logger) // Log on failure as well: the next run will not see faults already repaired.
	wal, err := r.scanWAL(filepath.Join(dir, "wal"))
	if err != nil {
		return r.report, fmt.Errorf("scan WAL in %s: %w", dir, err)
	}
	wbl, err := r.scanDir(filepath.Join(dir, wlog.WblDirName), outOfOrder, -1)
	if err != nil {
		return r.report, fmt.Errorf("scan WBL in %s: %w", dir, err)
	}
	r.collectFaults(wal)
	r.collectFaults([]*logDir{wbl})
	if mayHaveLostSeries(wal) {
		defer os.RemoveAll(filepath.Join(dir, restoredDir))
		if err := r.restoreSeries(dir, append(wal, wbl)); err != nil {
			return r.report, fmt.Errorf("restore series in %s: %w", dir, err)
		}
	}
	if beforeRepair != nil && len(r.report.Faults) > 0 {
		if err := beforeRepair(r.report); err != nil {
			return r.report, fmt.Errorf("report WAL corruption in %s before repairing it: %w", dir, err)
		}
	}
	for _, l := range wal {
		if err := r.repairDir(l, reserveRefsRecord(r.maxRef+refGap)); err != nil {
			return r.report, fmt.Errorf("repair %s: %w", l.dir, err)
		}
	}
	if err := r.repairDir(wbl, nil); err != nil {
		return r.report, fmt.Errorf("repair %s: %w", wbl.dir, err)
	}
	return r.report, nil
}

// repair holds the state of one call to Repair.
type repair struct {
	ctx        context.Context
	quarantine quarantine
	report     Report
	maxRef     uint64 // Highest series reference in any record.

	// restoredFile holds the restored series records, padded to full pages. It is prepended to firstCorrupt, the path
	// of the first segment with a fault.
	restoredFile, firstCorrupt string
}

// role identifies the kind of log in a directory: the WAL, the WBL or a checkpoint.
type role uint8

const (
	inOrder role = iota
	outOfOrder
	checkpoint
)

// logDir is a scanned directory of segments.
type logDir struct {
	dir                   string
	role                  role
	after                 int // Segments up to this index are in a checkpoint. -1 if there is none.
	segments              []*segment
	missing               []Fault // Gaps in the segment sequence.
	placeholderCheckpoint string  // Checkpoint to create if the leading segments are missing.
}

type segment struct {
	index int
	scan  scanResult
}

// scanWAL scans the latest checkpoint in dir, if any, and the segments after it, in replay order.
func (r *repair) scanWAL(dir string) ([]*logDir, error) {
	newest, index, err := wlog.LastCheckpoint(dir)
	switch {
	case errors.Is(err, record.ErrNotFound), errors.Is(err, fs.ErrNotExist):
		wal, err := r.scanDir(dir, inOrder, -1)
		return []*logDir{wal}, err
	case err != nil:
		return nil, series.Errorf(series.Corrupt, "find checkpoint: %w", err)
	}
	cp, err := r.scanDir(newest, checkpoint, -1)
	if err != nil {
		return nil, err
	}
	wal, err := r.scanDir(dir, inOrder, index)
	return []*logDir{cp, wal}, err
}

// scanDir scans the segments whose index is greater than after. A missing directory is treated as empty.
func (r *repair) scanDir(dir string, role role, after int) (*logDir, error) {
	l := &logDir{dir: dir, role: role, after: after}
	indexes, err := listSegments(dir)
	if err != nil {
		return l, err
	}
	if err := removeTemporary(dir); err != nil {
		return l, err
	}
	indexes = slices.DeleteFunc(indexes, func(i int) bool { return i <= after })
	if err := l.findMissing(indexes, after); err != nil {
		return l, err
	}
	for _, i := range indexes {
		scan, err := newScanner(r.countRecord).scanFile(r.ctx, wlog.SegmentName(dir, i))
		if err != nil {
			return l, err
		}
		l.segments = append(l.segments, &segment{i, scan})
	}
	l.markTornTail()
	return l, nil
}

// findMissing records gaps in indexes. after is the checkpoint index, or -1 if there is no checkpoint.
func (l *logDir) findMissing(indexes []int, after int) error {
	next := after + 1
	if l.role == outOfOrder && len(indexes) > 0 {
		next = indexes[0] // The WBL is truncated without checkpoints, so it can start at any index.
	}
	followsCheckpoint := l.role == inOrder && after >= 0
	if len(indexes) == 0 && (l.role == checkpoint || followsCheckpoint) {
		// Segment next must exist: a checkpoint always contains segment 0, and if no segment follows a checkpoint, the
		// TSDB numbers new segments from 0 and never replays them. Pretend that next+1 exists, so that the loop below
		// reports next as missing.
		indexes = []int{next + 1}
	}
	for _, i := range indexes {
		if n := i - next; n > 0 {
			fault := Fault{Kind: MissingSegment, dir: l.dir, segment: next, missing: n, cause: "segment file not found"}
			if l.role == inOrder && after < 0 && next == 0 {
				// The WAL does not start at 0. Create one empty checkpoint instead of i empty segments.
				l.placeholderCheckpoint = wlog.CheckpointDir(l.dir, i-1)
			} else if n > maxMissingSegments {
				return series.Errorf(series.Corrupt,
					"segments %d to %d missing in %s (limit %d): check whether %s is a stray file",
					next, i-1, l.dir, maxMissingSegments, wlog.SegmentName(l.dir, i))
			}
			l.missing = append(l.missing, fault)
		}
		next = i + 1
	}
	return nil
}

// markTornTail detects a torn tail at the end of the last non-empty segment. Checkpoints cannot be torn because they
// are synced before being renamed into place.
func (l *logDir) markTornTail() {
	for i := len(l.segments) - 1; i >= 0; i-- {
		s := l.segments[i]
		if s.scan.dataEnd == 0 {
			continue
		}
		if n := len(s.scan.holes); n > 0 && l.role != checkpoint && s.scan.holes[n-1].torn(s.scan) {
			s.scan.holes[n-1].kind = TornTail
		}
		return
	}
}

// countRecord adds a valid record to the totals.
func (r *repair) countRecord(_ []byte, info recordInfo) {
	r.maxRef = max(r.maxRef, info.maxRef)
	r.report.Series += int64(info.series)
	r.report.Newest = max(r.report.Newest, info.maxT)
	if info.unknown {
		r.report.unknown++
	}
}

// collectFaults adds the faults in dirs to the report in replay order, with the surrounding sample timestamps.
func (r *repair) collectFaults(dirs []*logDir) {
	var before int64
	var pending []int // Faults whose FirstAfter is not yet known.
	onSamples := func(t sampleTimes) {
		for _, i := range pending {
			r.report.Faults[i].FirstAfter = t.min
		}
		pending, before = pending[:0], t.max
	}
	add := func(fault Fault) {
		fault.LastBefore = before
		pending = append(pending, len(r.report.Faults))
		r.report.Faults = append(r.report.Faults, fault)
	}
	for _, l := range dirs {
		missing := l.missing
		for _, s := range l.segments {
			for len(missing) > 0 && missing[0].segment < s.index {
				add(missing[0])
				missing = missing[1:]
			}
			s.walk(onSamples, func(h *hole) {
				h.faultIndex = len(r.report.Faults)
				add(h.toFault(l.dir, s.index, s.scan.dataEnd))
			})
		}
		for _, fault := range missing {
			add(fault)
		}
	}
}

// walk visits the segment's sample time ranges and holes in file order.
func (s *segment) walk(onSamples func(sampleTimes), onHole func(*hole)) {
	h := 0
	for _, t := range s.scan.times {
		for h < t.holesBefore {
			onHole(&s.scan.holes[h])
			h++
		}
		onSamples(t)
	}
	for ; h < len(s.scan.holes); h++ {
		onHole(&s.scan.holes[h])
	}
}

// mayHaveLostSeries reports whether dirs contain a fault other than a torn tail.
func mayHaveLostSeries(dirs []*logDir) bool {
	return slices.ContainsFunc(dirs, func(l *logDir) bool {
		return len(l.missing) > 0 || slices.ContainsFunc(l.segments, (*segment).corrupt)
	})
}

func (s *segment) corrupt() bool {
	return slices.ContainsFunc(s.scan.holes, func(h hole) bool { return h.kind == Corruption })
}

// repairDir rewrites corrupt segments and creates missing ones. trailer, if not nil, is the record that reserves the
// references of lost series (see reserveRefsRecord). It is appended to each segment that lost data.
func (r *repair) repairDir(l *logDir, trailer []byte) error {
	if l.placeholderCheckpoint != "" {
		if err := createCheckpoint(l.placeholderCheckpoint, r.prefixFor(wlog.SegmentName(l.dir, 0)), trailer); err != nil {
			return series.Errorf(series.Unavailable, "create placeholder checkpoint %s: %w", l.placeholderCheckpoint, err)
		}
	}
	for _, fault := range l.missing {
		if l.placeholderCheckpoint != "" && fault.segment == 0 {
			continue
		}
		for i := fault.segment; i < fault.segment+fault.missing; i++ {
			path := wlog.SegmentName(l.dir, i)
			if err := replaceSegment("", path, r.prefixFor(path), scanResult{}, trailer); err != nil {
				return series.Errorf(series.Unavailable, "create missing segment: %w", err)
			}
		}
	}
	for _, s := range l.segments {
		if len(s.scan.holes) == 0 {
			continue
		}
		if err := r.ctx.Err(); err != nil {
			return err
		}
		segTrailer := trailer
		if !s.corrupt() {
			segTrailer = nil // Only a torn tail was lost. Nothing follows it, so no references need reserving.
		}
		path := wlog.SegmentName(l.dir, s.index)
		quarantined, err := r.quarantine.rewrite(r.ctx, path, r.prefixFor(path), s.scan, segTrailer)
		if err != nil {
			return fmt.Errorf("rewrite segment %s: %w", path, err)
		}
		for _, h := range s.scan.holes {
			r.report.Faults[h.faultIndex].quarantinePath = quarantined
		}
	}
	return nil
}

func (r *repair) log(logger *slog.Logger) {
	for _, fault := range r.report.Faults {
		logger.Warn("found WAL corruption",
			"kind", string(fault.Kind), "dir", fault.dir, "segment", fault.segment, "offset", fault.offset,
			"bytes_skipped", fault.Bytes, "segments_missing", fault.missing,
			"cause", fault.cause, "restored", fault.Restored, "quarantine_path", fault.quarantinePath,
			"last_sample_before", formatTime(fault.LastBefore), "first_sample_after", formatTime(fault.FirstAfter))
	}
	if r.report.restoredSeries > 0 {
		logger.Info("restored series records from backup", "series", r.report.restoredSeries)
	}
	if r.report.orphanedSeries > 0 {
		logger.Warn("dropping WAL samples whose series record is lost",
			"series_upper_bound", r.report.orphanedSeries, "samples_upper_bound", r.report.OrphanedSamples)
	}
	if r.report.unknown > 0 {
		logger.Warn("skipping WAL records of unknown type", "records", r.report.unknown)
	}
}

func formatTime(ms int64) string {
	if ms == 0 {
		return "none"
	}
	return time.UnixMilli(ms).UTC().Format(time.RFC3339Nano)
}

// listSegments returns the sorted segment indexes in dir, ignoring files without a canonical segment name. A missing
// directory has none.
func listSegments(dir string) ([]int, error) {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, series.Errorf(series.Unavailable, "list segments: %w", err)
	}
	var indexes []int
	for _, e := range entries {
		i, err := strconv.Atoi(e.Name())
		if err != nil || i < 0 || e.IsDir() || filepath.Base(wlog.SegmentName(dir, i)) != e.Name() {
			continue
		}
		indexes = append(indexes, i)
	}
	slices.Sort(indexes)
	return indexes, nil
}
