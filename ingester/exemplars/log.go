package exemplars

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"strconv"
	"unique"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/tsdb/wlog"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/varvedb/varve/pkg/series"
)

// The exemplars of a tenant are logged in one segment of a Prometheus log. Each record is a list of exemplars:
//
//	exemplar = series:bytes labels:bytes timestamp:varint value:float64

const (
	// Dir is the log's directory within that of the tenant.
	Dir             = "exemplars"
	exemplarSegment = "00000000"

	// exemplarRecordBytes is the size from which a record is ended.
	exemplarRecordBytes = 256 << 10
	// maxExemplarRecordBytes bounds the memory of a replay, whatever the directory holds. It applies to the size on
	// disk, and Snappy expands a compressed record at most 21 times.
	maxExemplarRecordBytes = 4 << 20
)

// exemplarLog keeps the contents of an exemplarQueue on disk. It is not safe for concurrent use.
type exemplarLog struct {
	dir string
	// appendable is set while this process has written all of the segment, and without an error. Otherwise the segment
	// may end in an incomplete record, after which nothing could be read.
	appendable bool
	size       int64 // Of the segment, in bytes.

	// What has been appended since the segment was replaced.
	appended      int
	appendedBytes int64
}

// update logs the last n exemplars of q. If the segment has grown by as much as q can hold, it is replaced instead.
func (l *exemplarLog) update(q *exemplarQueue, n int) error {
	var err error
	if l.appendable && l.appended+n <= q.capacity && l.appendedBytes <= q.maxBytes {
		err = l.append(q.exemplars[max(0, len(q.exemplars)-n):])
	} else {
		err = l.replace(q.exemplars)
	}
	l.appendable = err == nil
	return err
}

func (l *exemplarLog) append(exemplars []storedExemplar) error {
	file, err := os.OpenFile(filepath.Join(l.dir, exemplarSegment), os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	size, err := writeExemplars(file, l.size, exemplars)
	l.appended += len(exemplars)
	l.appendedBytes += size - l.size
	l.size = size
	return errors.Join(err, file.Close())
}

// replace makes the log hold only the given exemplars. The segment is replaced in one step, and stays as it is if the
// disk is full.
func (l *exemplarLog) replace(exemplars []storedExemplar) error {
	if err := os.Mkdir(l.dir, 0o777); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	path := filepath.Join(l.dir, exemplarSegment)
	file, err := os.Create(path + ".tmp")
	if err != nil {
		return err
	}
	defer os.Remove(file.Name()) // After the rename, it fails harmlessly.
	size, err := writeExemplars(file, 0, exemplars)
	if err := errors.Join(err, file.Close()); err != nil {
		return err
	}
	if err := os.Rename(file.Name(), path); err != nil {
		return err
	}
	l.size = size
	l.appended = 0
	l.appendedBytes = 0

	// The next replay would add the exemplars of any other segment, as if they were the newest.
	names, err := l.segments()
	for _, name := range names {
		if name != exemplarSegment {
			err = errors.Join(err, os.Remove(filepath.Join(l.dir, name)))
		}
	}
	return err
}

// segments returns the names of the numbered files, in order.
func (l *exemplarLog) segments() (names []string, _ error) {
	entries, err := os.ReadDir(l.dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	for _, e := range entries {
		if _, err := strconv.Atoi(e.Name()); err == nil && e.Type().IsRegular() {
			names = append(names, e.Name())
		}
	}
	return names, err
}

// writeExemplars appends records to a segment of the given size, and returns its new size.
func writeExemplars(segment io.Writer, size int64, exemplars []storedExemplar) (int64, error) {
	var record, pages []byte
	for i, x := range exemplars {
		record = protowire.AppendString(record, x.series.Value())
		record = protowire.AppendString(record, x.labels)
		record = binary.AppendVarint(record, x.t)
		record = binary.BigEndian.AppendUint64(record, x.valueBits)
		if len(record) < exemplarRecordBytes && i < len(exemplars)-1 {
			continue
		}

		pages = appendLogRecord(pages[:0], size, snappy.Encode(nil, record))
		if _, err := segment.Write(pages); err != nil {
			return size, err
		}
		size += int64(len(pages))
		record = record[:0]
	}
	return size, nil
}

// appendLogRecord appends a record that Snappy has compressed to dst, in the format that wlog.Reader reads: as
// fragments that cross no page boundary. offset is the position of dst in its segment.
//
// wlog.WL is not used, because a wlog.WL can be neither opened beside a stray file nor closed on a full disk.
func appendLogRecord(dst []byte, offset int64, record []byte) []byte {
	const (
		pageBytes   = 32 << 10
		headerBytes = 7 // The type, the length and the checksum.

		typeFull, typeFirst, typeMiddle, typeLast = 1, 2, 3, 4
		flagSnappy                                = 1 << 3
	)
	for first := true; len(record) > 0; first = false {
		room := pageBytes - int((offset+int64(len(dst)))%pageBytes)
		if room <= headerBytes {
			dst = append(dst, make([]byte, room)...)
			room = pageBytes
		}
		fragment := record[:min(len(record), room-headerBytes)]
		record = record[len(fragment):]

		switch last := len(record) == 0; {
		case first && last:
			dst = append(dst, typeFull|flagSnappy)
		case first:
			dst = append(dst, typeFirst|flagSnappy)
		case last:
			dst = append(dst, typeLast|flagSnappy)
		default:
			dst = append(dst, typeMiddle|flagSnappy)
		}
		dst = binary.BigEndian.AppendUint16(dst, uint16(len(fragment)))
		dst = binary.BigEndian.AppendUint32(dst, crc32.Checksum(fragment, crc32.MakeTable(crc32.Castagnoli)))
		dst = append(dst, fragment...)
	}
	return dst
}

// replay adds the logged exemplars to q, and reports whether there is a log. Damage costs only the rest of its segment.
func (l *exemplarLog) replay(q *exemplarQueue) (found bool, _ error) {
	names, errs := l.segments()
	for _, name := range names {
		path := filepath.Join(l.dir, name)
		if err := replayExemplarSegment(path, q); err != nil {
			errs = errors.Join(errs, fmt.Errorf("%s: %w", path, err))
		}
	}
	return len(names) > 0, errs
}

func replayExemplarSegment(path string, q *exemplarQueue) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	limited := &io.LimitedReader{R: bufio.NewReader(file), N: maxExemplarRecordBytes}
	records := wlog.NewReader(limited)
	for records.Next() {
		if err := replayExemplars(records.Record(), q); err != nil {
			return err
		}
		limited.N = maxExemplarRecordBytes
	}
	if limited.N == 0 {
		return fmt.Errorf("record has more than %d bytes", maxExemplarRecordBytes)
	}
	return records.Err()
}

func replayExemplars(record []byte, q *exemplarQueue) error {
	for len(record) > 0 {
		of, x, rest, ok := cutExemplar(record)
		if !ok {
			return errors.New("malformed exemplar")
		}
		record = rest
		if _, err := CheckLabels(x.Labels); err != nil {
			return err
		}
		if err := series.LabelBytes(of).Validate(); err != nil {
			return err
		}
		q.push(unique.Make(string(of)), x, q.maxBytes)
	}
	return nil
}

// cutExemplar splits the first exemplar from a record. of holds the labels of its series.
func cutExemplar(record []byte) (of []byte, x series.Exemplar, rest []byte, ok bool) {
	of, n := protowire.ConsumeBytes(record)
	if n < 0 {
		return nil, x, nil, false
	}
	record = record[n:]
	x.Labels, n = protowire.ConsumeBytes(record)
	if n < 0 {
		return nil, x, nil, false
	}
	record = record[n:]
	x.T, n = binary.Varint(record)
	if n <= 0 || len(record) < n+8 {
		return nil, x, nil, false
	}
	x.V = math.Float64frombits(binary.BigEndian.Uint64(record[n:]))
	return of, x, record[n+8:], true
}
