package encoding

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/parquet-go/parquet-go"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"
)

// The table has several row groups, indexes of one, two and three bytes, and rows without labels.
func TestTableOfIrregularLabels(t *testing.T) {
	rng, b := rand.New(rand.NewPCG(1, 2)), labels.NewScratchBuilder(0)
	ids, want, names := make([]ID, tableGroupRows+500), []map[string]string{}, map[string]bool{}
	for row := range ids {
		ls := map[string]string{}
		for range rng.IntN(12) {
			name := fmt.Sprint([]string{"A", "a"}[rng.IntN(2)], rng.IntN(1+tableGroupRows/(1+row)))
			ls[name], names[name] = fmt.Sprint(rng.Int()), true
		}
		for i := 0; row%2 == 0 && i < 8; i++ {
			name := fmt.Sprint("common", i)
			ls[name], names[name] = fmt.Sprint(row, "/", i), true
		}
		ids[row], want = ID{Hash: uint64(row)}, append(want, ls)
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
	require.NoError(t, WriteTable(&file, ids, slices.Collect(maps.Keys(names)), func(row int) (labels.Labels, error) {
		return toLabels(want[row], "ignored"), nil
	}))
	r := bytes.NewReader(file.Bytes())

	table, err := OpenTable(r, r.Size())
	require.NoError(t, err)
	require.Equal(t, ids, table.IDs)
	require.Equal(t, slices.Sorted(maps.Keys(names)), table.Names())
	sets, err := table.ReadLabelSets(r)
	require.NoError(t, err)
	column, err := table.ReadLabel(r, "a0")
	require.NoError(t, err)
	generic, err := parquet.Read[struct {
		Labels map[string]string `parquet:"labels"`
	}](r, r.Size())
	require.NoError(t, err)
	for row, ls := range want {
		require.Equal(t, toLabels(ls, "m").String(), sets.Labels(&b, "m", uint32(row)).String())
		require.Equal(t, ls["a0"], column.Values[column.Indexes[row]])
		require.True(t, maps.Equal(ls, generic[row].Labels), "row %d as read by parquet-go", row)
	}
	mask := make([]bool, len(ids))
	mask[2] = true
	require.Equal(t, slices.Sorted(maps.Keys(want[2])), slices.Collect(table.NamesIn(mask)))
}

// The metadata has a checksum in the manifest. A flipped bit anywhere else must cause an error or change nothing.
func TestCorruptTable(t *testing.T) {
	var file bytes.Buffer
	require.NoError(t, WriteTable(&file, []ID{{1, 1}, {1, 2}}, []string{"a", "b"}, func(row int) (labels.Labels, error) {
		return labels.FromStrings("a", "x", "b", fmt.Sprint(row)), nil
	}))
	read := func(data []byte) (string, error) {
		r := bytes.NewReader(data)
		table, err := OpenTable(r, r.Size())
		if err != nil {
			return "", err
		}
		sets, err := table.ReadLabelSets(r)
		if err != nil {
			return "", err
		}
		return fmt.Sprint(table.IDs, maps.Collect(sets.All(0)), maps.Collect(sets.All(1))), nil
	}
	data := file.Bytes()
	want, err := read(data)
	require.NoError(t, err)
	for bit := range 8 * (len(data) - 8 - int(binary.LittleEndian.Uint32(data[len(data)-8:]))) {
		data[bit/8] ^= 1 << (bit % 8)
		if got, err := read(data); err == nil {
			require.Equal(t, want, got, "bit %d", bit)
		}
		data[bit/8] ^= 1 << (bit % 8)
	}
}
