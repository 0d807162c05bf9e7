package ruler_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const (
	newerObject = `{"format":2}`
	newerError  = "written by a newer release"
)

// objectIn returns the name of the only object in a directory of the bucket.
func (w *world) objectIn(dir string) string {
	var names []string
	for name := range w.bucket.Objects() {
		if strings.HasPrefix(name, dir) {
			names = append(names, name)
		}
	}
	require.Len(w.t, names, 1)
	return names[0]
}

// After a downgrade, a ruler must neither overwrite nor delete objects in a format that it cannot read.
func TestNewerStateIsLeftAlone(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.temp(0, 30)
		w.setRules(countRule)
		m := w.run("r1")
		w.until(2.5)
		m.kill()
		checkpoint := w.objectIn("__varve__/ruler/a/")
		// The group's checkpoint and quarantine record, the notes of its tenant a, and a report of late samples for
		// tenant b.
		names := []string{
			checkpoint, strings.Replace(checkpoint, "/ruler/", "/quarantine/", 1),
			"__varve__/ruler/a/notes.json", "__varve__/late/b/0.json",
		}
		for _, name := range names {
			require.NoError(t, w.bucket.Upload(t.Context(), name, strings.NewReader(newerObject)))
		}
		m = w.run("r1")
		w.until(6.5)
		require.Contains(t, strings.Join(m.get("a", "rules").Warnings, ""), "notes.json: "+newerError)
		require.NoError(t, w.setFile("a/f.yml", "")) // This would delete the group's objects.
		w.until(9.5)
		for _, name := range names {
			require.Equal(t, newerObject, string(w.bucket.Objects()[name]), name)
		}
	})
}

func TestNewerGroupIsLeftAlone(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		const group = "{name: g, rules: [" + countRule + "]}"
		m := w.run("r1")
		require.Equal(t, http.StatusAccepted, m.request("a", http.MethodPost, "/config/v1/rules/n", group).Code)
		name := w.objectIn("__varve__/rules/a/")
		require.NoError(t, w.bucket.Upload(t.Context(), name, strings.NewReader(newerObject)))
		require.Contains(t, m.request("a", http.MethodPost, "/config/v1/rules/n", group).Body.String(), newerError)
		require.Contains(t, m.request("a", http.MethodDelete, "/config/v1/rules/n/g", "").Body.String(), newerError)
		require.Equal(t, newerObject, string(w.bucket.Objects()[name]))
	})
}
