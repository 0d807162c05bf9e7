package build

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"path/filepath"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	tsdbenc "github.com/prometheus/prometheus/tsdb/encoding"
	"github.com/prometheus/prometheus/tsdb/fileutil"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/pkg/disk"
)

// bulkIndex is an index reader for decoding all series of a block on disk. It lists the symbols, because TSDB searches
// the file for each label name and value, which would be most of the cost of an upload. The format is in
// tsdb/docs/format/index.md of Prometheus' repository. It is not safe for concurrent use.
type bulkIndex struct {
	tsdb.IndexReader
	file    *fileutil.MmapFile
	symbols []string // They point into the memory-mapped index.
	table   *labels.SymbolTable

	// Buffers for labelSet.
	set, unlabeled []byte
	builder        labels.ScratchBuilder
}

// maxTableSymbols bounds bulkIndex.table, which retains a copy of every string that has passed through it.
const maxTableSymbols = 4096

// openIndex returns a bulkIndex if it can, and otherwise the block's own reader.
func openIndex(b tsdb.BlockReader) (tsdb.IndexReader, error) {
	ix, err := b.Index()
	if err != nil {
		return ix, err
	}
	onDisk, ok := b.(*tsdb.Block)
	if !ok {
		return ix, nil
	}
	file, err := fileutil.OpenMmapFile(filepath.Join(onDisk.Dir(), "index"))
	if err != nil {
		return nil, errors.Join(err, ix.Close())
	}
	bulk := &bulkIndex{IndexReader: ix, file: file, table: labels.NewSymbolTable()}
	isV2 := false
	err = disk.ReadMapped(func() error { // A reader that stayed open would keep the block from being closed.
		// The header ends with the version. In version 1, references to symbols and series are plain byte offsets.
		data := file.Bytes()
		if isV2 = len(data) >= index.HeaderLen && data[index.HeaderLen-1] == index.FormatV2; !isV2 {
			return nil
		}
		return bulk.listSymbols()
	})
	switch {
	case err != nil:
		return nil, errors.Join(err, bulk.Close())
	case !isV2:
		return ix, file.Close()
	}
	return bulk, nil
}

func (x *bulkIndex) listSymbols() error {
	count := 0 // Growing the list would take five times its size.
	for symbols := x.Symbols(); symbols.Next(); {
		count++
	}
	x.symbols = make([]string, 0, count)
	symbols := x.Symbols()
	for symbols.Next() {
		x.symbols = append(x.symbols, symbols.At())
	}
	return symbols.Err()
}

// entry returns the verified entry of a series: the number of its labels, their symbols, and its chunks.
func (x *bulkIndex) entry(ref storage.SeriesRef) tsdbenc.Decbuf {
	const alignment = 16 // A reference is the offset of its entry, divided by this.
	return tsdbenc.NewDecbufUvarintAt(x, int(ref*alignment), crc32.MakeTable(crc32.Castagnoli))
}

func (x *bulkIndex) Series(ref storage.SeriesRef, builder *labels.ScratchBuilder, metas *[]chunks.Meta) error {
	entry := x.entry(ref)
	if entry.Err() != nil {
		return fmt.Errorf("read series %d: %w", ref, entry.Err())
	}
	if x.table.Len() > maxTableSymbols {
		x.table = labels.NewSymbolTable()
	}
	builder.SetSymbolTable(x.table)
	builder.SetUnsafeAdd(true) // Copy the strings, since labels may outlive the mapping.
	decoder := index.Decoder{LookupSymbol: x.symbol}
	return decoder.Series(entry.Get(), builder, metas)
}

// appendLabels is like Series, but copies nothing: the strings are valid until Close.
func (x *bulkIndex) appendLabels(dst []labels.Label, ref storage.SeriesRef) ([]labels.Label, error) {
	entry := x.entry(ref)
	for n := entry.Uvarint(); n > 0 && entry.Err() == nil; n-- {
		name, nameErr := x.symbol(context.Background(), entry.Uvarint32())
		value, valueErr := x.symbol(context.Background(), entry.Uvarint32())
		entry.E = cmp.Or(entry.E, nameErr, valueErr)
		dst = append(dst, labels.Label{Name: name, Value: value})
	}
	if entry.Err() != nil {
		return nil, fmt.Errorf("read series %d: %w", ref, entry.Err())
	}
	return dst, nil
}

// labelSet is like Series, but does not decode the labels. It returns the symbols of those other than the metric name,
// which are valid until the next call, and the metric name, which is valid until Close.
func (x *bulkIndex) labelSet(ref storage.SeriesRef, metas *[]chunks.Meta) (set []byte, metric string, _ error) {
	entry := x.entry(ref)
	x.set = x.set[:0]
	for n := entry.Uvarint(); n > 0 && entry.Err() == nil; n-- {
		label := entry.Get()
		name := entry.Uvarint32()
		value := entry.Uvarint32()
		if int(name) < len(x.symbols) && x.symbols[name] == model.MetricNameLabel {
			var err error
			metric, err = x.symbol(context.Background(), value)
			entry.E = cmp.Or(entry.E, err)
			continue
		}
		x.set = append(x.set, label[:len(label)-entry.Len()]...)
	}
	if entry.Err() != nil {
		return nil, "", fmt.Errorf("read series %d: %w", ref, entry.Err())
	}
	// TSDB decodes only whole entries, so give it one that has the same chunks and no labels.
	x.unlabeled = append(append(x.unlabeled[:0], 0), entry.Get()...)
	return x.set, metric, new(index.Decoder).Series(x.unlabeled, &x.builder, metas)
}

func (x *bulkIndex) symbol(_ context.Context, i uint32) (string, error) {
	if int(i) >= len(x.symbols) {
		return "", fmt.Errorf("symbol %d is out of range: the index has %d", i, len(x.symbols))
	}
	return x.symbols[i], nil
}

// Len and Range implement tsdbenc.ByteSlice.
func (x *bulkIndex) Len() int                  { return len(x.file.Bytes()) }
func (x *bulkIndex) Range(from, to int) []byte { return x.file.Bytes()[from:to] }

func (x *bulkIndex) Close() error { return errors.Join(x.file.Close(), x.IndexReader.Close()) }
