package cluster

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

const standaloneObject = "__varve__/standalone.json"

// standaloneRecord is the content of standaloneObject.
type standaloneRecord struct {
	Watermark  int64              `json:"watermark"` // See registry.Entry.Watermark.
	LostRanges []series.LostRange `json:"lost_ranges,omitempty"`
}

// Standalone does for a single process what the registry does for a cluster: it keeps the watermark in the bucket, so
// that a process that starts with an empty disk can tell which samples were lost with the previous one.
type Standalone struct {
	bucket    objstore.Bucket
	log       *slog.Logger
	file      string // Exists once this disk is the one that the record describes.
	startedAt time.Time
	record    atomic.Pointer[standaloneRecord]   // Nil until it has been written.
	lost      atomic.Pointer[[]series.LostRange] // Nil until the record has been read.
}

// NewStandalone returns the Standalone of a process with the data directory dir that started at now.
func NewStandalone(bkt objstore.Bucket, dir string, now time.Time, log *slog.Logger) *Standalone {
	return &Standalone{bucket: bkt, log: log, file: filepath.Join(dir, "standalone"), startedAt: now}
}

// Run keeps the record up to date until ctx is canceled. watermark returns the current value in Unix milliseconds, or
// a negative one if that is unknown.
func (s *Standalone) Run(ctx context.Context, watermark func() int64) {
	for {
		if err := s.update(ctx, watermark()); err != nil && ctx.Err() == nil {
			s.log.Warn("failed to record the upload watermark, will retry", "err", err)
		}
		if sleep(ctx, 5*time.Second) != nil {
			return
		}
	}
}

// update contacts the bucket only on its first call and when the watermark changes, which is normally once an hour.
func (s *Standalone) update(ctx context.Context, watermark int64) error {
	if last := s.record.Load(); last != nil && (watermark < 0 || watermark == last.Watermark) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	rec, exists, err := s.read(ctx)
	if err != nil {
		return err
	}
	newDisk := s.newDisk()
	if exists && newDisk {
		lost := series.LostRange{From: rec.Watermark, To: s.startedAt.UnixMilli()}
		rec.LostRanges = append(rec.LostRanges, lost)
		logLostRange(s.log, lost)
	}
	s.lost.Store(new(rec.LostRanges))
	if watermark >= 0 {
		rec.Watermark = watermark
	}
	data, err := json.Marshal(rec)
	if err == nil {
		err = s.bucket.Upload(ctx, standaloneObject, bytes.NewReader(data))
	}
	if err != nil {
		return fmt.Errorf("upload %s: %w", standaloneObject, err)
	}
	s.record.Store(&rec)
	if newDisk {
		return disk.WriteFile(s.file, nil)
	}
	return nil
}

// read treats a corrupt record as one with an unknown watermark.
func (s *Standalone) read(ctx context.Context) (rec standaloneRecord, exists bool, err error) {
	var data []byte
	r, err := s.bucket.Get(ctx, standaloneObject)
	if err == nil {
		defer r.Close()
		data, err = bucket.ReadAllLimited(r, bucket.MaxMetadataBytes)
	}
	switch {
	case s.bucket.IsObjNotFoundErr(err):
		return rec, false, nil
	case err != nil:
		return rec, false, fmt.Errorf("read %s: %w", standaloneObject, err)
	}
	if err := json.Unmarshal(data, &rec); err != nil {
		s.log.Error("replacing corrupt object, earlier lost ranges are forgotten", "object", standaloneObject, "err", err)
	}
	return rec, true, nil
}

func (s *Standalone) newDisk() bool {
	_, err := os.Stat(s.file)
	return err != nil
}

// Ready returns an error until a process with a new disk knows whether samples were lost.
func (s *Standalone) Ready() error {
	if s.record.Load() == nil && s.newDisk() {
		return series.Errorf(series.Unavailable, "checking the bucket for samples that were lost with an earlier disk")
	}
	return nil
}

// LostRanges is like Cluster.LostRanges, but the ranges may overlap.
func (s *Standalone) LostRanges() []series.LostRange {
	if lost := s.lost.Load(); lost != nil {
		return *lost
	}
	return nil
}

func logLostRange(log *slog.Logger, r series.LostRange) {
	log.Error("acknowledged samples may be permanently lost", "range", r.String())
}
