package encoding

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/parquet-go/parquet-go"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"
)

func labelList(ls labels.Labels) (list []labels.Label) {
	ls.Range(func(l labels.Label) { list = append(list, l) })
	return list
}

// The table has three row groups, dictionary indexes of one, two and three bytes, and rows without labels.
func TestTableOfIrregularLabels(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	b := labels.NewScratchBuilder(0)
	ids := make([]ID, 2*tableGroupRows+500)
	want := []map[string]string{}
	names := map[string]bool{}
	for row := range ids {
		ls := map[string]string{}
		for range rng.IntN(12) {
			distinctNames := 1 + tableGroupRows/(1+row) // Early rows have many.
			// "A" sorts before __name__, and "a" after it.
			name := fmt.Sprint([]string{"A", "a"}[rng.IntN(2)], rng.IntN(distinctNames))
			ls[name] = fmt.Sprint(rng.Int())
			names[name] = true
		}
		// This raises the distinct values of a full row group to about 9 × 8,192, too many for indexes of two bytes.
		if row%2 == 0 {
			for i := range 8 {
				name := fmt.Sprint("common", i)
				ls[name] = fmt.Sprint(row, "/", i)
				names[name] = true
			}
		}
		ids[row] = ID{Hash: uint64(row)}
		want = append(want, ls)
	}
	toLabels := func(ls map[string]string, metric string) labels.Labels {
		b.Reset()
		b.Add("__name__", metric)
		for name, value := range ls {
			b.Add(name, value)
		}
		b.Sort()
		return b.Labels()
	}
	var file bytes.Buffer
	stored := slices.Collect(maps.Keys(names))
	require.NoError(t, WriteTable(&file, nil, ids, stored, func(row int) ([]labels.Label, error) {
		return labelList(toLabels(want[row], "ignored")), nil
	}))
	r := bytes.NewReader(file.Bytes())

	table, err := OpenTable(r, r.Size())
	require.NoError(t, err)
	require.NoError(t, table.Verify(r, ids))
	require.Equal(t, slices.Sorted(maps.Keys(names)), table.Names())
	sets, err := table.ReadLabelSets(r, 0, 3)
	require.NoError(t, err)
	column, err := table.ReadLabel(r, "a0")
	require.NoError(t, err)
	generic, err := parquet.Read[struct {
		Labels map[string]string `parquet:"labels"`
	}](r, r.Size())
	require.NoError(t, err)
	for row, ls := range want {
		require.Equal(t, toLabels(ls, "m").String(), sets.Labels(&b, "m", uint32(row)).String())
		require.Equal(t, ls["a0"], column.Value(uint32(row)))
		require.True(t, maps.Equal(ls, generic[row].Labels), "row %d as read by parquet-go", row)
	}
	last, err := table.ReadLabelSets(r, 2, 3)
	require.NoError(t, err)
	require.True(t, maps.Equal(want[len(want)-2], maps.Collect(last.All(uint32(len(want)-2)))))
	next := 0
	for run := range column.Runs() {
		require.Equal(t, next, run.From)
		for ; next < run.To; next++ {
			require.Equal(t, want[next]["a0"], column.Values[run.Index])
		}
	}
	require.Equal(t, len(want), next)
}

// The metadata has a checksum in the manifest. A flipped bit anywhere else must cause an error or change nothing.
func TestCorruptTable(t *testing.T) {
	var file bytes.Buffer
	ids := []ID{{1, 1}, {1, 2}}
	require.NoError(t, WriteTable(&file, nil, ids, []string{"a", "b"}, func(i int) ([]labels.Label, error) {
		// The values of b are too long to be inlined in the metadata, so bits of its index get flipped too.
		return labelList(labels.FromStrings("a", "x", "b", strings.Repeat(fmt.Sprint(i), maxInlineBytes))), nil
	}))
	read := func(data []byte) (string, error) {
		r := bytes.NewReader(data)
		table, err := OpenTable(r, r.Size())
		if err != nil {
			return "", err
		}
		ids, idErr := table.ReadIDs(r, 0, nil)
		sets, setErr := table.ReadLabelSets(r, 0, 1)
		column, err := table.ReadLabel(r, "b")
		if err := errors.Join(idErr, setErr, err); err != nil {
			return "", err
		}
		return fmt.Sprint(ids, maps.Collect(sets.All(0)), maps.Collect(sets.All(1)), column.Value(0), column.Value(1)), nil
	}
	data := file.Bytes()
	want, err := read(data)
	require.NoError(t, err)
	metadataSize := trailerSize + int(binary.LittleEndian.Uint32(data[len(data)-trailerSize:]))
	for bit := range 8 * (len(data) - metadataSize) {
		data[bit/8] ^= 1 << (bit % 8)
		if got, err := read(data); err == nil {
			require.Equal(t, want, got, "bit %d", bit)
		}
		data[bit/8] ^= 1 << (bit % 8)
	}
}
