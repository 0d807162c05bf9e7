package encoding

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"io"
	"iter"
	"maps"
	"slices"

	"github.com/parquet-go/parquet-go/deprecated"
	"github.com/parquet-go/parquet-go/encoding/rle"
	"github.com/parquet-go/parquet-go/encoding/thrift"
	"github.com/parquet-go/parquet-go/format"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/mapped"
)

// The leaf columns of a series table. Labels are stored as a map, so that the cost of a table depends only on the
// labels that its series have, and all tables have the same schema.
const (
	idColumn = iota
	nameColumn
	valueColumn
)

func tableSchema() []format.SchemaElement {
	required := thrift.New(format.Required)
	two := thrift.New[int32](2)
	id := seriesElement
	id.RepetitionType = required
	text := func(name string) format.SchemaElement {
		e := metricElement
		e.Name = name
		e.RepetitionType = required
		return e
	}
	return []format.SchemaElement{
		{Name: "series", NumChildren: two},
		id,
		{
			Name: "labels", RepetitionType: required, NumChildren: thrift.New[int32](1),
			LogicalType: format.LogicalType{Value: &format.MapType{}}, ConvertedType: thrift.New(deprecated.Map),
		},
		{Name: "key_value", RepetitionType: thrift.New(format.Repeated), NumChildren: two},
		text("key"), text("value"),
	}
}

// A row group of a series table has one page per column. It ends after tableGroupRows rows, which usually keeps
// dictionary indexes within two bytes, or once its distinct names and values reach tableGroupBytes.
const (
	tableGroupRows  = 8 << 10
	tableGroupBytes = 4 << 20
)

// WriteTable writes a block's series table, with one row per ID. ids must be sorted. Only the labels in names, which
// must not include __name__, are stored. rowLabels may reuse its slice, but the strings must stay valid until the call
// returns. WriteTable refers to them instead of copying them, so they need not be in the heap. It may ask for a row
// again. What grows with the number of rows is kept in space.
func WriteTable(
	out io.Writer, space *mapped.Space, ids []ID, names []string, rowLabels func(row int) ([]labels.Label, error),
) error {
	w := tableWriter{out: countingWriter{w: out}, index: make(map[string]*labelIndexWriter, len(names))}
	for _, name := range names {
		w.index[name] = &labelIndexWriter{space: space, indexes: mapped.NewMap[mapped.Text, uint32](space)}
	}
	w.out.write([]byte(magic))
	for row, id := range ids {
		ls, err := rowLabels(row)
		if err != nil {
			return fmt.Errorf("read labels of series %d of %d: %w", row, len(ids), err)
		}
		w.add(id, ls)
		full := w.rows == tableGroupRows || len(w.names.entries)+len(w.values.entries) >= tableGroupBytes
		if full || row == len(ids)-1 {
			if err := w.endGroup(); err != nil {
				return err
			}
		}
	}

	w.writeIndex(ids, rowLabels)
	w.meta.Version = 1
	w.meta.Schema = tableSchema()
	return w.out.endParquet(&w.meta)
}

type tableWriter struct {
	out   countingWriter
	index map[string]*labelIndexWriter // By the names of the stored labels.
	meta  format.FileMetaData

	// The current row group. It has one repetition and definition level for each label and each row without labels.
	rows                     int
	ids                      encodedPage
	names, values            dictionaryColumn
	repetitions, definitions []byte
}

func (w *tableWriter) add(id ID, ls []labels.Label) {
	bytes := id.Bytes()
	row := int(w.meta.NumRows) + w.rows
	w.rows++
	w.ids.raw = append(w.ids.raw, bytes[:]...)

	repetition := byte(0) // Level 0 starts a row; see tableChunk.levels.
	for _, l := range ls {
		if index := w.index[l.Name]; index != nil && l.Value != "" {
			index.add(row, l.Value)
			w.names.add(l.Name)
			w.values.add(l.Value)
			w.repetitions = append(w.repetitions, repetition)
			w.definitions = append(w.definitions, 1)
			repetition = 1
		}
	}
	if repetition == 0 { // The row has no labels.
		w.repetitions = append(w.repetitions, 0)
		w.definitions = append(w.definitions, 0)
	}
}

// appendLevels appends run-length encoded levels, preceded by their size.
func appendLevels(dst, levels []byte) ([]byte, error) {
	encoder := rle.Encoding{BitWidth: 1}
	encoded, err := encoder.EncodeLevels(nil, levels)
	if err != nil {
		return nil, err
	}
	dst = binary.LittleEndian.AppendUint32(dst, uint32(len(encoded)))
	return append(dst, encoded...), nil
}

// endGroup writes the current row group and starts an empty one.
func (w *tableWriter) endGroup() error {
	levels, err := appendLevels(nil, w.repetitions)
	if err != nil {
		return err
	}
	levels, err = appendLevels(levels, w.definitions)
	if err != nil {
		return err
	}

	schema := tableSchema()
	// Parquet lists a schema depth first. Elements 1, 4 and 5 are its leaves, which alone have column chunks.
	chunks := [...]chunkWriter{
		idColumn:    {element: schema[1]},
		nameColumn:  {element: schema[4]},
		valueColumn: {element: schema[5]},
	}
	w.ids.compress()
	chunks[idColumn].addPage(&w.ids, format.Plain, w.rows)
	w.names.encode(&chunks[nameColumn], levels, len(w.definitions))
	w.values.encode(&chunks[valueColumn], levels, len(w.definitions))

	group := format.RowGroup{NumRows: int64(w.rows), FileOffset: w.out.n}
	for i := range chunks {
		meta, _ := chunks[i].writeTo(&w.out)
		if i != idColumn {
			meta.PathInSchema = append([]string{"labels", "key_value"}, meta.PathInSchema...)
		}
		group.Columns = append(group.Columns, format.ColumnChunk{MetaData: meta})
		group.TotalByteSize += meta.TotalUncompressedSize
	}
	w.meta.RowGroups = append(w.meta.RowGroups, group)
	w.meta.NumRows += group.NumRows
	// Growing the dictionary again would take five times its size.
	clear(w.values.lookup)
	values := dictionaryColumn{lookup: w.values.lookup, entries: w.values.entries[:0], indexes: w.values.indexes[:0]}
	*w = tableWriter{out: w.out, index: w.index, meta: w.meta, values: values}
	return w.out.err
}

// labelsKey is the Parquet metadata key of a series table's directory.
const labelsKey = "varve.labels"

// writeIndex writes the last ID of each row group, and the index of each label that some row has.
// The index of a label holds its distinct values and the runs of rows that have each; see labelIndexWriter.
func (w *tableWriter) writeIndex(ids []ID, rowLabels func(row int) ([]labels.Label, error)) {
	var directory []byte
	end := int64(0)
	for _, group := range w.meta.RowGroups {
		end += group.NumRows
		last := ids[end-1].Bytes()
		directory = append(directory, last[:]...)
	}
	var blobs blobWriter
	for _, name := range slices.Sorted(maps.Keys(w.index)) {
		if index := w.index[name]; index.to > 0 {
			index.extend(len(ids), "") // The rows from index.to on lack the label.
			index.endRun()
			index.indexes.Clear()
			directory = appendString(directory, name)
			directory = blobs.addStrings(&w.out, w.valuesIn(index.firstRows, name, rowLabels)).appendTo(directory)
			directory = blobs.add(index.runs).appendTo(directory)
		}
	}
	w.meta.KeyValueMetadata = []format.KeyValue{{Key: labelsKey, Value: blobs.finish(&w.out, directory)}}
}

// valuesIn yields the value of a label in each of the rows. It leaves any error in w.out.
func (w *tableWriter) valuesIn(
	rows []uint32, name string, rowLabels func(row int) ([]labels.Label, error),
) iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, row := range rows {
			ls, err := rowLabels(int(row))
			if err != nil {
				w.out.err = cmp.Or(w.out.err, fmt.Errorf("read labels of series %d: %w", row, err))
				return
			}
			value := ""
			if i := slices.IndexFunc(ls, func(l labels.Label) bool { return l.Name == name }); i >= 0 {
				value = ls[i].Value
			}
			if !yield(value) {
				return
			}
		}
	}
}

// dictionaryColumn buffers the strings of one column chunk.
type dictionaryColumn struct {
	lookup  map[string]uint32 // Index in the dictionary.
	entries []byte            // PLAIN-encoded dictionary.
	indexes []uint32
}

func (c *dictionaryColumn) add(s string) {
	if c.lookup == nil {
		c.lookup = map[string]uint32{}
	}
	index, ok := c.lookup[s]
	if !ok {
		index = uint32(len(c.lookup))
		c.lookup[s] = index
		c.entries = binary.LittleEndian.AppendUint32(c.entries, uint32(len(s)))
		c.entries = append(c.entries, s...)
	}
	c.indexes = append(c.indexes, index)
}

// encode writes the dictionary and a page that starts with n encoded levels. Indexes take whole bytes: adjacent rows
// share most of their labels, but zstd finds those repetitions only if they are byte-aligned.
func (c *dictionaryColumn) encode(dst *chunkWriter, levels []byte, n int) {
	width := max(1, byteWidth(uint64(len(c.lookup))))
	rows := len(c.indexes)
	p := encodedPage{raw: slices.Clip(levels)}
	if rows == 0 { // No series has labels. Only the bit width follows the levels.
		p.raw = append(p.raw, byte(8*width))
	} else {
		padding := (8 - rows%8) % 8 // The run consists of groups of eight.
		padded := append(c.indexes, make([]uint32, padding)...)
		p.raw = appendIndexHeader(p.raw, width, int64(rows))
		p.raw = appendBytes(p.raw, padded, width)
	}
	p.compress()
	dst.setDictionary(c.entries, len(c.lookup))
	dst.addPage(&p, format.RLEDictionary, n)
}
