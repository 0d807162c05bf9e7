package importer

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage/remote"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/admin/importer/pull"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/rules"
)

// fakeServer has VictoriaMetrics' export API, and four series with a sample every ten minutes. Package e2e tests real
// servers, which do not fail on demand.
type fakeServer struct {
	*testEnv
	url *url.URL

	mu sync.Mutex
	// respond writes the lines of an export that starts at the given time.
	respond       func(w http.ResponseWriter, start time.Time, lines []string)
	requests      int
	isDown        bool
	maxSeconds    int64         // Of a request, unless it is 0.
	worked, slept time.Duration // They add up to the client's clock.
}

func sendAll(w http.ResponseWriter, _ time.Time, lines []string) {
	fmt.Fprint(w, strings.Join(lines, ""))
}

func newFakeServer(t *testing.T) *fakeServer {
	t.Parallel()
	s := &fakeServer{testEnv: newTestEnv(t), respond: sendAll}
	s.Concurrency = 2
	s.Range = block.TimeRange{From: baseTime.UnixMilli(), To: baseTime.UnixMilli() + 2*dayMillis}
	mux := http.NewServeMux()
	mux.HandleFunc("/api/v1/export", s.export)
	mux.HandleFunc("/api/v1/label/instance/values", func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"data": ["n.1", "n.10"]}`) // The list is incomplete.
	})
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	s.url, _ = url.Parse(server.URL)
	return s
}

func (s *fakeServer) export(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isDown {
		http.Error(w, "store is down", http.StatusInternalServerError)
		return
	}
	s.requests++
	s.worked += time.Second
	matchers, err := promparser.Parser{}.ParseMetricSelector(r.FormValue("match[]"))
	assert.NoError(s, err)
	start, _ := strconv.ParseInt(r.FormValue("start"), 10, 64)
	end, _ := strconv.ParseInt(r.FormValue("end"), 10, 64)
	if s.maxSeconds > 0 && end-start > s.maxSeconds {
		w.WriteHeader(http.StatusBadRequest)
	}
	times := []int64{}
	for t := (start + 599) / 600 * 600; t <= end; t += 600 {
		times = append(times, t*1000)
	}
	var lines []string
	for _, instance := range []string{"", "n.1", "n.10", "ü"} {
		if ls := labels.FromStrings("__name__", "m", "instance", instance); rules.Selector(matchers).Matches(ls) {
			metric, _ := json.Marshal(ls)
			list, _ := json.Marshal(times)
			lines = append(lines, fmt.Sprintf(`{"metric":%s,"values":%s,"timestamps":%[2]s}`+"\n", metric, list))
		}
	}
	w.Header().Set("Content-Type", "application/stream+json")
	if len(lines) > 0 {
		s.respond(w, time.Unix(start, 0), lines)
	}
}

// sleep advances the client's clock without waiting, and returns its time. sleep(0) only reads the clock.
func (s *fakeServer) sleep(d time.Duration) time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.slept += max(d, 0)
	return baseTime.Add(s.worked + s.slept)
}

func (s *fakeServer) pull(selectors ...string) error {
	cfg := pull.Config{
		URL: s.url, HTTP: http.DefaultClient, Load: 0.25, OnRetry: func(error) {},
		Now:   func() time.Time { return s.sleep(0) },
		Sleep: func(ctx context.Context, d time.Duration) error { s.sleep(d); return ctx.Err() },
	}
	parsed, err := promparser.Parser{}.ParseMetricSelectors(selectors)
	require.NoError(s, err)
	for _, matchers := range parsed {
		cfg.Selectors = append(cfg.Selectors, matchers)
	}
	s.Server, err = pull.Connect(s.Context(), cfg)
	require.NoError(s, err)
	s.out.Reset()
	return Run(s.Context(), s.Config)
}

// requireDays checks that n days have all four series, with a sample every ten minutes.
func (s *fakeServer) requireDays(n int) {
	s.Helper()
	counts := s.sampleCounts()
	require.Len(s, counts, 4*n)
	for name, count := range counts {
		require.Equal(s, 144, count, name)
	}
}

func TestPullPausesAndStoresOverlapsOnce(t *testing.T) {
	s := newFakeServer(t)
	require.NoError(t, s.pull(`{instance="n.1"}`, "m"))
	s.requireDays(2)
	// At a load of 0.25, each one-second request but the last is followed by a pause of three.
	require.Equal(t, 3*(s.worked-time.Second), s.slept)
	require.ErrorContains(t, s.pull("other"), "no matching samples")
}

func TestPullLearnsLimits(t *testing.T) {
	s := newFakeServer(t)
	rejected := 0
	s.respond = func(w http.ResponseWriter, start time.Time, lines []string) {
		// A line of n samples has 2n+1 commas, so the limits admit two series of one hour (7 samples), not of two
		// (13).
		if len(lines) > 2 || strings.Count(lines[0], ",") > 20 {
			rejected++
			w.WriteHeader(http.StatusUnprocessableEntity)
		}
		sendAll(w, start, lines)
	}
	require.NoError(t, s.pull("m"))
	s.requireDays(2)
	// pull.Client.divide tries fewer series before less time. The client keeps the result for all later windows.
	require.Equal(t, 3, rejected, "one division by series, and one of each half by time")
}

func TestPullSurvivesFaults(t *testing.T) {
	s := newFakeServer(t)
	s.respond = func(w http.ResponseWriter, start time.Time, lines []string) {
		switch s.requests % 7 {
		case 0:
			w.Header().Set("Retry-After", "300")
			w.WriteHeader(http.StatusTooManyRequests)
		case 2:
			fmt.Fprint(w, lines[0], "timeout exceeded")
		case 4:
			fmt.Fprint(w, lines[0])
			w.(http.Flusher).Flush()
			panic(http.ErrAbortHandler)
		default:
			sendAll(w, start, lines)
		}
	}
	require.NoError(t, s.pull("m"))
	s.requireDays(2)
	require.Greater(t, s.slept, time.Duration(s.requests/7)*300*time.Second)
}

func TestPullResumes(t *testing.T) {
	s := newFakeServer(t)
	s.Concurrency = 1
	s.respond = func(w http.ResponseWriter, start time.Time, lines []string) {
		s.isDown = start.After(baseTime.Add(30 * time.Hour))
		sendAll(w, start, lines)
	}
	require.ErrorContains(t, s.pull("m"), "store is down")
	s.requireDays(1)

	s.respond = sendAll
	s.isDown = false
	require.NoError(t, s.pull("m"))
	require.Contains(t, s.out.String(), "already imported: 1 day")
	s.requireDays(2)
}

func TestPullSkipsAnUnreadableDay(t *testing.T) {
	s := newFakeServer(t)
	var progress strings.Builder
	now := s.Now()
	s.Concurrency = 1
	s.Progress = &progress
	s.Now = func() time.Time {
		now = now.Add(time.Minute) // Every update of the progress is printed.
		return now
	}
	delivered := 0
	s.respond = func(w http.ResponseWriter, start time.Time, lines []string) {
		if start.Sub(baseTime).Round(time.Hour) == 4*time.Hour {
			http.Error(w, "checksum mismatch", http.StatusInternalServerError)
			return
		}
		delivered++
		sendAll(w, start, lines)
	}
	require.ErrorContains(t, s.pull("m"), "failed to import 1 day")
	require.Regexp(t, `skipped: .* 04:00:00: .*checksum mismatch`, s.out.String())
	require.Regexp(t, `(?s)1 of 2 days[^\n]*; skipped .*2 of 2 days[^\n]*; finished `, progress.String())
	// Windows are two hours long: the first day delivers two before 04:00, and the second day all twelve.
	require.Equal(t, 2+12, delivered, "the next day must be read with undivided requests")
	s.requireDays(1)

	s.respond = sendAll
	require.NoError(t, s.pull("m"))
	s.requireDays(2)
}

func TestPullRepeatsDaysUntilTheyHaveSettled(t *testing.T) {
	s := newFakeServer(t)
	// The imports run 0, 2, 4 and 6 hours after the second day ends. The first one after minDayAge (3h) is final.
	for i, want := range []string{"2 days", "1 day", "1 day", "0 days"} {
		s.Now = func() time.Time { return time.UnixMilli(s.Range.To).Add(time.Duration(2*i) * time.Hour) }
		require.NoError(t, s.pull("m"))
		require.Contains(t, s.out.String(), "imported "+want+" into")
	}
}

func TestPullMergesSeriesWithTheSameLabels(t *testing.T) {
	s := newFakeServer(t)
	s.respond = func(w http.ResponseWriter, start time.Time, lines []string) {
		// A request starts one second before its window. The twin thus collides with a sample of the series that has no
		// instance label, which is also sent twice.
		middle := start.Add(time.Hour + time.Second).UnixMilli()
		twin := fmt.Sprintf(`{"metric":{"__name__":"m"},"values":[1],"timestamps":[%d]}`+"\n", middle)
		sendAll(w, start, append([]string{twin}, append(lines, lines[0])...))
	}
	require.NoError(t, s.pull("m"))
	require.Contains(t, s.out.String(), "one value per timestamp")
	s.requireDays(2)
}

func TestPullShortensRequestsThatAreTooLong(t *testing.T) {
	s := newFakeServer(t)
	// One hour fits, but the usual window of two does not. Connect probes twice, because it repeats its choice of any
	// API but remote read. pull.Client.divide probes once more, to see whether the time range is at fault.
	s.maxSeconds = 4000
	require.NoError(t, s.pull("m"))
	s.requireDays(2)
	require.Equal(t, 48+4, s.requests, "one for each hour, one that fails, and three probes")
}

func TestPullReportsHolesAndReadsThemAgainUnderANewName(t *testing.T) {
	s := newFakeServer(t)
	s.respond = func(w http.ResponseWriter, start time.Time, lines []string) {
		if start.After(baseTime.Add(3 * time.Hour)) {
			sendAll(w, start, lines)
		}
	}
	require.NoError(t, s.pull("m"))
	require.Regexp(t, `no samples in the source: \S+ 00:00:00 to \S+ 04:00:00`, s.out.String())
	s.respond = sendAll
	s.Config.Name = "second"
	require.NoError(t, s.pull("m"))
	require.Contains(t, s.out.String(), fmt.Sprint(2*4*144, " samples"))
}

func connect(t *testing.T, server *httptest.Server) (*pull.Client, error) {
	return pull.Connect(t.Context(), pull.Config{
		URL:  &url.URL{Scheme: "http", User: url.User("secret"), Host: server.Listener.Addr().String()},
		HTTP: server.Client(), Load: 1, OnRetry: func(error) {},
		Now: time.Now, Sleep: func(context.Context, time.Duration) error { return nil },
	})
}

// Connect tries remote read first. A 503 must not make it fall back to another API, in which series may have other
// labels.
func TestOutageDoesNotChangeTheAPI(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		user, _, _ := r.BasicAuth()
		assert.Equal(t, "/api/v1/read secret", r.URL.Path+" "+user)
		w.WriteHeader(http.StatusServiceUnavailable)
	}))
	_, err := connect(t, server)
	require.ErrorContains(t, err, "503")
	server.Close()
	_, err = connect(t, server)
	require.NotContains(t, err.Error(), "secret")
}

func TestProxyThatIsStartingDoesNotChangeTheAPI(t *testing.T) {
	var requests atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case requests.Add(1) == 1:
			http.NotFound(w, r)
		case r.URL.Path == "/api/v1/read":
			w.Header().Set("Content-Type", "application/x-streamed-protobuf")
		default:
			w.Header().Set("Content-Type", "application/stream+json")
		}
	}))
	defer server.Close()
	client, err := connect(t, server)
	require.NoError(t, err)
	require.Equal(t, "remote read", client.API.Name)
}

func TestIncompleteResponsesFail(t *testing.T) {
	// read fetches a response. Connect checks it like any other.
	read := func(endpoint, contentType, body string) error {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path != "/api/v1/"+endpoint {
				http.NotFound(w, r)
				return
			}
			w.Header().Set("Content-Type", contentType)
			fmt.Fprint(w, body)
		}))
		defer server.Close()
		_, err := connect(t, server)
		return err
	}

	message, err := (&prompb.ChunkedReadResponse{ChunkedSeries: []*prompb.ChunkedSeries{{}}}).Marshal()
	require.NoError(t, err)
	var frame bytes.Buffer
	_, err = remote.NewChunkedWriter(&frame, httptest.NewRecorder()).Write(message)
	require.NoError(t, err)
	for n := range frame.Len() + 1 {
		err := read("read", "application/x-streamed-protobuf", frame.String()+frame.String()[:n])
		require.Equal(t, n == 0 || n == frame.Len(), err == nil, "%d bytes of the second frame: %v", n, err)
	}

	for _, tc := range []struct {
		name, fields string
		isComplete   bool
	}{
		{name: "success", fields: `"status": "success"`, isComplete: true},
		{name: "error", fields: `"status": "error"`},
		{name: "partial", fields: `"status": "success", "isPartial": true`},
		{name: "warning", fields: `"status": "success", "warnings": ["store is down"]`},
	} {
		t.Run(tc.name, func(t *testing.T) {
			err := read("query", "application/json", `{`+tc.fields+`, "data": {"resultType": "matrix"}}`)
			require.Equal(t, tc.isComplete, err == nil, "error: %v", err)
		})
	}
}
