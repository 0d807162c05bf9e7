package walrepair

import (
	"context"
	"errors"
	"path/filepath"

	"github.com/prometheus/prometheus/tsdb/record"
	"github.com/prometheus/prometheus/tsdb/wlog"

	"github.com/varvedb/varve/pkg/series"
)

// DropMarkers blanks the m-map markers in the WBL of the TSDB directory dir, so that replay restores all of its
// samples. It returns a series.Unavailable error for I/O failures, and for corruption that needs a Repair.
//
// A marker tells replay to forget a series' preceding samples because they are in a head chunk file. Those files are
// buffered, so replay ignores markers of chunks that it cannot find. But the marker after a chunk that a compaction has
// cut names no chunk, and is always obeyed. A crash during the compaction would lose the chunk's samples.
func DropMarkers(ctx context.Context, dir string) error {
	wbl := filepath.Join(dir, wlog.WblDirName)
	indexes, err := listSegments(wbl)
	if err != nil {
		return err
	}
	for _, i := range indexes {
		if err := dropSegmentMarkers(ctx, wlog.SegmentName(wbl, i)); err != nil {
			return series.Errorf(series.Unavailable, "drop markers from WBL segment %d: %w", i, err)
		}
	}
	return nil
}

func dropSegmentMarkers(ctx context.Context, path string) error {
	var markers hole
	sc := newScanner(nil)
	sc.visit = func(rec []byte, _ recordInfo) {
		if record.Type(rec[0]) == record.MmapMarkers {
			markers.spans = append(markers.spans, sc.frames...)
		}
	}
	result, err := sc.scanFile(ctx, path)
	if err == nil && len(result.holes) > 0 {
		return errors.New(result.holes[0].cause)
	}
	if err != nil || len(markers.spans) == 0 {
		return err
	}
	result.holes = []hole{markers}
	return replaceSegment(path, path, "", result, nil)
}
