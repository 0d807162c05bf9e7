package local

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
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

// A request may name any labels, and a metric may have many.
func TestDictionariesAreFewAndSmall(t *testing.T) {
	db := openEmptyDB(t)
	var matchers, used []string
	var all []series.LabelBytes
	for node := range fleetNodes {
		pairs := []string{"__name__", "temp", "a_long", strings.Repeat(fmt.Sprint(node%100), 500)}
		for i := range 2 * maxDictionaries {
			pairs = append(pairs, fmt.Sprintf("l%02d", i), fmt.Sprint(node%50))
		}
		all = append(all, series.FromStrings(append(pairs, "node", fmt.Sprint(node))...))
		matchers = append(matchers, fmt.Sprintf(`l%02d!="1"`, fleetNodes-1-node)) // Those that no series has come first.
		used = append(used, fmt.Sprint("absent", node))
	}
	db.scrape(0, all...)
	cache := NewCache(64 << 20)
	req := fleetRequest(t, `temp{a_long!="", l31!="2", `+strings.Join(matchers, ",")+"}", head.Range{Max: hour})
	req.UsedLabels = used
	require.Equal(t, readTSDB(t, db, req), read(t, db.source(cache), req))
	require.Less(t, cache.Size(), int64(fleetNodes*headSeriesBytes))
	require.Len(t, cache.columns, 1)
	for _, c := range cache.columns {
		require.Len(t, c.dictionaries, maxDictionaries)
		require.Len(t, c.dictionaries["l31"].values, 50)
	}
	sel := db.source(cache).newSelection(t.Context(), req)
	defer sel.close()
	require.NoError(t, sel.find(t.Context()))
	require.Len(t, sel.lists[0].dictionaries, maxDictionaries)
}
