package walrepair

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"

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
	logs := newScanner(func(rec []byte, info recordInfo) {
		for _, s := range decodeSeries(rec) {
			known[s.Ref] = true
		}
		for _, ref := range info.sampleRefs {
			if !known[ref] {
				orphans[ref]++
			}
		}
	})
	for _, l := range dirs {
		if err := logs.scanLog(r.ctx, l.dir, l.after); err != nil {
			return err
		}
	}
	lost := map[chunks.HeadSeriesRef]record.RefSeries{}
	backup := newScanner(func(rec []byte, _ recordInfo) {
		for _, s := range decodeSeries(rec) {
			if !known[s.Ref] && orphans[s.Ref] > 0 {
				lost[s.Ref] = s // The last record wins.
			}
		}
	})
	backup.ids = map[recordID]bool{}
	err := backup.scanLog(r.ctx, filepath.Join(dir, SeriesBackupDir), -1)
	if err != nil {
		return fmt.Errorf("read series backup: %w", err)
	}
	for _, l := range dirs {
		for _, s := range l.segments {
			for _, h := range s.scan.holes {
				// Nothing is lost if the hole is exactly one frame, and its header has the length and checksum of a
				// record in the backup.
				oneFrame := len(h.spans) == 1 && h.spans[0].length == h.id.length
				r.report.Faults[h.faultIndex].Restored = oneFrame && backup.ids[h.id]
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

// writeSeries replaces dir with a single-segment WAL containing the given series and returns the segment's path.
func writeSeries(dir string, byRef map[chunks.HeadSeriesRef]record.RefSeries) (string, error) {
	if err := os.RemoveAll(dir); err != nil {
		return "", err
	}
	w, err := wlog.NewSize(nil, nil, dir, 1<<30*pageSize, compression.Snappy) // Never cut a second segment.
	if err != nil {
		return "", err
	}
	list := slices.SortedFunc(maps.Values(byRef), func(a, b record.RefSeries) int { return cmp.Compare(a.Ref, b.Ref) })
	var enc record.Encoder
	for batch := range slices.Chunk(list, 1000) {
		if err := w.Log(enc.Series(batch, nil)); err != nil {
			return "", errors.Join(err, w.Close())
		}
	}
	return wlog.SegmentName(dir, 0), w.Close()
}
