package report

import (
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/table"
)

func TestTextFitsWidth(t *testing.T) {
	for _, name := range []string{"é", strings.Repeat("é", 150)} {
		teams := &table.Table{Columns: []table.Column{{Title: "Team"}}, Rows: [][]any{{name}}, TotalRows: 1}
		amounts := map[float64]string{
			0: "0.00", -0.001: "0.00", 0.125: "0.13", 7: "7.00", 999.999: "1,000.00", -123456.7: "-123,456.70",
			1234567.891: "1,234,567.89", 1e10: "10,000,000,000.00",
		}
		for v := range amounts {
			teams.Columns = append(teams.Columns, table.Column{Title: "Cost of waste", Unit: table.Currency})
			teams.Rows[0] = append(teams.Rows[0], v)
		}
		report := Report{Currency: "EUR", Tables: []*table.Table{teams}, Notes: []string{strings.Repeat("note ", 50)}}
		for width := MinWidth; width <= 130; width++ {
			var out strings.Builder
			require.NoError(t, report.WriteText(&out, TextOptions{Width: width}))
			text := out.String()
			for line := range strings.SplitSeq(text, "\n") {
				require.LessOrEqual(t, utf8.RuneCountInString(line), width, text)
			}
			// A wide table is split into parts. Each repeats the team, or the row number 1 if the name is too long.
			for _, amount := range amounts {
				require.Regexp(t, `(?m)^(é|1) .* `+amount+`( |$)`, text, "each part must name its rows")
			}
			require.NotContains(t, text, "-0.00")
			require.GreaterOrEqual(t, strings.Count(text, "é"), utf8.RuneCountInString(name))
			require.Equal(t, 50, strings.Count(text, "note"))
		}
	}
}

func TestTextOmitsUsersWithoutNames(t *testing.T) {
	for user, wantTable := range map[string]bool{"": false, "ada": true} {
		users := &table.Table{
			ID: "users", Title: "Users", Columns: []table.Column{{Title: "Team"}, {ID: "user", Title: "User"}},
			Rows: [][]any{{"vision", ""}, {"speech", user}}, TotalRows: 2,
		}
		var out strings.Builder
		require.NoError(t, (&Report{Tables: []*table.Table{users}}).WriteText(&out, TextOptions{Width: DefaultWidth}))
		require.Equal(t, wantTable, strings.Contains(out.String(), "Users"), out.String())
	}
}
