package ruler_test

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

	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/ruler"
)

const minutesDown = "sum(count_over_time(varve:ledger_failure_down_seconds[2h]))"

// drainNode enables the model, and gives it the node n0, which seems to have failed from minute 10 on.
func (w *world) drainNode() {
	w.withModel()
	w.sendGPU(3, 0, 110)
	w.send(`slurm_node_status{node="n0", status="idle"}`, 0, 110, changeAt(10, 1, 0))
	w.send(`slurm_node_status{node="n0", status="drained"}`, 10, 110, constant(1))
	w.send(`slurm_node_drain_reason_info{node="n0", reason="ticket 7"}`, 10, 110, constant(1))
}

// decide gives a verdict on the node n0 between two minutes.
func (m *member) decide(verdict string, start, end float64) *httptest.ResponseRecorder {
	path := fmt.Sprintf("/api/v1/admin/gpu/verdict?node=n0&start=%d&end=%d&reason=planned&verdict=%s",
		m.w.minute(start).Unix(), m.w.minute(end).Unix(), verdict)
	return m.request("a", http.MethodPost, path, "")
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
			simulate(t, func(t *testing.T, w *world) {
				w.drainNode()
				m := w.run("r1")
				decide := func(verdict string) {
					resp := m.decide(verdict, 5, tc.end)
					require.Equal(t, http.StatusOK, resp.Code, resp.Body)
				}

				w.until(60.5)
				require.Equal(t, 50.0, w.value(minutesDown, 59))
				decide("no-failure")
				w.until(80.5)
				require.Zero(t, w.value(minutesDown, 79))
				decide("withdrawn")
				w.until(100.5)
				require.Equal(t, 90.0, w.value(minutesDown, 99))
				w.requireEmptyQueue()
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

func (w *world) hookVerdicts(before, after func()) {
	configure := w.configure
	w.configure = func(cfg *ruler.Config, opts *ruler.Options) {
		configure(cfg, opts)
		opts.Bucket = verdictHook{Bucket: opts.Bucket, before: before, after: after}
	}
}

func TestStoredVerdictTakesEffect(t *testing.T) {
	simulateCase(t, "ruler crashes after storing it", func(t *testing.T, w *world) {
		var m *member
		w.drainNode()
		w.hookVerdicts(func() {}, func() { m.kill() })
		m = w.run("r1")
		w.until(30.5)
		require.Contains(t, m.decide("no-failure", 5, 15).Body.String(), "the change is stored")
		m = w.run("r1")
		w.until(50.5)
		require.Zero(t, w.value(minutesDown, 49))

		require.Contains(t, m.decide("withdrawn", 5, 15).Body.String(), "the change is stored")
		m = w.run("r1")
		w.until(70.5)
		require.Equal(t, 60.0, w.value(minutesDown, 69))
	})
	simulateCase(t, "range is recomputed before it is stored", func(t *testing.T, w *world) {
		w.drainNode()
		w.hookVerdicts(func() { w.until(35.5) }, func() {})
		m := w.run("r1")
		w.until(30.5)
		require.Equal(t, http.StatusOK, m.decide("no-failure", 5, 15).Code)
		w.until(55.5)
		require.Zero(t, w.value(minutesDown, 54))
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
		simulateCase(t, tc.name, func(t *testing.T, w *world) {
			w.drainNode()
			m := w.run("r1")
			w.until(20.5)
			require.Equal(t, http.StatusOK, m.decide("no-failure", 5, 15).Code)
			if tc.rejected {
				resp := m.decide(tc.verdict, tc.start, tc.end)
				require.Equal(t, http.StatusBadRequest, resp.Code)
				require.Regexp(t, "--withdraw .* --start=2000-01-02T00:05:00Z --end=2000-01-02T00:15:00Z", resp.Body)
				require.Equal(t, http.StatusOK, m.decide("withdrawn", 5, 15).Code)
			}
			require.Equal(t, http.StatusOK, m.decide(tc.verdict, tc.start, tc.end).Code)
		})
	}
}

func TestVerdictRemembersTheFailureThatItRemoves(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.drainNode()
		m := w.run("r1")
		verdictsOn := func(id string) []ruler.ListedVerdict {
			var response struct{ Data []ruler.ListedVerdict }
			body := m.request("a", http.MethodGet, "/api/v1/gpu/verdicts?failure="+id, "").Body
			require.NoError(t, json.NewDecoder(body).Decode(&response))
			return response.Data
		}
		w.until(20.5)
		require.Equal(t, http.StatusOK, m.decide("no-failure", 5, 15).Code)
		id := verdictsOn("")[0].Failures[0]
		require.Equal(t, 60.0, w.value(fmt.Sprintf("sum(varve:ledger_failure_down_seconds{failure=%q})", id), 19))
		w.until(35.5)
		require.Zero(t, w.value(minutesDown, 34))

		// A repetition finds no failure in the ledger, but takes the place of the first verdict.
		require.Equal(t, http.StatusOK, m.decide("no-failure", 5, 15).Code)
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
	simulate(t, func(t *testing.T, w *world) {
		w.drainNode()
		m := w.run("r1")
		w.until(20.5)
		earlier := ruler.Verdict{
			Target: ruler.Target{Node: "n0"}, Start: w.minute(5), End: w.minute(15), Kind: ruler.NoFailure,
			Parties: []ruler.Party{{Team: "waited"}},
		}
		data, err := format.Marshal(earlier)
		require.NoError(t, err)
		require.NoError(t, w.bucket.Upload(t.Context(), "__varve__/corrections/a/000001.json", bytes.NewReader(data)))

		response := m.decide("withdrawn", 5, 15)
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
	simulate(t, func(t *testing.T, w *world) {
		store := func(number int, reason string) {
			name := fmt.Sprintf("__varve__/corrections/a/%06d.json", number)
			content := fmt.Sprintf(`{"format":1,"node":"old%d","verdict":"failure","reason":%q}`, number, reason)
			require.NoError(t, w.bucket.Upload(t.Context(), name, strings.NewReader(content)))
		}
		const stored = 100
		for i := range stored {
			store(i+1, "original")
		}
		var reads atomic.Int64
		w.drainNode()
		configure := w.configure
		w.configure = func(cfg *ruler.Config, opts *ruler.Options) {
			configure(cfg, opts)
			opts.Bucket = verdictCounter{Bucket: opts.Bucket, reads: &reads}
		}
		m := w.run("r1")
		w.until(30.5)

		// Both the request and the recomputation need all verdicts.
		require.Equal(t, http.StatusOK, m.decide("no-failure", 5, 15).Code)
		w.until(50.5)
		require.Zero(t, w.value(minutesDown, 49))
		require.EqualValues(t, stored+1, reads.Swap(0))

		store(7, "rewritten")
		listed := m.request("a", http.MethodGet, "/api/v1/gpu/verdicts", "").Body.String()
		require.Regexp(t, `"old6".*"rewritten".*"old8".*"planned"`, listed)
		require.EqualValues(t, 1, reads.Load())
	})
}
