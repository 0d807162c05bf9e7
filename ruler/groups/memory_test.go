package groups_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// storeLarge stores a group that takes a little more than three times the given kilobytes.
func storeLarge(m *rulertest.Member, tenant, namespace, name string, kilobytes int) (int, string) {
	body := fmt.Sprintf("{name: %s, rules: [{alert: A, expr: up == 0, annotations: {text: %s}}]}",
		name, strings.Repeat("x", kilobytes*1000))
	rec := m.Request(tenant, http.MethodPost, "/config/v1/rules/"+namespace, body)
	return rec.Code, rec.Body.String()
}

func mustStoreLarge(m *rulertest.Member, tenant, namespace, name string, kilobytes int) {
	m.World.T.Helper()
	code, body := storeLarge(m, tenant, namespace, name, kilobytes)
	require.Equal(m.World.T, http.StatusAccepted, code, body)
}

func limitGroupMemory(w *rulertest.World, bytes int64) {
	w.Configure = func(c *ruler.Config, _ *ruler.Options) { c.GroupMemory = bytes }
}

// Each upload goes to a querier that has not seen the other tenants, and a ruler with the same limit runs them all.
func TestTenantsShareGroupMemory(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		limitGroupMemory(w, 4_000_000)
		var counts []int
		for i := range 12 {
			querier := w.Run("querier")
			n := 0
			for ; ; n++ {
				code, body := storeLarge(querier, fmt.Sprint("t", i), "n", fmt.Sprint("g", n), 20)
				if code != http.StatusAccepted {
					require.Equal(t, http.StatusBadRequest, code)
					require.Contains(t, body, "--memory.limit")
					break
				}
			}
			counts = append(counts, n)
		}
		require.Equal(t, []int{9, 7, 5}, counts[:3], "each gets a quarter of what is left")
		require.Zero(t, counts[len(counts)-1])

		m := w.Run("ruler")
		w.Until(2.5)
		for i, n := range counts {
			shown := m.Get(fmt.Sprint("t", i), "rules")
			require.Empty(t, shown.Warnings)
			require.Len(t, shown.Data.Groups, n)
		}
	})
}

func TestGroupsStoredBeyondTheMemoryLimit(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		unlimited := w.Run("querier")
		long := strings.Repeat("n", 200) // YAML writes so long a key in another way.
		for i := range 20 {
			mustStoreLarge(unlimited, "a", []string{"n", long}[i%2], fmt.Sprintf("g%02d", i), 66)
		}
		w.Until(1)
		mustStoreLarge(unlimited, "b", "n", "small", 1)

		limitGroupMemory(w, 4_000_000)
		m := w.Run("ruler")
		w.Until(2.5)
		shown := m.Get("a", "rules")
		require.Len(t, shown.Data.Groups, 12, "three times as many as could be uploaded")
		require.Len(t, shown.Warnings, 8)
		require.Regexp(t, `group "g\d+" in "n+" is not loaded.*--memory.limit`, shown.Warnings[0])
		require.Len(t, m.Get("b", "rules").Data.Groups, 1)
		mustStoreLarge(m, "b", "n", "another", 1)

		var listing map[string][]struct {
			Rules []struct{ Annotations struct{ Text string } }
		}
		require.NoError(t, yaml.Unmarshal(m.Request("a", http.MethodGet, "/config/v1/rules", "").Body.Bytes(), &listing))
		for _, namespace := range []string{"n", long} {
			require.Len(t, listing[namespace], 10)
			for _, g := range listing[namespace] {
				require.Len(t, g.Rules[0].Annotations.Text, 66_000)
			}
		}

		code, _ := storeLarge(m, "a", "n", "g00", 67)
		require.Equal(t, http.StatusBadRequest, code)
		mustStoreLarge(m, "a", "n", "g00", 65)
		require.Equal(t, http.StatusAccepted, m.Request("a", http.MethodDelete, "/config/v1/rules/"+long, "").Code)
		w.Until(5.5)
		shown = m.Get("a", "rules")
		require.Empty(t, shown.Warnings)
		require.Len(t, shown.Data.Groups, 10)
	})
}
