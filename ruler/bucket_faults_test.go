package ruler_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/ruler"
)

func TestVerdictRecognizesItsRetriedWrite(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.drainNode()
		w.also(func(_ *ruler.Config, o *ruler.Options) { o.Bucket = blocktest.RepeatCreates(o.Bucket) })
		m := w.run("r1")
		w.until(20.5)
		response := m.decide("no-failure", 5, 15)
		require.Equal(t, http.StatusOK, response.Code, response.Body)
		w.until(40.5)
		require.Zero(t, w.value(minutesDown, 39))
	})
}

func TestMissingVerdictIsAnError(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		m := w.run("r1")
		listAfter := func(name, content string) string {
			require.NoError(t, bucket.WriteObject(t.Context(), w.bucket, "__varve__/corrections/a/"+name, []byte(content)))
			return m.request("a", http.MethodGet, "/api/v1/gpu/verdicts", "").Body.String()
		}
		require.Contains(t, listAfter("000002.json", `{"node": "n2", "verdict": "failure"}`), "000001.json is missing")
		listed := listAfter("000001.json", `{"verdict": "withdrawn"}`)
		require.Equal(t, 1, strings.Count(listed, `"number"`), listed)
		require.Contains(t, listed, `"node":"n2"`)
	})
}
