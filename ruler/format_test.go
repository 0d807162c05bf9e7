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

// These objects are frozen: every later release must read them. A new format gets new ones beside them.
func TestVerdictFormat(t *testing.T) {
	const (
		ofNode = `"node":"n0","start":"2000-01-02T00:05:00Z","end":"2000-01-02T00:15:00Z",` +
			`"verdict":"no-failure","reason":"planned","decided":"2000-01-02T00:20:30Z"`
		ofWorkload = `"cluster":"east","namespace":"ml","workload":"train","start":"2000-01-01T01:00:00Z",` +
			`"end":"2000-01-01T02:00:00Z","verdict":"failure","reason":"storage","decided":"2000-01-02T00:21:00.5Z"`
		withdrawalOfNode = `"node":"n0","start":"2000-01-02T00:00:00Z","end":"2000-01-02T00:20:00Z",` +
			`"verdict":"withdrawn","decided":"2000-01-02T00:22:00Z"`
	)
	const dir = "__varve__/corrections/a/"
	inFormat1 := func(fields string) string { return `{"format":1,` + fields + "}" }

	simulateCase(t, "write", func(t *testing.T, w *world) {
		w.drainNode()
		m := w.run("r1")
		w.until(20.5)
		require.Equal(t, http.StatusOK, m.decide("no-failure", 5, 15).Code)
		// Releases that lack these fields ignore them.
		const trail = `,"number":1,"author":"anonymous","failures":["20000102-001000-6c8eaaac"]`
		require.JSONEq(t, inFormat1(ofNode+trail), string(w.bucket.Objects()[dir+"000001.json"]))
	})
	simulateCase(t, "read", func(t *testing.T, w *world) {
		m := w.run("r1")
		listAfter := func(name, object string) string {
			require.NoError(t, w.bucket.Upload(t.Context(), dir+name, strings.NewReader(object)))
			return m.request("a", http.MethodGet, "/api/v1/gpu/verdicts", "").Body.String()
		}
		first := `{"number":1,` + ofNode
		second := `{"number":2,` + ofWorkload + "}"
		withdrawal := `,"endedBy":{"number":3,` + withdrawalOfNode + "}"
		require.Contains(t, listAfter("000001.json", inFormat1(ofNode)), "["+first+"}]")
		require.Contains(t, listAfter("000002.json", inFormat1(ofWorkload)), "["+first+"},"+second+"]")
		require.Contains(t, listAfter("000003.json", inFormat1(withdrawalOfNode)), "["+first+withdrawal+"},"+second+"]")

		refusal := listAfter("000004.json", newerObject)
		require.Contains(t, refusal, newerError)
		require.NotContains(t, refusal, "corrupt")
	})
}
