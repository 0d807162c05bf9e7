package main

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
)

// A team's credential adds its matcher to every selector. What it hides must have no value, rather than 0.
func TestPanelsOmitWhatATeamCannotSee(t *testing.T) {
	query := recordIncidents(t)
	selector := regexp.MustCompile(`(varve:\w+)\{?`)
	restrict := func(text string) string {
		if strings.HasSuffix(text, "{") {
			return text + `team="ml", `
		}
		return text + `{team="ml"}`
	}
	for _, c := range []struct {
		name  string
		board *board
		panel string
		index int // Of the panel's query.
	}{
		{"failures of a node", node(), "Failures", 0},
		{"failures of the fleet", capacity(), "Failures", 0},
		{"free hours", node(), "Hours by GPU", 4},
		{"free GPUs", capacity(), "GPUs by state", 4},
	} {
		t.Run(c.name, func(t *testing.T) {
			expr := os.Expand(queriesOf(t, c.board, c.panel)[c.index].Expr, choices{"node": "n1"}.get)
			hasValue := func(expr string) bool {
				result, err := query(t.Context(), rules.Query{Expr: expr, Steps: rules.At(lastMinute * 60_000)})
				require.NoError(t, err, expr)
				return len(result) > 0
			}
			require.True(t, hasValue(expr))
			require.False(t, hasValue(selector.ReplaceAllStringFunc(expr, restrict)))
		})
	}
}
