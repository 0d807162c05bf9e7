package gpumodel_test

import (
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

func TestVerdictRecognizesItsRetriedWrite(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		drainNode(w)
		w.Also(func(_ *ruler.Config, o *ruler.Options) { o.Bucket = blocktest.RepeatCreates(o.Bucket) })
		m := w.Run("r1")
		w.Until(20.5)
		response := decide(m, "no-failure", 5, 15)
		require.Equal(t, http.StatusOK, response.Code, response.Body)
		w.Until(40.5)
		require.Zero(t, w.Value(minutesDown, 39))
	})
}

func TestMissingVerdictIsAnError(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		m := w.Run("r1")
		listAfter := func(name, content string) string {
			require.NoError(t, bucket.WriteObject(t.Context(), w.Bucket, "__varve__/corrections/a/"+name, []byte(content)))
			return m.Request("a", http.MethodGet, "/api/v1/gpu/verdicts", "").Body.String()
		}
		require.Contains(t, listAfter("000002.json", `{"node": "n2", "verdict": "failure"}`), "000001.json is missing")
		listed := listAfter("000001.json", `{"verdict": "withdrawn"}`)
		require.Equal(t, 1, strings.Count(listed, `"number"`), listed)
		require.Contains(t, listed, `"node":"n2"`)
	})
}

// hide keeps the rulers that start later from finding the objects with a prefix, until the result is called.
func hide(w *rulertest.World, prefix string) (show func()) {
	var isShown atomic.Bool
	w.Also(func(_ *ruler.Config, o *ruler.Options) {
		o.Bucket = blocktest.Hide(o.Bucket, func(name string) bool {
			return strings.HasPrefix(name, prefix) && !isShown.Load()
		})
	})
	return func() { isShown.Store(true) }
}

func TestQueuedWorkOutlastsNotFound(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		drainNode(w)
		show := hide(w, "__varve__/late/")
		m := w.Run("r1")
		w.Until(20.5)
		require.Equal(t, http.StatusOK, decide(m, "no-failure", 5, 15).Code)
		w.Until(30.5)
		require.Positive(t, w.Value(minutesDown, 29))
		show()
		w.Until(50.5)
		require.Zero(t, w.Value(minutesDown, 49))
	})
}

func TestListedRuleGroupThatIsNotFoundIsAnError(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		first := w.Run("r1")
		first.Post("a", "team", "paging")
		first.Kill()
		show := hide(w, "__varve__/rules/")
		m := w.Run("r1")
		response := m.Request("a", http.MethodGet, rulertest.ConfigPath, "")
		require.GreaterOrEqual(t, response.Code, http.StatusInternalServerError)
		require.Contains(t, response.Body.String(), "read stored rule group")
		show()
		m.Expect("a", http.MethodGet, "", "", http.StatusOK, "paging")
	})
}
