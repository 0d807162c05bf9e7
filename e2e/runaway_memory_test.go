package e2e

import (
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// A label of one node runs away until memory is full. The server is killed, and must then replay, cut, upload and
// compact what it has admitted, and answer queries of it, within its limit.
func TestRunawayLabelStaysWithinMemoryLimit(t *testing.T) {
	skipIfShort(t)
	for _, valueBytes := range []int{8000, 800} {
		t.Run(fmt.Sprint(valueBytes, " bytes"), func(t *testing.T) {
			const limit = 512 << 20
			dir := t.TempDir()
			var varve *server
			step := func(name string, f func()) {
				peak := peakMemory(t, varve, f)
				t.Logf("%s: %d MiB", name, peak>>20)
				require.Less(t, peak, limit, name)
			}
			start := func(args ...string) {
				address := freeAddress(t)
				args = append(args, "--web.listen-address="+address, "--storage.path="+dir, "--memory.limit=512MiB")
				varve = &server{url: "http://" + address, process: startProcess(t, filepath.Join(binDir, "varve"), args...)}
				step("start", varve.waitReady)
			}

			start()
			now := time.Now()
			ordinary := newOverloader("ordinary", remotewrite.Protocol1, now, false)
			require.Equal(t, http.StatusNoContent, ordinary.send(varve))
			var requests int
			step("flood", func() { requests = sendRunaway(t, varve, valueBytes, now) })
			t.Logf("%d series", requests*runawaySeries)
			require.Equal(t, http.StatusNoContent, ordinary.send(varve))
			check := func() {
				at := now.Add(time.Second)
				for query, want := range map[string]int{
					fmt.Sprintf("count(runaway < %d)", requests):     requests * runawaySeries,
					`sum(count_over_time(ordinary{session=""}[1m]))`: 2 * overloadSeries,
				} {
					got := varve.instant(query, at)
					require.Len(t, got, 1, query)
					require.Equal(t, fmt.Sprintf(`"%d"`, want), string(got[0].Value[1]), query)
				}
				// These may be refused, but must not take the server down.
				t.Log(varve.query("count by (session) (ordinary)", at).Error)
				t.Log(varve.get("/api/v1/label/session/values", url.Values{"limit": {"10"}}).Error)
			}

			varve.kill()
			start()
			step("cut and upload", func() {
				resp, err := http.Post(varve.url+"/ingester/flush", "", nil)
				require.NoError(t, err)
				defer resp.Body.Close()
				require.Equal(t, http.StatusOK, resp.StatusCode)
			})

			varve.kill()
			start("--compactor.wait-period=1ms", "--compactor.interval=1s")
			step("compaction", func() {
				waitFor(t, "the blocks are merged", func() bool {
					require.Zero(t, metricValue(t, varve, "varve_compactor_failures_total"))
					return metricValue(t, varve, "varve_compactor_samples_total") >= float64(requests*runawaySeries)
				})
			})

			varve.kill()
			start()
			step("queries", check)
		})
	}
}

// runawaySeries is the number of series in a request of sendRunaway.
const runawaySeries = 200

// sendRunaway sends new series until a request is refused, and returns the number of requests before that one. The
// value of a sample is the number of its request.
func sendRunaway(t *testing.T, s *server, valueBytes int, at time.Time) (accepted int) {
	random := rand.NewChaCha8([32]byte{})
	value := make([]byte, valueBytes/2)
	encoder := remotewrite.NewEncoder(remotewrite.Protocol1)
	for ; ; accepted++ {
		encoder.Reset()
		for range runawaySeries {
			_, _ = random.Read(value)
			encoder.Series(series.FromStrings("__name__", "runaway", "node", "n1", "session", hex.EncodeToString(value)))
			encoder.Sample(0, at.UnixMilli(), float64(accepted))
		}
		if code, text := s.post(remotewrite.Protocol1, encoder.Snappy()); code != http.StatusNoContent {
			require.Contains(t, text, "memory", strconv.Itoa(code))
			return accepted
		}
	}
}

// peakMemory returns the highest residentMemory of s during f.
func peakMemory(t *testing.T, s *server, f func()) (peak int) {
	stop, stopped := make(chan struct{}), make(chan struct{})
	defer func() { close(stop); <-stopped }()
	go func() {
		defer close(stopped)
		for {
			peak = max(peak, residentMemory(t, s))
			select {
			case <-stop:
				return
			case <-time.After(5 * time.Millisecond):
			}
		}
	}()
	f()
	return
}
