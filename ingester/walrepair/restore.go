package walrepair

import (
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/record"
	"github.com/prometheus/prometheus/tsdb/wlog"
	"github.com/prometheus/prometheus/util/compression"

	"github.com/varvedb/varve/pkg/series"
)

// SeriesBackupDir holds a backup of the WAL's series records in WAL segment format. The path is relative to the TSDB
// directory, and is inside the WAL directory because the references are only valid for that WAL.
const SeriesBackupDir = "wal/series"

// restoredDir stages restored series records until they are written to the WAL.
const restoredDir = "restored-series"

// restoreSeries searches the backup for series that have samples in dirs but no series record. It stages their records
// in a file that repairDir prepends to the first corrupt segment, so that they precede their samples.
func (r *repair) restoreSeries(dir string, dirs []*logDir) error {
	known := map[chunks.HeadSeriesRef]bool{}
	orphans := map[chunks.HeadSeriesRef]int64{} // Sample count by series reference.
	for _, l := range dirs {
		err := r.eachRecord(l.dir, l.indexes(), nil, func(rec []byte) {
			dec := newDecoder() // A shared decoder would retain all labels in its symbol table.
			for _, s := range decodeSeries(&dec, rec) {
				known[s.Ref] = true
			}
			for _, ref := range sampleRefs(&dec, rec) {
				if !known[ref] {
					orphans[ref]++
				}
			}
		})
		if err != nil {
			return err
		}
	}
	lost, ids, err := r.readBackup(filepath.Join(dir, SeriesBackupDir), func(ref chunks.HeadSeriesRef) bool {
		return !known[ref] && orphans[ref] > 0
	})
	if err != nil {
		return err
	}
	for _, l := range dirs {
		for _, s := range l.segments {
			for _, h := range s.scan.holes {
				// Nothing is lost if the hole is exactly one frame, and its header has the length and checksum of a
				// record in the backup.
				r.report.Faults[h.faultIndex].Restored = len(h.spans) == 1 && h.spans[0].length == h.id.length && ids[h.id]
			}
		}
	}
	if len(lost) > 0 {
		if r.restoredFile, err = writeSeries(filepath.Join(dir, restoredDir), lost); err != nil {
			return series.Errorf(series.Unavailable, "write restored series: %w", err)
		}
		first := r.report.Faults[0] // WAL faults precede WBL faults.
		r.firstCorrupt = wlog.SegmentName(first.dir, first.segment)
		r.report.restoredSeries = len(lost)
	}
	for ref, samples := range orphans {
		if _, restored := lost[ref]; !restored {
			r.report.orphanedSeries++
			r.report.OrphanedSamples += samples
		}
	}
	return nil
}

// prefixFor returns the file to prepend to the segment at path, or "".
func (r *repair) prefixFor(path string) string {
	if path == r.firstCorrupt {
		return r.restoredFile
	}
	return ""
}

// readBackup returns the backed-up series for which missing returns true, and the IDs of all intact backup records.
func (r *repair) readBackup(dir string, missing func(chunks.HeadSeriesRef) bool) (
	lost map[chunks.HeadSeriesRef]labels.Labels, ids map[recordID]bool, err error,
) {
	indexes, err := listSegments(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil, nil
	}
	if err != nil {
		return nil, nil, series.Errorf(series.Unavailable, "list series backup segments: %w", err)
	}
	lost = map[chunks.HeadSeriesRef]labels.Labels{}
	ids = map[recordID]bool{}
	dec := newDecoder()
	err = r.eachRecord(dir, indexes, ids, func(rec []byte) {
		for _, s := range decodeSeries(&dec, rec) {
			if missing(s.Ref) {
				lost[s.Ref] = s.Labels // The last record wins.
			}
		}
	})
	return lost, ids, err
}

// eachRecord calls visit for each valid record in the given segments. If ids is not nil, it collects their IDs.
func (r *repair) eachRecord(dir string, indexes []int, ids map[recordID]bool, visit func(rec []byte)) error {
	for _, i := range indexes {
		sc := newScanner(func(rec []byte, _ recordInfo) { visit(rec) })
		sc.ids = ids
		if _, err := sc.scanFile(r.ctx, wlog.SegmentName(dir, i)); err != nil {
			return err
		}
	}
	return nil
}

// writeSeries replaces dir with a single-segment WAL containing the given series and returns the segment's path.
func writeSeries(dir string, byRef map[chunks.HeadSeriesRef]labels.Labels) (string, error) {
	if err := os.RemoveAll(dir); err != nil {
		return "", err
	}
	w, err := wlog.NewSize(nil, nil, dir, 1<<30*pageSize, compression.Snappy) // Never cut a second segment.
	if err != nil {
		return "", err
	}
	var enc record.Encoder
	var rec []byte
	for refs := range slices.Chunk(slices.Sorted(maps.Keys(byRef)), 1000) {
		var list []record.RefSeries
		for _, ref := range refs {
			list = append(list, record.RefSeries{Ref: ref, Labels: byRef[ref]})
		}
		rec = enc.Series(list, rec[:0])
		if err := w.Log(rec); err != nil {
			return "", errors.Join(err, w.Close())
		}
	}
	return wlog.SegmentName(dir, 0), w.Close()
}
