package cluster

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// A single process keeps its record both on disk and in the bucket, so that either can be lost or unavailable.
const (
	standaloneFile   = "standalone.json"
	standaloneObject = "__varve__/" + standaloneFile
)

// standaloneRecord tells what is missing after data loss. All samples before the watermark are in the bucket, so losing
// the disk loses at most the time from the watermark on.
type standaloneRecord struct {
	Watermark  int64              `json:"watermark"` // See registry.Entry.Watermark.
	LostRanges []series.LostRange `json:"lost_ranges,omitempty"`
	// Checked is set once the record in the bucket, which may describe an earlier disk, has been taken into account.
	Checked bool `json:"checked"`
	// Uploaded is set once the bucket has a record of this disk. Until then, the loss of the disk would go unnoticed.
	Uploaded bool `json:"uploaded,omitzero"`
}

// Standalone reports data loss for a single process as Cluster does for its members. It has no peers to recover from,
// so every loss is a lost range. It is safe for concurrent use.
type Standalone struct {
	bucket     objstore.Bucket
	log        *slog.Logger
	file       string
	startedAt  time.Time
	lastUpload []byte // The last record uploaded. Only Run uses it.

	mu     sync.Mutex                       // Serializes change.
	record atomic.Pointer[standaloneRecord] // INVARIANT: A change is saved to file before it is stored here.
}

// NewStandalone returns the Standalone of a process with the data directory dir that started at now. bkt is nil if the
// bucket is on the same disk.
func NewStandalone(bkt objstore.Bucket, dir string, now time.Time, log *slog.Logger) *Standalone {
	s := &Standalone{bucket: bkt, log: log, file: filepath.Join(dir, standaloneFile), startedAt: now}
	var rec standaloneRecord
	if data, err := os.ReadFile(s.file); !errors.Is(err, fs.ErrNotExist) {
		rec = s.decode(data)
	}
	rec.Checked = rec.Checked || bkt == nil
	s.record.Store(&rec)
	return s
}

// decode treats an unreadable record as one in which everything may have been lost.
func (s *Standalone) decode(data []byte) (rec standaloneRecord) {
	if err := json.Unmarshal(data, &rec); err != nil {
		s.log.Error("record of data loss is unreadable, assuming the worst", "name", standaloneFile, "err", err)
		return standaloneRecord{LostRanges: []series.LostRange{{MaxTime: s.startedAt.UnixMilli()}}}
	}
	return rec
}

// change applies f to the record, and saves it to disk.
func (s *Standalone) change(f func(*standaloneRecord)) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	rec := *s.record.Load()
	f(&rec)
	if err := s.save(rec); err != nil {
		return fmt.Errorf("save record of data loss: %w", err)
	}
	s.record.Store(&rec)
	return nil
}

func (s *Standalone) save(rec standaloneRecord) error {
	data, err := format.Marshal(rec)
	if err != nil {
		return err
	}
	// The loss being recorded may be that the directory was deleted.
	if err := os.MkdirAll(filepath.Dir(s.file), 0o777); err != nil {
		return err
	}
	return disk.WriteFile(s.file, data)
}

// MarkDisk makes WasStandalone true. Call it before accepting samples.
func (s *Standalone) MarkDisk() error {
	if WasStandalone(filepath.Dir(s.file)) {
		return nil
	}
	return s.change(func(*standaloneRecord) {})
}

// ReportLoss implements ingester.Options.OnDataLoss. It does not need the bucket.
func (s *Standalone) ReportLoss(lost series.LostRange) error {
	logLostRange(s.log, lost)
	return s.change(func(rec *standaloneRecord) { rec.LostRanges = state.MergeLostRanges(rec.LostRanges, lost) })
}

// Run keeps the record in the bucket up to date until ctx is canceled. watermark returns the current value in Unix
// milliseconds, or a negative one if that is unknown.
func (s *Standalone) Run(ctx context.Context, watermark func() int64) {
	if s.bucket == nil {
		return
	}
	for {
		if err := s.sync(ctx, watermark()); err != nil && ctx.Err() == nil {
			s.log.Warn("failed to record the upload watermark, will retry", "err", err)
		}
		if loop.Sleep(ctx, 5*time.Second) != nil {
			return
		}
	}
}

// sync contacts the bucket only on its first call and when the record changes, which is normally once an hour.
func (s *Standalone) sync(ctx context.Context, watermark int64) error {
	// This must come first, because the upload below overwrites the record of the earlier disk.
	if err := s.checkEarlierDisk(ctx); err != nil {
		return err
	}
	if watermark >= 0 && watermark != s.record.Load().Watermark {
		if err := s.change(func(rec *standaloneRecord) { rec.Watermark = watermark }); err != nil {
			return err
		}
	}
	rec := *s.record.Load()
	rec.Uploaded = true
	data, err := format.Marshal(rec)
	if err != nil {
		return err
	}
	if bytes.Equal(data, s.lastUpload) {
		return nil
	}
	// Do not overwrite a record in the format of a newer version.
	if err := format.CheckObjects(ctx, s.bucket, standaloneObject); err != nil {
		return err
	}
	if err := s.bucket.Upload(ctx, standaloneObject, bytes.NewReader(data)); err != nil {
		return fmt.Errorf("upload %s: %w", standaloneObject, err)
	}
	if !s.record.Load().Uploaded {
		if err := s.change(func(rec *standaloneRecord) { rec.Uploaded = true }); err != nil {
			return err
		}
	}
	s.lastUpload = data
	return nil
}

// checkEarlierDisk adopts the lost ranges of the disk or cluster that this one replaces, and adds what that disk had
// not uploaded. It does so only once.
func (s *Standalone) checkEarlierDisk(ctx context.Context) error {
	if s.record.Load().Checked {
		return nil
	}
	return s.SucceedDisk(ctx, s.bucket, s.startedAt)
}

// SucceedDisk reports as lost what the disk that last used bkt had not uploaded by the time it stopped.
// It runs for a new disk (checkEarlierDisk), and for an outdated copy of one (installation.Guard.OnOutdated).
func (s *Standalone) SucceedDisk(ctx context.Context, bkt objstore.Bucket, stopped time.Time) error {
	// A cluster that has used the bucket before has left its lost ranges in the registry.
	entries, err := registry.NewReader(bkt).List(ctx)
	if err != nil {
		return err
	}
	var lost []series.LostRange
	for _, e := range entries {
		if e.LostRange != nil {
			lost = append(lost, *e.LostRange)
		}
	}

	data, readErr := bucket.ReadObject(ctx, bkt, standaloneObject, bucket.MaxMetadataBytes)
	// Check only rejects a newer format. It accepts missing and corrupt data, which are handled below.
	if err := format.Check(data); err != nil {
		return fmt.Errorf("%s: %w", standaloneObject, err)
	}
	if readErr == nil {
		earlier := s.decode(data)
		notUploaded := series.LostRange{MinTime: earlier.Watermark, MaxTime: stopped.UnixMilli()}
		logLostRange(s.log, notUploaded)
		lost = append(lost, earlier.LostRanges...)
		lost = append(lost, notUploaded)
	} else if !bkt.IsObjNotFoundErr(readErr) {
		return readErr
	}
	return s.change(func(rec *standaloneRecord) {
		rec.LostRanges = state.MergeLostRanges(rec.LostRanges, lost...)
		rec.Checked = true
	})
}

// Ready returns an error until a process with a new disk knows whether samples were lost with an earlier disk, and
// has uploaded the record from which the loss of this disk would be detected.
func (s *Standalone) Ready() error {
	if !s.record.Load().Checked {
		return series.Errorf(series.Unavailable, "checking the bucket for samples that were lost with an earlier disk")
	}
	if s.bucket != nil && !s.record.Load().Uploaded {
		return series.Errorf(series.Unavailable, "uploading %s", standaloneObject)
	}
	return nil
}

// LostRanges is like Cluster.LostRanges.
func (s *Standalone) LostRanges() []series.LostRange { return s.record.Load().LostRanges }

// Register adds the part of /cluster/forget that applies to a single process to mux.
func (s *Standalone) Register(mux *http.ServeMux) {
	mux.Handle(forgetPattern, forgetHandler{
		lostRanges: func(context.Context) error { return s.change(func(r *standaloneRecord) { r.LostRanges = nil }) },
		ingester: func(context.Context, string) (string, error) {
			return "", series.Errorf(series.Invalid, "not in a cluster")
		},
	})
}
