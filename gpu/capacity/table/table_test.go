package table

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRefundsInCSV(t *testing.T) {
	refunds := Table{
		Bill:    []string{"team"},
		Columns: []Column{{ID: "team"}, {ID: "cost", Unit: Currency}},
		Rows:    [][]any{{"a", -1.004}, {"a", nil}, {"a", -2.003}, {"b", -0.001}},
	}
	refunds.RoundMoney()
	var out strings.Builder
	require.NoError(t, refunds.WriteCSV(&out))
	require.Equal(t, "team,cost\na,-1.01\na,\na,-2\nb,0\n", out.String())
}

func TestStreamedRowsAreWrittenLikeHeldOnes(t *testing.T) {
	rows := [][]any{{"=a", 1.5}, {"b", nil}}
	held := &Table{Columns: []Column{{ID: "team"}, {ID: "hours"}}, Rows: rows}
	streamed := &Table{Columns: held.Columns, Stream: slices.Values(rows)}
	for _, table := range []*Table{held, streamed} {
		var out strings.Builder
		require.NoError(t, table.WriteCSV(&out))
		require.Equal(t, "team,hours\n'=a,1.5\nb,\n", out.String())
		text, err := json.Marshal(table)
		require.NoError(t, err)
		require.Contains(t, string(text), `"rows":[["=a",1.5],["b",null]]`)
	}
}

func TestEmptyCellsComeLast(t *testing.T) {
	for isAscending, want := range map[bool][][]any{true: {{1.0}, {2.0}, {nil}}, false: {{2.0}, {1.0}, {nil}}} {
		table := Table{Rows: [][]any{{nil}, {2.0}, {1.0}}}
		table.Sort(0, isAscending)
		require.Equal(t, want, table.Rows)
	}
}
