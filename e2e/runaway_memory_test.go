package e2e

import (
	"encoding/hex"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/url"
	"path/filepath"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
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

// A day of a runaway label is compacted, loses an unrelated series, expires, takes late samples and is erased. Each
// step stays within the memory limit.
func TestRunawayDayStaysWithinMemoryLimit(t *testing.T) {
	skipIfShort(t)
	for _, c := range []struct {
		limitMiB int
		flood    buildtest.Runaway
	}{
		{128, buildtest.Runaway{Series: 320_000, ValueBytes: 32}},
		{512, buildtest.Runaway{Series: 56_000, ValueBytes: 8000}},
		{512, buildtest.Runaway{Series: 1_600_000, ValueBytes: 32}},
	} {
		t.Run(fmt.Sprint(c.flood.Series, " series"), func(t *testing.T) {
			d := newRunawayDay(t, c.limitMiB)
			c.flood.Upload(t, d.bucket, tenant.Default, d.start)
			d.upload(d.start, "secret", 1)
			flood := int64(c.flood.Series) * buildtest.RunawaySamples

			d.serve()
			d.await("compaction", func(raw, _ int64) bool { return raw == flood+1 })
			d.step("dry run", func() { require.Equal(t, c.flood.Series, d.dryRun("runaway")) })
			d.delete("secret")
			d.await("erasure of another series", func(raw, hourly int64) bool { return raw == flood && hourly == flood })

			const rule = `--retention={__name__="runaway"} raw 1d, downsampled forever`
			d.serve(rule)
			d.await("expiry", func(raw, hourly int64) bool { return raw == 0 && hourly == flood })
			d.step("dry run of aggregates", func() { require.Equal(t, c.flood.Series, d.dryRun("runaway")) })

			d.varve.kill()
			d.upload(d.start, "late", 1000)
			d.serve(rule, "--clock-skew=25h") // A small merge waits for a day.
			d.await("late samples", func(raw, hourly int64) bool { return raw == 1000 && hourly == flood+1000 })
			d.delete("runaway")
			d.await("erasure", func(raw, hourly int64) bool { return raw == 1000 && hourly == 1000 })
		})
	}
}

// runawayDay is the first day of a month that has ended, and the server that maintains it.
type runawayDay struct {
	t        *testing.T
	start    time.Time
	dir      string
	bucket   *bucket.Client
	limitMiB int
	varve    *server
}

func newRunawayDay(t *testing.T, limitMiB int) *runawayDay {
	month := block.MonthRange(time.Now().Add(-40 * oneDay).UnixMilli())
	d := &runawayDay{t: t, start: time.UnixMilli(month.From), dir: t.TempDir(), limitMiB: limitMiB}
	d.serve() // It creates the bucket.
	d.varve.interrupt()
	var err error
	d.bucket, err = bucket.OpenDir(filepath.Join(d.dir, "bucket"))
	require.NoError(t, err)
	d.upload(d.start.Add(oneDay), "next_day", 1) // A month of one day gets no monthly block.
	return d
}

// serve starts or restarts the server.
func (d *runawayDay) serve(args ...string) {
	if d.varve != nil && !d.varve.exited() {
		d.varve.kill()
	}
	d.varve = startVarve(d.t, d.dir, slices.Concat(args, []string{
		fmt.Sprintf("--memory.limit=%dMiB", d.limitMiB), "--web.enable-admin-api", shortUndoWindow,
		"--compactor.interval=1s", "--compactor.wait-period=1ms",
	})...)
}

// upload adds one series with a sample in each second.
func (d *runawayDay) upload(day time.Time, metric string, samples int) {
	buildtest.Upload(d.t, d.bucket, tenant.Default, blocktest.Write(d.t, func(app storage.AppenderV2) {
		for i := range samples {
			at := day.Add(time.Duration(1+i) * time.Second).UnixMilli()
			_, err := app.Append(0, labels.FromStrings("__name__", metric), 0, at, 1, nil, nil, storage.AppendV2Options{})
			require.NoError(d.t, err)
		}
	}))
}

func (d *runawayDay) step(name string, f func()) {
	start := time.Now()
	peak := peakMemory(d.t, d.varve, f)
	d.t.Logf("%s: %d MiB, %s", name, peak>>20, time.Since(start).Round(time.Second))
	require.Less(d.t, peak, d.limitMiB<<20, name)
}

// await waits until the day has one raw block and is part of a monthly block, and done accepts their stored samples.
func (d *runawayDay) await(name string, done func(raw, hourly int64) bool) {
	d.step(name, func() {
		waitFor(d.t, name+" is done", func() bool {
			d.varve.requireRunning()
			require.Zero(d.t, metricValue(d.t, d.varve, "varve_compactor_failures_total"))
			listing, err := catalogtest.Load(d.t.Context(), d.bucket, tenant.Default)
			require.NoError(d.t, err)
			raw := catalog.Live(listing.Raw)
			month := slices.IndexFunc(listing.Downsampled, (*block.Manifest).IsPartOfMonth)
			if len(raw) != 2 || month < 0 {
				return false
			}
			return done(raw[0].Samples, listing.Downsampled[month].WholeBlock().Samples-1) // Without the next day.
		})
	})
}

func (d *runawayDay) postDeletion(form url.Values) (body []byte) {
	resp, err := http.PostForm(d.varve.url+"/api/v1/admin/tsdb/delete_series", form)
	require.NoError(d.t, err)
	defer resp.Body.Close()
	body, err = io.ReadAll(resp.Body)
	require.NoError(d.t, err)
	require.Less(d.t, resp.StatusCode, 300, "%.500s", body)
	return body
}

func (d *runawayDay) delete(selector string) { d.postDeletion(url.Values{"match[]": {selector}}) }

// dryRun returns the number of series that a deletion would remove.
func (d *runawayDay) dryRun(selector string) int {
	var resp struct{ Data struct{ SeriesCount int } }
	mustUnmarshal(d.t, d.postDeletion(url.Values{"match[]": {selector}, "dry_run": {"true"}}), &resp)
	return resp.Data.SeriesCount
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
