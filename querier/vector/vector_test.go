package vector

import (
	"math/rand/v2"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestGroupByMatchesLabels(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	randomTable := func(rows int) *Table {
		return &Table{Len: rows, Names: []string{"gpu", "node", "pod"}, Reserve: func(int) {}, Load: func(string) Column {
			c := Column{Values: []string{""}}
			for i := range 200 {
				c.Values = append(c.Values, strconv.Itoa(i%150)) // Some values occur twice.
			}
			for range rows {
				c.Index = append(c.Index, rng.Uint32N(uint32(len(c.Values))))
			}
			return c
		}}
	}
	// The hash table grows when it has more than 512 keys. The sizes are below that, around it and far above it.
	for _, sizes := range [][]int{{0, 3}, {520, 1}, {600, 30_000}, {30_000, 30_000}} {
		tables := []*Table{randomTable(sizes[0]), randomTable(sizes[1])}
		groups := GroupBy(func(name string) bool { return name != "pod" }, tables...)
		want := map[[2]string]uint32{}
		for i, table := range tables {
			for row := range uint32(table.Len) {
				key := [2]string{table.Get(row, "gpu"), table.Get(row, "node")}
				if _, ok := want[key]; !ok {
					want[key] = uint32(len(want))
				}
				require.Equal(t, want[key], groups.Of[i][row], "sizes %v, table %d, row %d", sizes, i, row)
			}
		}
		require.Len(t, want, groups.Len)
	}
}

// Operators allocate by group, so a few rows of a large series table must not make many groups.
func TestGroupBySparseIDs(t *testing.T) {
	// Tables with the same Scheme are grouped by their IDs alone. Groups are numbered in order of first appearance.
	table := func(ids ...uint32) *Table {
		return &Table{Len: len(ids), Scheme: "day", IDs: func() []uint32 { return ids }}
	}
	got := GroupBy(func(string) bool { return true }, table(7, 1<<20, 1<<21), table(1<<21, 0, 7))
	require.Equal(t, Groups{Len: 4, Of: [][]uint32{{0, 1, 2}, {2, 3, 0}}}, got)
}
