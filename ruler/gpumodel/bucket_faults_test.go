package ruler_test

import (
	"net/http"
	"strings"
	"sync/atomic"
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

// hide keeps the rulers that start later from finding the objects with a prefix, until the result is called.
func (w *world) hide(prefix string) (show func()) {
	var isShown atomic.Bool
	w.also(func(_ *ruler.Config, o *ruler.Options) {
		o.Bucket = blocktest.Hide(o.Bucket, func(name string) bool {
			return strings.HasPrefix(name, prefix) && !isShown.Load()
		})
	})
	return func() { isShown.Store(true) }
}

func TestQueuedWorkOutlastsNotFound(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.drainNode()
		show := w.hide("__varve__/late/")
		m := w.run("r1")
		w.until(20.5)
		require.Equal(t, http.StatusOK, m.decide("no-failure", 5, 15).Code)
		w.until(30.5)
		require.Positive(t, w.value(minutesDown, 29))
		show()
		w.until(50.5)
		require.Zero(t, w.value(minutesDown, 49))
	})
}

func TestListedRuleGroupThatIsNotFoundIsAnError(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		first := w.run("r1")
		first.post("a", "team", "paging")
		first.kill()
		show := w.hide("__varve__/rules/")
		m := w.run("r1")
		response := m.request("a", http.MethodGet, configPath, "")
		require.GreaterOrEqual(t, response.Code, http.StatusInternalServerError)
		require.Contains(t, response.Body.String(), "read stored rule group")
		show()
		m.expect("a", http.MethodGet, "", "", http.StatusOK, "paging")
	})
}
