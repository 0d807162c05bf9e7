package build

import (
	"bufio"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"io"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
)

// sectionWriter writes one metric. Each encoding.Kind has its own file, in which the metric's rows form a section.
type sectionWriter struct {
	w      *writer
	metric string
	open   map[encoding.Kind]*file
	last   encoding.ID // The series written last.
}

// writeSamples writes the series that writer.merge has buffered. scale is the number of decimal places of its decimals.
// Its other floats and its native histograms go to other files, whose kinds have FloatScale and ChunkScale.
func (s *sectionWriter) writeSamples(id encoding.ID, scale int) error {
	row := s.w.tableRow(id)
	if err := s.writeColumns(id, row, &s.w.decimals, scale); err != nil {
		return err
	}
	if err := s.writeColumns(id, row, &s.w.floats, encoding.FloatScale); err != nil {
		return err
	}
	var histogramSamples int64
	for _, c := range s.w.histograms {
		f, err := s.file(encoding.Kind{Scale: encoding.ChunkScale}, id)
		if err != nil {
			return err
		}
		// Package scan needs the encoding, in the first byte, to rebuild the chunk.
		data := append([]byte{byte(c.Chunk.Encoding())}, c.Chunk.Bytes()...)
		if err := f.encoder.WriteChunk(id, row, c.MinTime, c.MaxTime, data); err != nil {
			return err
		}
		histogramSamples += int64(c.Chunk.NumSamples())
	}
	if chunks := s.w.histograms; len(chunks) > 0 {
		s.countSamples(chunks[0].MinTime, chunks[len(chunks)-1].MaxTime, histogramSamples)
	}
	return nil
}

// countSamples adds n raw samples of a series, from the time first to the time last, to the totals of the block.
func (s *sectionWriter) countSamples(first, last, n int64) {
	s.w.manifest.Samples += n
	s.w.manifest.SeriesMillis += last - first
}

func (s *sectionWriter) writeColumns(id encoding.ID, row uint32, buf *columns, scale int) error {
	kind := encoding.Kind{Scale: scale, HasStarts: buf.hasStarts}
	if err := s.writeRows(kind, id, row, buf.times, buf.values, buf.starts); err != nil {
		return err
	}
	if n := len(buf.times); n > 0 {
		s.countSamples(buf.times[0], buf.times[n-1], int64(n))
	}
	return nil
}

// writePoints writes the downsampled histograms of a series as a single row.
func (s *sectionWriter) writePoints(id encoding.ID, row uint32, points []downsample.Point) error {
	if len(points) == 0 {
		return nil
	}
	// A projection holds only floats. The raw samples may not have ruled this metric out, if its native histograms have
	// expired.
	s.w.projector.exclude(s.metric)
	for _, point := range points {
		s.w.manifest.Samples += int64(1 + point.Skipped) // Includes the raw samples that downsampling has dropped.
	}
	b, err := downsample.EncodePoints(points)
	if err != nil {
		return err
	}
	f, err := s.file(encoding.Kind{Scale: encoding.ChunkScale}, id)
	if err != nil {
		return err
	}
	return f.encoder.WriteChunk(id, row, points[0].T, points[len(points)-1].T, b)
}

func (s *sectionWriter) writeRows(kind encoding.Kind, id encoding.ID, row uint32, columns ...[]int64) error {
	if len(columns[0]) == 0 {
		return nil
	}
	f, err := s.file(kind, id)
	if err != nil {
		return err
	}
	return f.encoder.Write(id, row, columns...)
}

// file returns the open file of a kind for rows of the given series, starting the metric's section on first use.
// All rows pass through it, so it also counts the block's series.
func (s *sectionWriter) file(kind encoding.Kind, id encoding.ID) (*file, error) {
	isNewSeries := len(s.open) == 0 || id != s.last // Series arrive in order.
	if isNewSeries {
		s.w.manifest.Series++
		s.last = id
	}
	if f := s.open[kind]; f != nil {
		return f, nil
	}
	f, err := s.w.file(kind)
	if err != nil {
		return nil, err
	}
	if err := f.encoder.Begin(s.metric); err != nil {
		return nil, err
	}
	if s.open == nil {
		s.open = map[encoding.Kind]*file{}
	}
	f.metrics = append(f.metrics, s.metric)
	s.open[kind] = f
	return f, nil
}

// end finishes the metric and closes the files that exceed the target size.
func (s *sectionWriter) end() error {
	// Files stay open across metrics. End does nothing in those to which this metric has added no section.
	for _, kind := range s.w.kinds() {
		if err := s.w.files[kind].encoder.End(); err != nil {
			return err
		}
		if s.w.files[kind].encoder.Size() > s.w.in.targetFileSize {
			if err := s.w.finish(kind); err != nil {
				return err
			}
		}
	}
	return nil
}

// file is a file of the block that is being written under a temporary name.
type file struct {
	tmp     *os.File
	out     *bufio.Writer
	hash    hash.Hash
	encoder *encoding.Writer // Nil for the series table and the projection.
	metrics []string
}

// fileBufferBytes is enough to batch small pages. Every file allocates it, and many are only a few kilobytes long.
const fileBufferBytes = 64 << 10

func (w *writer) create() (*file, error) {
	f, err := os.CreateTemp(w.out.Dir, "writing-*")
	if err != nil {
		return nil, err
	}
	return &file{tmp: f, out: bufio.NewWriterSize(f, fileBufferBytes), hash: sha256.New()}, nil
}

func (f *file) Write(p []byte) (int, error) {
	f.hash.Write(p)
	return f.out.Write(p)
}

// writeTableFile stores the output of write as the block's series table, after checking it with verify.
func (w *writer) writeTableFile(write func(io.Writer) error, verify verifyFunc) (err error) {
	f, err := w.create()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.tmp.Close()) }()
	if err := write(f); err != nil {
		return err
	}
	if w.manifest.SeriesTable, err = w.seal(f, w.fileDir(block.SeriesTable, ""), block.ParquetExt, verify); err != nil {
		return err
	}
	return w.notify(w.manifest.SeriesTable)
}

// kinds returns the kinds of the open files in a fixed order, so that the order of files in a manifest is fixed too.
func (w *writer) kinds() []encoding.Kind {
	return slices.SortedFunc(maps.Keys(w.files), func(a, b encoding.Kind) int {
		return cmp.Or(cmp.Compare(a.Scale, b.Scale), cmp.Compare(fmt.Sprint(a), fmt.Sprint(b)))
	})
}

// longTermEffortBytes is the part of each file of a daily raw block that gets the strongest compression. It covers
// the files of small tenants, which have the most overhead per sample, and adds little work for large ones.
const longTermEffortBytes = 1 << 20

// maxEffortLabelSets is the size of the largest shard that gets the strongest compression. A compressor takes 35 MiB,
// which a larger shard needs for other things, and it would shrink only a small part of the files.
const maxEffortLabelSets = 64 << 10

// file returns the open data file of a kind, and creates one if there is none.
func (w *writer) file(kind encoding.Kind) (*file, error) {
	if f := w.files[kind]; f != nil {
		return f, nil
	}
	f, err := w.create()
	if err != nil {
		return nil, err
	}
	f.encoder = encoding.NewWriter(f, kind)
	m := w.manifest
	isDailyRaw := m.IsRaw() && m.To-m.From >= (24*time.Hour).Milliseconds()
	if isDailyRaw && m.LabelSets <= maxEffortLabelSets {
		f.encoder.EffortBytes = longTermEffortBytes
	}
	if len(m.Days) > 0 { // A monthly block.
		f.encoder.MaxRowGroupRows = monthlyRowGroupRows
	}
	w.files[kind] = f
	return f, nil
}

// finish closes the open file of a kind and adds it to the manifest.
func (w *writer) finish(kind encoding.Kind) error {
	f := w.files[kind]
	delete(w.files, kind)
	defer f.tmp.Close()
	if err := f.encoder.Close(); err != nil {
		return err
	}
	footer := int64(0)
	dir := w.fileDir(w.table(kind), kind.TypeName())
	desc, err := w.seal(f, dir, block.ParquetExt, func(r io.ReaderAt, size int64) error {
		written, err := encoding.Open(r, size)
		if err != nil {
			return err
		}
		footer = written.FooterSize()
		return written.Verify(r)
	})
	if err != nil {
		return err
	}
	desc.Metrics = block.NewMetricSet(f.metrics...)
	desc.RowType = w.rowType(kind)
	desc.FooterBytes = footer
	w.manifest.Data = append(w.manifest.Data, desc)
	return w.notify(desc)
}

// rowType returns block.File.RowType for a file of a kind. It is empty in a raw block. In a downsampled block, plain
// samples are boundary samples; see downsample.Resolution.
func (w *writer) rowType(kind encoding.Kind) string {
	switch {
	case w.manifest.IsRaw():
		return ""
	case kind.Scale == encoding.ChunkScale:
		return block.HistogramRows
	case kind.RowType == encoding.AggregateRows:
		return block.AggregateRows
	case kind.RowType == encoding.DistributionRows:
		return block.DistributionRows
	}
	return block.BoundaryRows
}

func (w *writer) table(kind encoding.Kind) string {
	if kind.Scale == encoding.ChunkScale {
		return block.HistogramRows
	}
	return cmp.Or(w.rowType(kind), block.SamplesTable)
}

func (w *writer) fileDir(table, typeName string) string {
	return w.manifest.FileDir(table, typeName, w.in.replicaLabels())
}

func (w *writer) notify(desc block.File) error {
	if w.out.OnFile == nil {
		return nil
	}
	return w.out.OnFile(desc)
}

// fileName returns the base name of a file with the given directory, extension and content hash.
//
// Only a Shipper sets Output.names. Its retry writes the same files again, and skips uploading those whose names it
// recognizes.
func (w *writer) fileName(dir, ext string, hash []byte) string {
	key := fmt.Sprintf("%s %v %x", dir, w.out.shard, hash)
	if earlier := w.out.names[key]; earlier != "" {
		return earlier
	}
	// With the hash alone, the delayed deletion of an old file could hit a new one with the same content.
	name := hex.EncodeToString(hash[:16]) + "." + w.out.uploadID + ext
	if w.out.names != nil {
		w.out.names[key] = name
	}
	return name
}

// verifyFunc reads a file back and checks its contents.
type verifyFunc func(r io.ReaderAt, size int64) error

// seal flushes f, verifies it and gives it its final name in Output.Dir. dir is its future directory in the bucket.
func (w *writer) seal(f *file, dir, ext string, verify verifyFunc) (desc block.File, err error) {
	if err := f.out.Flush(); err != nil {
		return desc, err
	}
	info, err := f.tmp.Stat()
	if err != nil {
		return desc, err
	}
	desc = block.File{Name: path.Join(dir, w.fileName(dir, ext, f.hash.Sum(nil))), Bytes: info.Size()}
	if err := verify(f.tmp, desc.Bytes); err != nil {
		return desc, fmt.Errorf("verify %s: %w", desc.Name, err)
	}
	if desc.MetadataChecksum, err = encoding.MetadataChecksum(f.tmp, desc.Bytes); err != nil {
		return desc, fmt.Errorf("verify %s: %w", desc.Name, err)
	}
	return desc, os.Rename(f.tmp.Name(), filepath.Join(w.out.Dir, path.Base(desc.Name)))
}
