package head

import (
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"os"
	"sync"
	"sync/atomic"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/tsdb/encoding"
	"github.com/prometheus/prometheus/tsdb/wlog"
	"github.com/prometheus/prometheus/util/compression"
)

// wal logs the appends between two checkpoints. A commit writes to the operating system, and sync.go says how
// its records reach the disk.
//
// Each record is a frame with a nonce, a sequence number and a body that is compressed with Snappy. Records of samples
// count from 1. Definitions, which introduce the metrics, label sets and series that samples refer to, have the number
// 0. Definitions are also written to a second log, because the samples of a whole WAL depend on them.
type wal struct {
	fs     fileSystem
	number uint32
	// awaitsCheckpoint is set until the checkpoint that has started the WAL is written. Head.checkpointMu guards it.
	awaitsCheckpoint bool
	// durable is the last sequence number that has been synced, for readers that must not wait for a commit.
	durable atomic.Uint64

	queueMu sync.Mutex // Guards the next two fields.
	// The definitions that the next commit must log ahead of its samples: full records, and then the record that is being
	// filled.
	queuedRecords [][]byte
	queued        encoding.Encbuf

	log         *wlog.WL
	definitions *wlog.WL
	summaryFile *os.File

	mu           sync.Mutex // Guards the fields below, and writes to the logs. It is taken before queueMu.
	summary      walSummary // What the next sync will write to summaryFile.
	logged       uint64     // The number of records that have been logged, including definitions.
	synced       uint64     // The value of logged at the start of the last successful sync.
	mostUnsynced uint64     // The highest value of unsynced so far.
	syncing      bool
	syncEnded    sync.Cond
	frame        []byte // A buffer.
	err          error  // Set once a commit or a sync has failed.

	// buffers holds *[]byte for records of definitions. Without the pool, new series would leave five times their labels
	// as garbage. A pool empties itself, so a tenant keeps no buffer once its series exist.
	buffers sync.Pool
}

// walSummary says what has been synced of a WAL. It has a file of its own, which is overwritten after each sync. The
// log alone could not tell a truncation from a crash, nor the timestamps of the records that it has lost. After a power
// cut, the summary may be behind the log, but is never ahead of it.
type walSummary struct {
	// nonce is a random number that starts each record. After damage, the reader searches for the next intact record.
	// Without the nonce, it could find a record that a client has forged inside the buckets of a histogram.
	nonce   uint64
	records uint64 // The last sequence number.
	times   Range
	// floor is a lower bound on the timestamps of the samples that were acknowledged without a sync. It is noFloor,
	// except in the WALs of releases that did not wait for the disk.
	floor int64
}

const (
	walSummarySize = frameHeaderSize + 5*8 // A frame with five 64-bit numbers.
	nonceSize      = 8
	// definitionsSequence is the sequence number of every record that defines metrics, label sets and series.
	definitionsSequence = 0
	// noFloor is the floor of a WAL from which a power cut can take no acknowledged sample.
	noFloor = math.MaxInt64
	// segmentSize keeps each log in one file. TSDB would sync a full segment in the background, only log a failure, and
	// not sync the name of the next segment.
	segmentSize = 1 << 62
)

func newSummary() walSummary {
	return walSummary{nonce: rand.Uint64(), times: emptyRange(), floor: noFloor}
}

// encode appends s to dst as a frame.
func (s walSummary) encode(dst []byte) []byte {
	e := encoding.Encbuf{B: make([]byte, 0, walSummarySize)}
	e.PutBE64(s.nonce)
	e.PutBE64(s.records)
	e.PutBE64int64(s.times.Min)
	e.PutBE64int64(s.times.Max)
	e.PutBE64int64(s.floor)
	return appendFrame(dst, e.Get())
}

func decodeSummary(payload []byte) walSummary {
	d := encoding.Decbuf{B: payload}
	var s walSummary
	s.nonce = d.Be64()
	s.records = d.Be64()
	s.times.Min = d.Be64int64()
	s.times.Max = d.Be64int64()
	s.floor = d.Be64int64()
	return s
}

// createWAL durably creates an empty WAL. It replaces what an earlier attempt has left.
func (h *Head) createWAL(number uint32) (*wal, error) {
	w := &wal{fs: h.fs, number: number, summary: newSummary()}
	w.syncEnded.L = &w.mu
	if err := w.createFiles(h.opts.Logger); err != nil {
		_ = w.close() // It has no records.
		return nil, fmt.Errorf("create WAL: %w", err)
	}
	return w, nil
}

// createFiles creates the summary first and atomically, so that a log without an intact one is a sign of damage.
func (w *wal) createFiles(logger *slog.Logger) (err error) {
	path := w.fs.path(w.number, kindSummary)
	if err := w.fs.writeAtomically(path, w.summary.encode(nil)); err != nil {
		return err
	}
	err = w.fs.do("open", path, func() error {
		w.summaryFile, err = os.OpenFile(path, os.O_WRONLY, 0)
		return err
	})
	if err != nil {
		return err
	}
	if w.log, err = w.createLog(kindWAL, logger); err != nil {
		return err
	}
	if w.definitions, err = w.createLog(kindDefinitions, logger); err != nil {
		return err
	}
	if err := w.fs.syncDir(w.fs.dir()); err != nil {
		return err
	}
	// An empty marker under the previous number says that this WAL exists, so that Open notices if the WAL is deleted. The
	// marker comes last, or a crash in between would look like such a deletion.
	return w.fs.writeAtomically(w.fs.path(w.number-1, kindContinued), nil)
}

func (w *wal) createLog(kind string, logger *slog.Logger) (log *wlog.WL, err error) {
	dir := w.fs.path(w.number, kind)
	if err := w.fs.remove(dir); err != nil {
		return nil, err
	}
	err = w.fs.do("create log", dir, func() error {
		log, err = wlog.NewSize(logger, nil, dir, segmentSize, compression.None)
		return err
	})
	if err != nil {
		return log, err
	}
	return log, w.fs.syncDir(dir)
}

// commit logs the queued definitions, and then a compressed record of samples with the given times, unless it is nil.
// After a failure, all commits fail, because they may depend on definitions that were lost.
func (w *wal) commit(samples []byte, times Range) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.err != nil {
		return w.err
	}
	if err := w.logRequest(samples, times); err != nil {
		w.err = fmt.Errorf("write WAL: %w", err)
	}
	if cap(w.frame) > writeBufferSize { // Each tenant would otherwise keep a buffer for its largest request.
		w.frame = nil
	}
	return w.err
}

func (w *wal) failure() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.err
}

func (w *wal) logRequest(samples []byte, times Range) error {
	if err := w.logDefinitions(); err != nil {
		return err
	}
	if samples == nil {
		return nil
	}
	if err := w.logRecord(w.log, w.summary.records+1, samples); err != nil {
		return err
	}
	w.summary.records++
	w.summary.times = w.summary.times.union(times)
	return nil
}

// definitionRecordBytes is the size from which a record of definitions is ended. Logging and replaying a record take
// several times its size in memory, and the new series of one request can have 100 MB of labels.
const definitionRecordBytes = 1 << 20

// takeBuffer returns an empty slice, with the capacity of an earlier one if possible.
func (w *wal) takeBuffer() []byte {
	if b, ok := w.buffers.Get().(*[]byte); ok {
		return (*b)[:0]
	}
	return nil
}

// queue returns the record to which definitions are added. The caller must hold queueMu.
func (w *wal) queue() *encoding.Encbuf {
	if w.queued.B == nil {
		w.queued.B = w.takeBuffer()
	}
	return &w.queued
}

// endQueuedRecord makes further definitions go to a new record. The caller must hold queueMu.
func (w *wal) endQueuedRecord() {
	if w.queued.Len() > 0 {
		w.queuedRecords = append(w.queuedRecords, w.queued.Get())
		w.queued.B = nil
	}
}

func (w *wal) logDefinitions() error {
	w.queueMu.Lock()
	w.endQueuedRecord()
	records := w.queuedRecords
	w.queuedRecords = nil
	w.queueMu.Unlock()

	for _, record := range records {
		body := w.takeBuffer()
		body = snappy.Encode(body[:cap(body)], record)
		if err := w.logRecord(w.definitions, definitionsSequence, body); err != nil {
			return err
		}
		if err := w.logRecord(w.log, definitionsSequence, body); err != nil {
			return err
		}
		w.buffers.Put(&record)
		w.buffers.Put(&body)
	}
	return nil
}

func (w *wal) logRecord(log *wlog.WL, sequence uint64, body []byte) error {
	header := binary.BigEndian.AppendUint64(nil, w.summary.nonce)
	header = binary.AppendUvarint(header, sequence)
	w.frame = appendFrame(w.frame[:0], header, body)
	w.logged++
	return w.fs.do("log", log.Dir(), func() error { return log.Log(w.frame) })
}

// FilesDeleted reports whether someone has deleted the WAL that is being written. Commits keep succeeding then, but
// would not survive a restart.
func (h *Head) FilesDeleted() bool {
	current := func() *wal {
		h.mu.Lock()
		defer h.mu.Unlock()
		return h.wal
	}
	w := current()
	if w.log == nil { // Open has failed to create the WAL.
		return false
	}
	_, err := os.Stat(wlog.SegmentName(w.log.Dir(), 0))
	return errors.Is(err, os.ErrNotExist) && current() == w // Otherwise a checkpoint may have deleted it.
}

// close syncs and closes the files. No commit may be in progress.
func (w *wal) close() error {
	_ = w.sync() // The requests that wait for it get the error. After it, no sync uses the files.
	var errs []error
	for _, log := range []*wlog.WL{w.definitions, w.log} {
		if log != nil {
			errs = append(errs, w.fs.do("close log", log.Dir(), log.Close))
		}
	}
	if w.summaryFile != nil {
		errs = append(errs, w.fs.sync(w.summaryFile), w.summaryFile.Close())
	}
	return errors.Join(errs...)
}
