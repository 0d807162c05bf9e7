package local

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
)

// In the fleet, cluster and pod have few values, node has too many for a dictionary, and no series has a rack.
func newFleetWithBlock(t *testing.T) (_ testDB, all head.Range) {
	db := openEmptyDB(t)
	db.scrapeFleet(0)
	db.cut(2 * hour)
	db.scrapeFleet(2 * hour)
	return db, head.Range{Max: 3 * hour}
}

func TestDictionariesFilterAsMatchersDo(t *testing.T) {
	db, all := newFleetWithBlock(t)
	src := db.source(NewCache(64 << 20))
	for _, event := range []string{"whole columns", "newer series"} {
		for _, selector := range []string{
			`temp{cluster!="1"}`, `temp{cluster=~"0|2", pod!~"1"}`, `temp{cluster="1", cluster!="1"}`, `temp{rack=""}`,
			`temp{rack!=""}`, `temp{rack!~".+", node!~"n1.*"}`, `temp{cluster="0", node=~"n.*7"}`, `temp{replica=~".+"}`,
			`{__name__=~"temp.*", __name__=~"temp|temp_celsius", pod="1"}`,
		} {
			req := fleetRequest(t, selector, all)
			require.Equal(t, readTSDB(t, db, req), read(t, src, req), "%s: %s", event, selector)
		}
		db.scrapeFleet(2*hour + minute)
	}
}

func TestDictionariesServeUsedLabels(t *testing.T) {
	db, all := newFleetWithBlock(t)
	src := db.source(NewCache(64 << 20))
	req := fleetRequest(t, `{__name__=~"temp|temp_celsius"}`, all)
	req.UsedLabels = []string{"cluster", "node", "pod", "rack"}
	for range 2 {
		sel, err := src.Scan(t.Context(), req)
		require.NoError(t, err)
		for join := source.NewJoin(sel.Streams(t.Context(), source.IDRange{})); join.Next(); {
			c := join.Copies[0]
			name := c.Table.(*source.NameTable).Name(c.Row)
			for _, label := range append(req.UsedLabels, "replica", "__name__") {
				require.Equal(t, name.Get(label), c.Table.Get(c.Row, label))
			}
		}
		sel.Close()
		db.scrapeFleet(2*hour + minute)
	}
	for _, c := range src.Cache.columns {
		if c.len() > 0 {
			require.Len(t, c.dictionaries["cluster"].values, 3)
			require.Nil(t, c.dictionaries["node"].values)
		}
	}
}

// A selector that the postings do not narrow may still match little, and must then not decode whole blocks.
func TestFewMatchesLeaveBlocksAlone(t *testing.T) {
	db, all := newFleetWithBlock(t)
	src := db.source(NewCache(64 << 20))
	require.False(t, usesColumns(t, src, fleetRequest(t, `temp{rack!=""}`, all)))
	require.Len(t, src.Cache.columns, 1, "that of the head")
}

func TestDictionariesStayWithinTheCache(t *testing.T) {
	db, all := newFleetWithBlock(t)
	cache := NewCache(2 << 20)
	req := fleetRequest(t, `temp{cluster="1"}`, all)
	want := readTSDB(t, db, req)
	for i := range 100 {
		req.UsedLabels = append(req.UsedLabels, fmt.Sprintf("%050000d", i))
	}
	for range 2 {
		require.Equal(t, want, read(t, db.source(cache), req))
		require.Less(t, cache.Size(), cache.limit+1000)
	}
}
