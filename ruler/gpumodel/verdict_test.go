package gpumodel_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/gpu/verdict"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

const minutesDown = "sum(count_over_time(varve:ledger_failure_down_seconds[2h]))"

// drainNode enables the model, and gives it the node n0, which seems to have failed from minute 10 on.
func drainNode(w *rulertest.World) {
	w.WithModel()
	sendGPU(w, 3, 0, 110)
	w.Send(`slurm_node_status{node="n0", status="idle"}`, 0, 110, rulertest.ChangeAt(10, 1, 0))
	w.Send(`slurm_node_status{node="n0", status="drained"}`, 10, 110, rulertest.Constant(1))
	w.Send(`slurm_node_drain_reason_info{node="n0", reason="ticket 7"}`, 10, 110, rulertest.Constant(1))
}

// decide gives a verdict on the node n0 between two minutes.
func decide(m *rulertest.Member, verdict string, start, end float64) *httptest.ResponseRecorder {
	path := fmt.Sprintf("/api/v1/admin/gpu/verdict?node=n0&start=%d&end=%d&reason=planned&verdict=%s",
		m.World.Minute(start).Unix(), m.World.Minute(end).Unix(), verdict)
	return m.Request("a", http.MethodPost, path, "")
}

// A node is drained from minute 10 on. The verdict on its first minutes must reach all later steps, and live
// evaluation, which does not read it.
func TestVerdictReachesLaterSteps(t *testing.T) {
	for _, tc := range []struct {
		name string
		end  float64
	}{
		{"range ended long ago", 15},
		{"range ends now", 60},
	} {
		t.Run(tc.name, func(t *testing.T) {
			rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
				drainNode(w)
				m := w.Run("r1")
				decide := func(verdict string) {
					resp := decide(m, verdict, 5, tc.end)
					require.Equal(t, http.StatusOK, resp.Code, resp.Body)
				}

				w.Until(60.5)
				require.Equal(t, 50.0, w.Value(minutesDown, 59))
				decide("no-failure")
				w.Until(80.5)
				require.Zero(t, w.Value(minutesDown, 79))
				decide("withdrawn")
				w.Until(100.5)
				require.Equal(t, 90.0, w.Value(minutesDown, 99))
				w.RequireEmptyQueue()
			})
		})
	}
}

// verdictHook is a bucket that calls a function before and after it stores a verdict.
type verdictHook struct {
	objstore.Bucket
	before, after func()
}

func (b verdictHook) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if strings.HasPrefix(name, "__varve__/corrections/") {
		b.before()
		defer b.after()
	}
	return b.Bucket.Upload(ctx, name, r, o...)
}

func hookVerdicts(w *rulertest.World, before, after func()) {
	configure := w.Configure
	w.Configure = func(cfg *ruler.Config, opts *ruler.Options) {
		configure(cfg, opts)
		opts.Bucket = verdictHook{Bucket: opts.Bucket, before: before, after: after}
	}
}

func TestStoredVerdictTakesEffect(t *testing.T) {
	rulertest.SimulateCase(t, "ruler crashes after storing it", func(t *testing.T, w *rulertest.World) {
		var m *rulertest.Member
		drainNode(w)
		hookVerdicts(w, func() {}, func() { m.Kill() })
		m = w.Run("r1")
		w.Until(30.5)
		require.Contains(t, decide(m, "no-failure", 5, 15).Body.String(), "the change is stored")
		m = w.Run("r1")
		w.Until(50.5)
		require.Zero(t, w.Value(minutesDown, 49))

		require.Contains(t, decide(m, "withdrawn", 5, 15).Body.String(), "the change is stored")
		m = w.Run("r1")
		w.Until(70.5)
		require.Equal(t, 60.0, w.Value(minutesDown, 69))
	})
	rulertest.SimulateCase(t, "range is recomputed before it is stored", func(t *testing.T, w *rulertest.World) {
		drainNode(w)
		hookVerdicts(w, func() { w.Until(35.5) }, func() {})
		m := w.Run("r1")
		w.Until(30.5)
		require.Equal(t, http.StatusOK, decide(m, "no-failure", 5, 15).Code)
		w.Until(55.5)
		require.Zero(t, w.Value(minutesDown, 54))
	})
}

func TestVerdictDoesNotReplaceAnother(t *testing.T) {
	for _, tc := range []struct {
		name, verdict string
		start, end    float64
		rejected      bool
	}{
		{"opposite verdict", "failure", 5, 15, true},
		{"wider range", "no-failure", 4, 16, true},
		{"repetition", "no-failure", 5, 15, false},
		{"exception within the range", "failure", 7, 9, false},
		{"partial overlap", "failure", 10, 18, false},
	} {
		rulertest.SimulateCase(t, tc.name, func(t *testing.T, w *rulertest.World) {
			drainNode(w)
			m := w.Run("r1")
			w.Until(20.5)
			require.Equal(t, http.StatusOK, decide(m, "no-failure", 5, 15).Code)
			if tc.rejected {
				resp := decide(m, tc.verdict, tc.start, tc.end)
				require.Equal(t, http.StatusBadRequest, resp.Code)
				require.Regexp(t, "--withdraw .* --start=2000-01-02T00:05:00Z --end=2000-01-02T00:15:00Z", resp.Body)
				require.Equal(t, http.StatusOK, decide(m, "withdrawn", 5, 15).Code)
			}
			require.Equal(t, http.StatusOK, decide(m, tc.verdict, tc.start, tc.end).Code)
		})
	}
}

func TestVerdictRemembersTheFailureThatItRemoves(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		drainNode(w)
		m := w.Run("r1")
		verdictsOn := func(id string) []verdict.Listed {
			var response struct{ Data []verdict.Listed }
			body := m.Request("a", http.MethodGet, "/api/v1/gpu/verdicts?failure="+id, "").Body
			require.NoError(t, json.NewDecoder(body).Decode(&response))
			return response.Data
		}
		w.Until(20.5)
		require.Equal(t, http.StatusOK, decide(m, "no-failure", 5, 15).Code)
		id := verdictsOn("")[0].Failures[0]
		require.Equal(t, 60.0, w.Value(fmt.Sprintf("sum(varve:ledger_failure_down_seconds{failure=%q})", id), 19))
		w.Until(35.5)
		require.Zero(t, w.Value(minutesDown, 34))

		// A repetition finds no failure in the ledger, but takes the place of the first verdict.
		require.Equal(t, http.StatusOK, decide(m, "no-failure", 5, 15).Code)
		listed := verdictsOn(id)
		require.Len(t, listed, 2)
		require.Equal(t, 2, listed[0].EndedBy.Number)
		require.Nil(t, listed[1].EndedBy)
		require.Empty(t, verdictsOn("20000102-001000-00000000"), "another failure of the same second")
	})
}

// A verdict can erase the only trace of a team, as when its job has waited on another node. The withdrawal changes
// that team's bill again.
func TestWithdrawalInheritsParties(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		drainNode(w)
		m := w.Run("r1")
		w.Until(20.5)
		earlier := verdict.Verdict{
			Target: verdict.Target{Node: "n0"}, Start: w.Minute(5), End: w.Minute(15), Kind: verdict.NoFailure,
			Parties: []verdict.Party{{Team: "waited"}},
		}
		data, err := format.Marshal(earlier)
		require.NoError(t, err)
		require.NoError(t, w.Bucket.Upload(t.Context(), "__varve__/corrections/a/000001.json", bytes.NewReader(data)))

		response := decide(m, "withdrawn", 5, 15)
		require.Equal(t, http.StatusOK, response.Code)
		require.Contains(t, response.Body.String(), `"parties":[{"team":"waited"}]`)
	})
}

// verdictCounter is a bucket that counts the downloads of verdicts.
type verdictCounter struct {
	objstore.Bucket
	reads *atomic.Int64
}

func (b verdictCounter) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if strings.HasPrefix(name, "__varve__/corrections/") {
		b.reads.Add(1)
	}
	return b.Bucket.Get(ctx, name)
}

func TestVerdictsAreDownloadedOnce(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		store := func(number int, reason string) {
			name := fmt.Sprintf("__varve__/corrections/a/%06d.json", number)
			content := fmt.Sprintf(`{"format":1,"node":"old%d","verdict":"failure","reason":%q}`, number, reason)
			require.NoError(t, w.Bucket.Upload(t.Context(), name, strings.NewReader(content)))
		}
		const stored = 100
		for i := range stored {
			store(i+1, "original")
		}
		var reads atomic.Int64
		drainNode(w)
		configure := w.Configure
		w.Configure = func(cfg *ruler.Config, opts *ruler.Options) {
			configure(cfg, opts)
			opts.Bucket = verdictCounter{Bucket: opts.Bucket, reads: &reads}
		}
		m := w.Run("r1")
		w.Until(30.5)

		// Both the request and the recomputation need all verdicts.
		require.Equal(t, http.StatusOK, decide(m, "no-failure", 5, 15).Code)
		w.Until(50.5)
		require.Zero(t, w.Value(minutesDown, 49))
		require.EqualValues(t, stored+1, reads.Swap(0))

		store(7, "rewritten")
		listed := m.Request("a", http.MethodGet, "/api/v1/gpu/verdicts", "").Body.String()
		require.Regexp(t, `"old6".*"rewritten".*"old8".*"planned"`, listed)
		require.EqualValues(t, 1, reads.Load())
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

	rulertest.SimulateCase(t, "write", func(t *testing.T, w *rulertest.World) {
		drainNode(w)
		m := w.Run("r1")
		w.Until(20.5)
		require.Equal(t, http.StatusOK, decide(m, "no-failure", 5, 15).Code)
		// Releases that lack these fields ignore them.
		const trail = `,"number":1,"author":"anonymous","failures":["20000102-001000-6c8eaaac"]`
		require.JSONEq(t, inFormat1(ofNode+trail), string(w.Bucket.Objects()[dir+"000001.json"]))
	})
	rulertest.SimulateCase(t, "read", func(t *testing.T, w *rulertest.World) {
		m := w.Run("r1")
		listAfter := func(name, object string) string {
			require.NoError(t, w.Bucket.Upload(t.Context(), dir+name, strings.NewReader(object)))
			return m.Request("a", http.MethodGet, "/api/v1/gpu/verdicts", "").Body.String()
		}
		first := `{"number":1,` + ofNode
		second := `{"number":2,` + ofWorkload + "}"
		withdrawal := `,"endedBy":{"number":3,` + withdrawalOfNode + "}"
		require.Contains(t, listAfter("000001.json", inFormat1(ofNode)), "["+first+"}]")
		require.Contains(t, listAfter("000002.json", inFormat1(ofWorkload)), "["+first+"},"+second+"]")
		require.Contains(t, listAfter("000003.json", inFormat1(withdrawalOfNode)), "["+first+withdrawal+"},"+second+"]")

		refusal := listAfter("000004.json", rulertest.NewerObject)
		require.Contains(t, refusal, rulertest.NewerError)
		require.NotContains(t, refusal, "corrupt")
	})
}
