package build

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"unsafe"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/fileutil"

	"github.com/varvedb/varve/pkg/series"
)

// spill keeps the label sets of Parquet inputs in a temporary file until the output's series table has been written,
// because the values of a runaway label may not fit in memory. An entry is:
//
//	checksum:uint32 length:uint32 series.LabelBytes
//
// The checksum covers the length too, so the zeros of a failed write-back do not pass for an empty label set.
type spill struct {
	file   *os.File
	out    *bufio.Writer // It keeps its first error for get.
	size   uint64
	buf    []byte
	mapped *fileutil.MmapFile
}

func newSpill(dir string) (*spill, error) {
	file, err := os.CreateTemp(dir, "labels-*")
	return &spill{file: file, out: bufio.NewWriterSize(file, fileBufferBytes)}, err
}

const spillHeaderBytes = 8

// add returns a reference for get, which must not have been called yet.
func (s *spill) add(ls []labels.Label) (ref uint64) {
	s.buf = append(s.buf[:0], make([]byte, spillHeaderBytes)...)
	for _, l := range ls {
		s.buf = series.AppendLabel(s.buf, l.Name, l.Value)
	}
	binary.LittleEndian.PutUint32(s.buf[crc32.Size:], uint32(len(s.buf)-spillHeaderBytes))
	binary.LittleEndian.PutUint32(s.buf, crc32.ChecksumIEEE(s.buf[crc32.Size:]))
	_, _ = s.out.Write(s.buf)
	ref = s.size
	s.size += uint64(len(s.buf))
	return ref
}

// get appends a label set to dst. Its strings point into the file, and are valid until close.
func (s *spill) get(dst []labels.Label, ref uint64) (_ []labels.Label, err error) {
	if s.mapped == nil {
		if err := s.out.Flush(); err != nil {
			return nil, err
		}
		if s.mapped, err = fileutil.OpenMmapFile(s.file.Name()); err != nil {
			return nil, err
		}
	}
	entry := s.mapped.Bytes()[ref:]
	end := spillHeaderBytes + int(binary.LittleEndian.Uint32(entry[crc32.Size:]))
	if end > len(entry) || crc32.ChecksumIEEE(entry[crc32.Size:end]) != binary.LittleEndian.Uint32(entry) {
		return nil, fmt.Errorf("temporary file %s is corrupt at offset %d", s.file.Name(), ref)
	}
	encoded := series.LabelBytes(entry[spillHeaderBytes:end])
	for name, value, rest, ok := encoded.Next(); ok; name, value, rest, ok = rest.Next() {
		dst = append(dst, labels.Label{Name: asString(name), Value: asString(value)})
	}
	return dst, nil
}

func asString(b []byte) string { return unsafe.String(unsafe.SliceData(b), len(b)) }

func (s *spill) close() (err error) {
	if s.mapped != nil {
		err = s.mapped.Close()
	}
	return errors.Join(err, s.file.Close(), os.Remove(s.file.Name()))
}
