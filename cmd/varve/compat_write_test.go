package main

import (
	"archive/zip"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/rules"
)

var newFixture = flag.String("new-fixture", "", "write the fixtures of a release, such as v0.2.0, to "+fixtureDir)

var (
	fixtureModelEnd  = time.Date(2099, 11, 11, 0, 0, 0, 0, time.UTC) // GPU 0 stops here, two hours after GPU 1.
	fixtureMonthly   = time.Date(2099, 12, 1, 0, 0, 0, 0, time.UTC)  // Has a monthly block of two days.
	fixtureEstimated = time.Date(2100, 1, 20, 0, 0, 0, 0, time.UTC)  // Has only estimated aggregates.
	fixtureStagedDay = time.Date(2100, 2, 6, 0, 0, 0, 0, time.UTC)   // Its deduplication was interrupted.
	fixtureHADay     = time.Date(2100, 2, 7, 0, 0, 0, 0, time.UTC)   // Has both replicas, and a copy in two shards.
	fixtureOpenRange = time.Date(2100, 2, 9, 12, 0, 0, 0, time.UTC)  // Has disposable blocks.
)

// twoShards also makes the compactor write disposable copies and projections, which it omits for small blocks.
const twoShards = "--compactor.min-shards=2"

func skipUnlessWritingFixtures(t *testing.T) {
	if *newFixture == "" {
		t.Skip("needs -new-fixture")
	}
	host, err := os.Hostname()
	require.NoError(t, err)
	require.Equal(t, "fixture", host, "commits record the host name; see docs/reference/compatibility.md")
}

// writeArchive archives dir as the new fixture in destDir. It never replaces one.
func writeArchive(t *testing.T, dir, destDir string) {
	file, err := os.OpenFile(filepath.Join(destDir, *newFixture+".zip"), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o666)
	require.NoError(t, err)
	archive := zip.NewWriter(file)
	require.NoError(t, archive.AddFS(os.DirFS(dir)))
	require.NoError(t, archive.Close())
	require.NoError(t, file.Close())
}

// TestWriteFixture archives a data directory that later releases must be able to read. The expectations for its content
// are in compat_test.go and compat_kinds_test.go.
func TestWriteFixture(t *testing.T) {
	skipUnlessWritingFixtures(t)
	s := newStoppedSimulation(t, 0)
	s.writeFixturePredecessor()
	s.writeFixtureModel()
	s.writeFixtureHistory()
	s.writeFixtureLastDays()
	s.writeFixtureHead()
	s.writeFixturePendingWork()
	s.writeFixtureRules()
	s.writeFixtureDeletedTenant()
	s.writeFixtureWAL()
	s.stop()

	backup := t.TempDir() // The command refuses a destination in the data directory.
	s.mustBucket("backup", backup)
	require.NoError(t, os.Rename(backup, filepath.Join(s.dir, "backup")))
	writeArchive(t, s.dir, fixtureDir)
}

// writeFixturePredecessor completes the deletion of an earlier tenant of the same name.
func (s *simulation) writeFixturePredecessor() {
	s.setTime(simulationStart.Add(-10 * day))
	s.start()
	s.importSeries(pastSeries{"predecessor", fixtureDay, fixtureDay.Add(time.Hour)})
	s.mustAdmin("delete_tenant", url.Values{"tenant": {modelTenant}})
	// Pass the default undo window of 7 days.
	s.compactFor(8*day, day, day)
}

// writeFixtureModel leaves a ledger, a statement, checkpoints of the GPU model and a note.
func (s *simulation) writeFixtureModel() {
	prices := writeConfig(s.t, "- {from: 2000-01-01, price: 120}")
	s.serveFlags = append(slices.Clip(gpuModelFlags), "--capacity.prices-file="+prices)
	s.restart()
	// The team is billed for 60 minutes: its pod is named for 55, and the GPU stays busy.
	const gpu = `DCGM_FI_DEV_GPU_UTIL{UUID="a",gpu="0",Hostname="a",namespace=%q,pod=%[1]q}`
	from := fixtureMonth.Add(60 * time.Minute)
	to := fixtureMonth.Add(115 * time.Minute)
	s.importSeries(pastSeries{fmt.Sprintf(gpu, "a"), from, to}, pastSeries{fmt.Sprintf(gpu, ""), to, to.Add(time.Hour)})
	s.settle()
	_, err := s.client("billing", "close", "2099-10", "--force") // The second hour has no owner.
	require.NoError(s.t, err)

	evening := fixtureModelEnd.Add(-3 * time.Hour)
	s.importSeries(gpuSeries("0", evening, fixtureModelEnd), gpuSeries("1", evening, evening.Add(time.Hour)))
	s.settle()

	// With other settings, the ruler writes a note instead of correcting the ledger.
	s.serveFlags = append(s.serveFlags, "--gpu.team-labels=other")
	s.restart()
	s.importSeries(gpuSeries("2", from, to))
	s.settle()
}

// writeFixtureHistory leaves daily and monthly blocks, after retention and a deletion have been applied.
func (s *simulation) writeFixtureHistory() {
	s.serveFlags = nil
	s.restart()
	s.importFixtureDay()
	s.importFixtureEstimates()
	s.importSeries(pastSeries{"monthly", fixtureMonthly.Add(23 * time.Hour), fixtureMonthly.Add(25 * time.Hour)})
	s.rules = fixtureRetention()
	s.restart()
	s.deleteMatching("purged")
	s.compactFully()
}

// fixturePair returns the series of an HA pair on four nodes, with 60 samples each that begin a minute after start.
func fixturePair(start time.Time) []pastSeries {
	var pair []pastSeries
	for node := range 4 {
		for _, replica := range []string{"a", "b"} {
			name := fmt.Sprintf(`paired{node="n%d",prometheus_replica=%q}`, node, replica)
			pair = append(pair, pastSeries{name, start.Add(time.Minute), start.Add(61 * time.Minute)})
		}
	}
	return pair
}

// writeFixtureLastDays leaves HA replicas, blocks of two shards and disposable blocks.
func (s *simulation) writeFixtureLastDays() {
	s.serveFlags = []string{twoShards}
	s.restart()
	s.setTime(fixtureOpenRange.Add(2 * time.Hour))
	s.importSeries(fixturePair(fixtureHADay)...)
	s.sendSeries(fixturePair(fixtureOpenRange)...)
	s.flush()
	s.compactFor(4 * time.Hour)
	s.importSeries(fixturePair(fixtureStagedDay)...) // The compactor waits a while before it takes this up.
}

// writeFixturePendingWork leaves a deletion that can be undone, and staged shards.
func (s *simulation) writeFixturePendingWork() {
	s.mustAdmin("tsdb/delete_series", url.Values{
		"match[]": {"hidden"}, "end": {seconds(fixtureDay.Add(day).UnixMilli() - 1)},
	})

	// All writes fail from the block's manifest on, so its shards are uploaded but never published.
	crash := func() { s.bucket.crashAt.Store(1) }
	s.bucket.beforeManifest.Store(&crash)
	s.compactor.RunOnce(s.t.Context())
	s.restart()
}

// writeFixtureRules leaves a quarantined group, and one with a firing alert.
func (s *simulation) writeFixtureRules() {
	store := func(group string) {
		status, body := s.server.request(s.t, http.MethodPost, "/prometheus/config/v1/rules/team", group)
		require.Equal(s.t, http.StatusAccepted, status, body)
	}
	const crashing = "{name: crashing, interval: 10s, query_offset: 0s, rules: [{alert: Cold, expr: vector(1) < 0}]}"
	store(crashing)
	groups, err := rules.Parse("team", []byte("groups: ["+crashing+"]"), s.server.flags.ruleDefaults())
	require.NoError(s.t, err)
	id := modelTenant + "/" + filepath.Base(s.files("bucket/__varve__/rules/*/*.json")[0])
	// A ruler quarantines the group that the goroutine labels of a crash report name.
	const report = `goroutine 1 [running labels:{"rule_group": "%s %s"}]:` + "\n"
	s.server.ruler.Guard.ReportCrash(s.t.Context(), fmt.Appendf(nil, report, id, groups[0].Fingerprint()))

	store("{name: stored, interval: 10s, query_offset: 0s, rules: [{alert: Hot, expr: vector(95) > 90}]}")
	s.requireFixtureAlert()
}

// writeFixtureDeletedTenant leaves a second tenant, whose deletion is pending.
func (s *simulation) writeFixtureDeletedTenant() {
	dir := blocktest.Write(s.t, func(app storage.AppenderV2) {
		up := labels.FromStrings("__name__", "up")
		_, err := app.Append(0, up, 0, fixtureDay.UnixMilli(), 1, nil, nil, storage.AppendV2Options{})
		require.NoError(s.t, err)
	})
	env := cli.Env{Ctx: s.t.Context(), Stdout: io.Discard, Stderr: io.Discard, Now: s.readClock}
	require.NoError(s.t, run(env, []string{"import", filepath.Dir(dir), "--tenant=gone", "--storage.path=" + s.dir}))
	s.mustBucket("delete-tenant", "--tenant=gone")
}

// writeFixtureHead leaves samples in an uploaded TSDB block, a chunk file and the open chunks of a checkpoint.
func (s *simulation) writeFixtureHead() {
	s.setTime(fixtureEnd.Add(-40 * time.Minute))
	s.sendAged("recent", http.StatusNoContent, 256)
	s.sendRestartedCounter(250 * time.Minute)
	s.flush()
	// This is 69 days ago, far outside the out-of-order window. The rejection is recorded in too-old.json.
	s.sendAged("too_old", http.StatusBadRequest, 100_000)
	// These are at 22:50, 23:00, 23:10 and 23:49. Chunks end at each quarter of an hour, so the checkpoint moves the
	// first three samples to a chunk file, and keeps the last in an open chunk.
	s.sendAged("chunked", http.StatusNoContent, 100, 90, 80, 41)
	s.sendAged("chunked_hist", http.StatusNoContent, 100, 90, 80, 41)
	s.sendRestartedCounter(41 * time.Minute)
	s.sendSeries(pastSeries{`steady{zero="1"}`, fixtureEnd.Add(-100 * time.Minute), fixtureEnd.Add(-41 * time.Minute)})
	s.waitForFile(fixtureTenantDir + "/too-old.json")

	// The removal of the current checkpoint shows that the next one is complete.
	previous := slices.Max(s.files(fixtureHead + "/*.checkpoint"))
	s.setTime(fixtureEnd) // A checkpoint is overdue after 30 minutes; see the ingester's checkpointDue.
	require.Eventually(s.t, func() bool {
		_, err := os.Stat(previous)
		return os.IsNotExist(err)
	}, time.Minute, 10*time.Millisecond)
}

// sendRestartedCounter writes two rising samples. Only their start timestamps show that there is a reset between them.
func (s *simulation) sendRestartedCounter(age time.Duration) {
	at := fixtureEnd.Add(-age).UnixMilli()
	request := writev2.Request{
		Symbols: []string{"", "__name__", "restarted_total"},
		Timeseries: []writev2.TimeSeries{{
			LabelsRefs: []uint32{1, 2},
			Samples: []writev2.Sample{
				{StartTimestamp: at - 3000, Timestamp: at - 2000, Value: 1},
				{StartTimestamp: at - 1000, Timestamp: at, Value: 2},
			},
		}},
	}
	body, err := request.Marshal()
	require.NoError(s.t, err)
	status, text := s.server.requestWith(s.t, http.MethodPost, "/api/v1/write", string(snappy.Encode(nil, body)),
		"Content-Type", "application/x-protobuf;proto=io.prometheus.write.v2.Request")
	require.Equal(s.t, http.StatusNoContent, status, text)
}

// writeFixtureWAL leaves samples that are only in the WAL, because a shutdown writes no checkpoint.
func (s *simulation) writeFixtureWAL() {
	s.sendRestartedCounter(time.Minute)
	s.sendAged("recent", http.StatusNoContent, 4, 1)
	s.sendAged("recent", http.StatusNoContent, 2) // Out of order.
	s.sendAged("recent_hist", http.StatusNoContent, 4, 1)
}

func (s *simulation) waitForFile(pattern string) {
	require.Eventually(s.t, func() bool {
		files, _ := filepath.Glob(filepath.Join(s.dir, pattern))
		return len(files) > 0
	}, time.Minute, 10*time.Millisecond, pattern)
}

// sendAged writes a sample and an exemplar for each age, in minutes before fixtureEnd. The age is also their value.
// A metric whose name ends in _hist gets native histograms with that sum.
func (s *simulation) sendAged(metric string, wantStatus int, ages ...int) {
	ts := prompb.TimeSeries{Labels: []prompb.Label{{Name: "__name__", Value: metric}}}
	for _, age := range ages {
		at := fixtureEnd.Add(-time.Duration(age) * time.Minute).UnixMilli()
		if strings.HasSuffix(metric, "_hist") {
			h := tsdbutil.GenerateTestHistogram(0)
			h.Sum = float64(age)
			ts.Histograms = append(ts.Histograms, prompb.FromIntHistogram(at, h))
		} else {
			ts.Samples = append(ts.Samples, prompb.Sample{Timestamp: at, Value: float64(age)})
		}
		trace := []prompb.Label{{Name: "trace_id", Value: "abc"}}
		ts.Exemplars = append(ts.Exemplars, prompb.Exemplar{Labels: trace, Timestamp: at, Value: float64(age)})
	}
	request := prompb.WriteRequest{
		Timeseries: []prompb.TimeSeries{ts},
		Metadata:   []prompb.MetricMetadata{{MetricFamilyName: metric, Help: "Only on disk."}},
	}
	body, err := request.Marshal()
	require.NoError(s.t, err)
	resp := s.postWrite(body)
	require.Equal(s.t, wantStatus, resp.Code, resp.Body)
}

// importFixtureDay imports a sample for each minute, with values that take different encodings.
func (s *simulation) importFixtureDay() {
	dir := blocktest.Write(s.t, func(app storage.AppenderV2) {
		for i := range 1440 {
			at := fixtureDay.Add(time.Duration(i)*time.Minute + 30*time.Second).UnixMilli()
			for name, v := range map[string]float64{
				"decimal": float64(i%4) / 4, "double": float64(i) / 7, "requests_total": float64(i % 1000),
				"expired": float64(i), "hidden": 1, "purged": 1,
			} {
				_, err := app.Append(0, labels.FromStrings("__name__", name, "node", "n"), 0, at, v, nil, nil,
					storage.AppendV2Options{})
				require.NoError(s.t, err)
			}
			// Downsampling keeps the raw samples near the end of each interval; see downsample.Resolution.
			for n := int64(0); i == 59 && n < 6; n++ { // Boundary samples, in the last 30 seconds of an hour.
				_, err := app.Append(0, labels.FromStrings("__name__", "frequent"), 0, at+n*5000, float64(n), nil, nil,
					storage.AppendV2Options{})
				require.NoError(s.t, err)
			}
			for id := 0; i == 119 && id < 1000; id++ { // Enough series for a projection.
				_, err := app.Append(0, labels.FromStrings("__name__", "wide", "id", fmt.Sprint(id)), 0, at, float64(id), nil, nil,
					storage.AppendV2Options{})
				require.NoError(s.t, err)
			}
		}
	})
	env := cli.Env{Ctx: s.t.Context(), Stdout: io.Discard, Stderr: io.Discard, Now: s.readClock}
	require.NoError(s.t, run(env, append([]string{"import", filepath.Dir(dir), "--tenant=" + modelTenant}, s.flags()...)))
	s.importSeries(pastSeries{"hist", fixtureDay.Add(time.Hour), fixtureDay.Add(2 * time.Hour)})
}

// importFixtureEstimates imports a block that Thanos has downsampled to five minutes. Its series has the value i in
// minute i of the day.
func (s *simulation) importFixtureEstimates() {
	dir := blocktest.Write(s.t, func(app storage.AppenderV2) {
		for i := range 1440 {
			at := fixtureEstimated.Add(time.Duration(i)*time.Minute + 30*time.Second).UnixMilli()
			_, err := app.Append(0, labels.FromStrings("__name__", "estimated"), 0, at, float64(i), nil, nil,
				storage.AppendV2Options{})
			require.NoError(s.t, err)
		}
	})
	meta, err := bucket.ParseMeta(contentOf(s.t, dir, bucket.MetaFile))
	require.NoError(s.t, err)
	meta.Thanos.Downsample.Resolution = (5 * time.Minute).Milliseconds()
	content, err := json.Marshal(meta)
	require.NoError(s.t, err)
	require.NoError(s.t, os.WriteFile(filepath.Join(dir, bucket.MetaFile), content, 0o666))

	env := cli.Env{Ctx: s.t.Context(), Stdout: io.Discard, Stderr: io.Discard, Now: s.readClock}
	require.NoError(s.t, run(env, append([]string{"import", filepath.Dir(dir), "--tenant=" + modelTenant}, s.flags()...)))
}
