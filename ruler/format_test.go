package ruler_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// objectIn returns the name of the only object in a directory of the bucket.
func objectIn(w *rulertest.World, dir string) string {
	var names []string
	for name := range w.Bucket.Objects() {
		if strings.HasPrefix(name, dir) {
			names = append(names, name)
		}
	}
	require.Len(w.T, names, 1)
	return names[0]
}

// After a downgrade, a ruler must neither overwrite nor delete objects in a format that it cannot read.
func TestNewerStateIsLeftAlone(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.Temp(0, 30)
		w.SetRules(rulertest.CountRule)
		m := w.Run("r1")
		w.Until(2.5)
		m.Kill()
		checkpoint := objectIn(w, "__varve__/ruler/a/")
		// The group's checkpoint and quarantine record, the notes of its tenant a, and a report of late samples for
		// tenant b.
		names := []string{
			checkpoint, strings.Replace(checkpoint, "/ruler/", "/quarantine/", 1),
			"__varve__/ruler/a/notes.json", "__varve__/late/b/0.json",
		}
		for _, name := range names {
			require.NoError(t, w.Bucket.Upload(t.Context(), name, strings.NewReader(rulertest.NewerObject)))
		}
		m = w.Run("r1")
		w.Until(6.5)
		require.Contains(t, strings.Join(m.Get("a", "rules").Warnings, ""), "notes.json: "+rulertest.NewerError)
		require.NoError(t, w.SetFile("a/f.yml", "")) // This would delete the group's objects.
		w.Until(9.5)
		for _, name := range names {
			require.Equal(t, rulertest.NewerObject, string(w.Bucket.Objects()[name]), name)
		}
	})
}

func TestNewerGroupIsLeftAlone(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		const group = "{name: g, rules: [" + rulertest.CountRule + "]}"
		m := w.Run("r1")
		require.Equal(t, http.StatusAccepted, m.Request("a", http.MethodPost, "/config/v1/rules/n", group).Code)
		name := objectIn(w, "__varve__/rules/a/")
		require.NoError(t, w.Bucket.Upload(t.Context(), name, strings.NewReader(rulertest.NewerObject)))
		require.Contains(t, m.Request("a", http.MethodPost, "/config/v1/rules/n", group).Body.String(), rulertest.NewerError)
		require.Contains(t, m.Request("a", http.MethodDelete, "/config/v1/rules/n/g", "").Body.String(), rulertest.NewerError)
		require.Equal(t, rulertest.NewerObject, string(w.Bucket.Objects()[name]))
	})
}
