package main

import (
	"archive/zip"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/tsdb/wlog"
	"github.com/prometheus/prometheus/util/compression"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/ingester"
)

// completeFixture and remoteFixture together have every kind of object and file that release 0.1.0 reads back.
const completeFixture = fixtureDir + "/v0.1.0.zip"

// dictionaryFixture was written like completeFixture, but its manifests have version 3.
const dictionaryFixture = fixtureDir + "/v0.1.0-manifest3.zip"

// format3Fixture has a data directory of format 3, model checkpoints of version 4, and a day of estimated aggregates.
const format3Fixture = fixtureDir + "/v0.1.0-format3.zip"

// bucket2Fixture was written like format3Fixture, but its bucket and its backup have format 2.
const bucket2Fixture = fixtureDir + "/v0.1.0-bucket2.zip"

// format4Fixture has a data directory of format 4, with steady chunks and the state of encoders.
const format4Fixture = fixtureDir + "/v0.1.0-format4.zip"

// ed586fefFixture has the formats of format4Fixture, as the released commit ed586fef wrote them.
const ed586fefFixture = fixtureDir + "/v0.1.0-ed586fef.zip"

// Directories in completeFixture.
const (
	fixtureBlocks    = "bucket/__varve__/blocks/" + modelTenant
	fixtureTenantDir = "ingester/" + modelTenant
	fixtureHead      = fixtureTenantDir + "/head"
)

func TestFixturesAreUnchanged(t *testing.T) {
	t.Parallel()
	want := map[string]string{
		completeFixture:   "fddb1d9fda0cd4ffd4491b798142d7bc76752b1288cbcd83a6d5a69da9df88c5",
		dictionaryFixture: "a424a9e5435f5e7ab9fa3be6b6a534f18bae8b20e8c38aecf3d76677385a02ca",
		format3Fixture:    "da2a359ab1c1ac0ea65960cd4db9bb8fd647bdacd2ec8326c5585ef19a8214ca",
		bucket2Fixture:    "fd8537e0596ae8f0d96b84b61d7dbaf511a82624ee74d3efc13cb91dbe524a6d",
		format4Fixture:    "0b2384b44878acc120b2b931c1a178ac9f76a51c3d552da25ad967337866fb6f",
		ed586fefFixture:   "83381ad3c312f29bdf854660ff4d45fc3a16c596863d2279902ae6a6c3ae2914",
		remoteFixture:     "3632872d796d64dda07142d68f4131a2ee6f023188311b5956e9e46264b41dc8",
	}
	got := map[string]string{}
	for _, pattern := range []string{"/*.zip", "/*/*.zip"} {
		files, err := filepath.Glob(fixtureDir + pattern)
		require.NoError(t, err)
		for _, file := range files {
			got[file] = fmt.Sprintf("%x", sha256.Sum256(contentOf(t, file)))
		}
	}
	require.Equal(t, want, got, "never regenerate an archive: add a new one, and its checksum")
}

func TestFixturesHaveEveryKind(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ name, archive, pattern string }{
		{"installation of a bucket", completeFixture, "bucket/__varve__/installation.json"},
		{"write probe", completeFixture, "bucket/__varve__/probe"},
		{"late samples", completeFixture, "bucket/__varve__/late/*/*.json"},
		{"rule group", completeFixture, "bucket/__varve__/rules/*/*.json"},
		{"ruler checkpoint", completeFixture, "bucket/__varve__/ruler/*/[0-9a-f]*.json"},
		{"ruler notes", completeFixture, "bucket/__varve__/ruler/*/notes.json"},
		{"quarantine record", completeFixture, "bucket/__varve__/quarantine/*/*.json"},
		{"statement", completeFixture, "bucket/__varve__/statements/*/000001.json.gz"},
		{"statement copy", completeFixture, "bucket/__varve__/statements/*/000001.copy.json.gz"},
		{"deleted tenant", completeFixture, "bucket/__varve__/blocks/gone/catalog/*/*.json.gz"},
		{"commit", completeFixture, fixtureBlocks + "/catalog/*/000000000001.json.gz"},
		{"commit with a base", completeFixture, fixtureBlocks + "/catalog/*/000000000050.json.gz"},
		{"two-hour manifest", completeFixture, fixtureBlocks + "/manifests/2100-02-09T20-*.json"},
		{"daily manifest", completeFixture, fixtureBlocks + "/manifests/2100-01-10-*.json"},
		{"5m manifest", completeFixture, fixtureBlocks + "/downsampled/2100-01-10-5m-*.json"},
		{"1h manifest", completeFixture, fixtureBlocks + "/downsampled/2100-01-10-1h-*.json"},
		{"monthly manifest", completeFixture, fixtureBlocks + "/downsampled/*-1h-month-*.json"},
		{"disposable raw manifest", completeFixture, fixtureBlocks + "/manifests/*-disposable-*.json"},
		{"disposable 5m manifest", completeFixture, fixtureBlocks + "/downsampled/*-5m-disposable-*.json"},
		{"manifest copy", completeFixture, fixtureBlocks + "/backup/*/*.json.gz"},
		{"staged shard", completeFixture, fixtureBlocks + "/staged/*/1"},
		{"series table", completeFixture, fixtureBlocks + "/resolution=raw/series/*/*"},
		{"doubles", completeFixture, fixtureBlocks + "/resolution=raw/samples/type=double/*/*"},
		{"decimals", completeFixture, fixtureBlocks + "/resolution=raw/samples/type=fixed16.2/*/*"},
		{"start timestamps", completeFixture, fixtureBlocks + "/resolution=raw/*/type=*_start/*/*"},
		{"histograms", completeFixture, fixtureBlocks + "/resolution=raw/histograms/*/*"},
		{"uncompacted samples", completeFixture, fixtureBlocks + "/resolution=raw/uncompacted_samples/*/*/*"},
		{"replica samples", completeFixture, fixtureBlocks + "/resolution=raw/replica_samples/*/*/*"},
		{"disposable samples", completeFixture, fixtureBlocks + "/resolution=raw/disposable_samples/*/*/*"},
		{"aggregates", completeFixture, fixtureBlocks + "/resolution=5m/aggregates/type=double/*/*"},
		{"monotonic aggregates", completeFixture, fixtureBlocks + "/resolution=5m/aggregates/*_monotonic/*/*"},
		{"monthly aggregates", completeFixture, fixtureBlocks + "/resolution=1h/aggregates/*/period=2099-12/*"},
		{"boundary samples", completeFixture, fixtureBlocks + "/resolution=1h/boundary_samples/*/period=2100-01-10/*"},
		{"distributions", completeFixture, fixtureBlocks + "/resolution=1h/distributions/*/*/*"},
		{"downsampled histograms", completeFixture, fixtureBlocks + "/resolution=1h/histograms/*/*"},
		{"projection", completeFixture, fixtureBlocks + "/resolution=5m/projection/*/*"},
		{"disposable projection", completeFixture, fixtureBlocks + "/resolution=5m/disposable_projection/*/*"},
		{"backup record", completeFixture, "backup/__varve__/backups/*.json"},
		{"installation of a disk", completeFixture, "installation.json"},
		{"last commit seen", completeFixture, "catalog/*.json"},
		{"trusted time", completeFixture, "ingester/clock~"},
		{"head marker", completeFixture, fixtureTenantDir + "/has-head"},
		{"TSDB block", completeFixture, fixtureTenantDir + "/*/meta.json"},
		{"tenant generation", completeFixture, fixtureTenantDir + "/generation.json"},
		{"metric metadata", completeFixture, fixtureTenantDir + "/metadata.jsonl"},
		{"upload state", completeFixture, fixtureTenantDir + "/shipped.json"},
		{"exemplars", completeFixture, fixtureTenantDir + "/exemplars/*"},
		{"rejected samples", completeFixture, fixtureTenantDir + "/too-old.json"},
		{"head checkpoint", completeFixture, fixtureHead + "/*.checkpoint"},
		{"head checkpoint copy", completeFixture, fixtureHead + "/*.checkpoint-copy"},
		{"chunk file", completeFixture, fixtureHead + "/*.chunks"},
		{"WAL", completeFixture, fixtureHead + "/*.wal/*"},
		{"series log", completeFixture, fixtureHead + "/*.series/*"},
		{"WAL summary", completeFixture, fixtureHead + "/*.committed"},
		{"WAL continuation", completeFixture, fixtureHead + "/*.continued"},

		{"standalone record on disk", remoteFixture, "single/standalone.json"},
		{"range cache index", remoteFixture, "single/querier/range-cache/index"},
		{"range cache segments", remoteFixture, "single/querier/range-cache/segments"},
		{"standalone record in a bucket", remoteFixture, "single-bucket/__varve__/standalone.json"},
		{"origin of a restore", remoteFixture, "single-bucket/__varve__/restored-from.json"},
		{"heartbeat", remoteFixture, "single-bucket/__varve__/heartbeats/*.json"},
		{"change marker of a tenant", remoteFixture, "single-bucket/__varve__/changes/blocks/*"},
		{"registration", remoteFixture, "member/registered"},
		{"announced slots", remoteFixture, "member/announced-slots"},
		{"registry entry", remoteFixture, "member-bucket/__varve__/ingesters/*.d/*.json"},
		{"change marker of the registry", remoteFixture, "member-bucket/__varve__/changes/ingesters"},
		{"queued gap", remoteFixture, "records/__varve__/late/*/*.json"},
		{"bucket identity", remoteFixture, "records/.varve-bucket"},
		{"boot marker", remoteFixture, "records/boot-id"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			archive, err := zip.OpenReader(tc.archive)
			require.NoError(t, err)
			defer archive.Close()
			files, err := fs.Glob(archive, tc.pattern)
			require.NoError(t, err)
			require.NotEmpty(t, files)
		})
	}
}

func contentOf(t *testing.T, path ...string) []byte {
	content, err := os.ReadFile(filepath.Join(path...))
	require.NoError(t, err)
	return content
}

// files returns the paths in the data directory that match pattern. There must be some.
func (s *simulation) files(pattern string) []string {
	files, err := filepath.Glob(filepath.Join(s.dir, pattern))
	require.NoError(s.t, err)
	require.NotEmpty(s.t, files, pattern)
	return files
}

func (s *simulation) removeFiles(pattern string) {
	for _, file := range s.files(pattern) {
		require.NoError(s.t, os.RemoveAll(file))
	}
}

func (s *simulation) mustBucket(args ...string) {
	out, err := s.catalogCommand(args...)
	require.NoError(s.t, err, out)
}

func (s *simulation) mustGet(path string) string {
	status, body := s.server.request(s.t, http.MethodGet, path, "")
	require.Equal(s.t, http.StatusOK, status, body)
	return body
}

// TestFixtureContent checks the kinds that TestReadsFixtures does not, because the oldest fixture lacks them.
// The expected values follow from TestWriteFixture in compat_write_test.go.
func TestFixtureContent(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name  string
		check func(*simulation) // The server has yet to be started.
	}{
		{"ingester", checkFixtureIngester},
		{"TSDB block", checkFixtureTSDBBlock},
		{"trusted time", checkFixtureClock},
		{"series log", checkFixtureSeriesLog},
		{"copies of lost files", checkFixtureCopies},
		{"last commit seen", checkFixtureLastCommit},
		{"start timestamps", checkFixtureStartTimestamps},
		{"blocks", checkFixtureBlocks},
		{"disposable blocks", checkFixtureDisposable},
		{"disposable projections", checkFixtureDisposableProjection},
		{"staged shards", checkFixtureStaged},
		{"deleted tenants", checkFixtureDeletedTenants},
		{"notes and quarantine", checkFixtureRuler},
		{"checkpoint of the GPU model", checkFixtureModel},
	} {
		t.Run(tc.name, func(t *testing.T) { tc.check(openFixture(t, completeFixture)) })
	}
}

// TestFixtureManifests repeats the checks of TestFixtureContent that depend on the version of the manifests.
func TestFixtureManifests(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name  string
		check func(*simulation)
	}{
		{"copies of lost files", checkFixtureCopies},
		{"blocks", checkFixtureBlocks},
		{"disposable blocks", checkFixtureDisposable},
		{"disposable projections", checkFixtureDisposableProjection},
		{"staged shards", checkFixtureStaged},
	} {
		t.Run(tc.name, func(t *testing.T) {
			s := openFixture(t, dictionaryFixture)
			for _, file := range s.files(fixtureBlocks + "/*/*.json") {
				require.Contains(t, string(contentOf(t, file)), `{"version":3,`)
			}
			tc.check(s)
		})
	}
}

// TestFixtureFormat3 checks what format3Fixture has that the earlier archives lack, or have in another form.
func TestFixtureFormat3(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name  string
		check func(*simulation)
	}{
		{"ingester", checkFixtureIngester},
		{"trusted time", checkFixtureClock},
		{"checkpoint of the GPU model", checkFixtureModel},
		{"estimated aggregates", checkFixtureEstimates},
	} {
		t.Run(tc.name, func(t *testing.T) { tc.check(openFixture(t, format3Fixture)) })
	}
}

// checkFixtureEstimates checks the day of importFixtureEstimates, whose values are 0 to 1439.
func checkFixtureEstimates(s *simulation) {
	s.start()
	require.Equal(s.t, "1036080", s.values("sum_over_time(estimated[1d])", fixtureEstimated.Add(day)))
	listing := s.loadListing()
	hasEstimates := func(m *block.Manifest) bool { return m.From == fixtureEstimated.UnixMilli() && len(m.Estimated) > 0 }
	require.True(s.t, slices.ContainsFunc(listing.Downsampled, hasEstimates))
	require.True(s.t, slices.ContainsFunc(listing.Raw, func(m *block.Manifest) bool { return m.ImportedAt > 0 }))
}

// requireFixtureHead checks the samples of writeFixtureHead and writeFixtureWAL. Each value is the sample's age in
// minutes: 311 is 100+90+80+41, 7 is 4+2+1, and 5 is 4+1.
func (s *simulation) requireFixtureHead() {
	require.Equal(s.t, "311", s.values("sum_over_time(chunked[2h])", fixtureEnd))
	require.Equal(s.t, "311", s.values("histogram_sum(sum_over_time(chunked_hist[2h]))", fixtureEnd))
	require.Equal(s.t, "7", s.values("sum_over_time(recent[10m])", fixtureEnd))
	require.Equal(s.t, "5", s.values("histogram_sum(sum_over_time(recent_hist[10m]))", fixtureEnd))
}

func checkFixtureIngester(s *simulation) {
	s.serveFlags = []string{"--ingester.maintenance-interval=1h"} // It would cut and upload new blocks.
	s.start()
	s.requireFixtureHead()
	require.Empty(s.t, s.server.lostRanges())
	require.Contains(s.t, s.mustGet("/api/v1/query_exemplars?query=chunked"), `{"trace_id":"abc"},"value":"90"`)

	rejected := fixtureEnd.Add(-100_000 * time.Minute).UnixMilli() // The fixture's sample of too_old.
	want := ingester.Tally{Samples: 1, MinTime: rejected, MaxTime: rejected}
	require.Equal(s.t, want, s.server.ingester.TooOld(modelTenant).Tally)

	// Only shipped.json says that the blocks need no upload.
	metrics := s.mustGet("/metrics")
	require.Contains(s.t, metrics, `varve_ingester_local_blocks{tenant="anonymous"} 1`)
	require.Contains(s.t, metrics, "varve_ingester_blocks_pending_upload 0")
	require.Contains(s.t, metrics, "varve_ingester_shipper_uploads_total 0")
}

func checkFixtureTSDBBlock(s *simulation) {
	// With a new bucket, the sample can only come from the disk.
	s.removeFiles("bucket")
	s.removeFiles("catalog")
	s.removeFiles("installation.json")
	s.removeFiles(fixtureTenantDir + "/shipped.json")
	s.start()
	// The value is the sample's age in minutes; see sendAged.
	require.Equal(s.t, "256", s.values("sum_over_time(recent[1h] offset 4h)", fixtureEnd))
}

func checkFixtureClock(s *simulation) {
	// The clock jumps by 30 days, which the saved time reveals. The out-of-order window of 7 days thus still counts
	// from about fixtureEnd, despite a newer sample. The ages below are in minutes before fixtureEnd.
	s.setTime(fixtureEnd.Add(30 * day))
	s.start()
	s.sendSeries(pastSeries{"ahead", s.now.Add(-time.Minute), s.now})
	s.sendAged("behind", http.StatusNoContent, 1)
	s.sendAged("behind", http.StatusBadRequest, 8*24*60)
}

// checkFixtureSeriesLog rewrites the last WAL without the records that define its series.
func checkFixtureSeriesLog(s *simulation) {
	dir := slices.Max(s.files(fixtureHead + "/*.wal"))
	records := logRecords(s.t, dir)
	definitions := logRecords(s.t, strings.TrimSuffix(dir, ".wal")+".series")
	require.NotEmpty(s.t, definitions)
	require.Subset(s.t, records, definitions)

	require.NoError(s.t, os.RemoveAll(dir))
	wal, err := wlog.New(nil, nil, dir, compression.None)
	require.NoError(s.t, err)
	for _, record := range records {
		if !slices.Contains(definitions, record) {
			require.NoError(s.t, wal.Log([]byte(record)))
		}
	}
	require.NoError(s.t, wal.Close())
	s.start()
	s.requireFixtureHead()
}

func logRecords(t *testing.T, dir string) []string {
	segments, err := wlog.NewSegmentsReader(dir)
	require.NoError(t, err)
	defer segments.Close()
	var records []string
	reader := wlog.NewReader(segments)
	for reader.Next() {
		records = append(records, string(reader.Record()))
	}
	require.NoError(t, reader.Err())
	return records
}

func checkFixtureCopies(s *simulation) {
	s.removeFiles(fixtureHead + "/*.checkpoint")
	s.removeFiles(fixtureBlocks + "/manifests/*")
	s.removeFiles(fixtureBlocks + "/downsampled/*")
	s.removeFiles("bucket/__varve__/statements/*/000001.json.gz")
	s.start()
	s.requireFixtureHead()
	s.requireFixtureBucket()
}

func checkFixtureLastCommit(s *simulation) {
	s.removeFiles(fixtureBlocks) // Only the disk knows that the tenant had a catalog.
	_, err := s.catalogCommand("log", "--tenant="+modelTenant)
	require.ErrorIs(s.t, err, catalog.ErrDamaged)
}

func checkFixtureStartTimestamps(s *simulation) {
	// The counter only rises, so only its start timestamps show the reset; see sendRestartedCounter.
	const resets = "resets(restarted_total[1m])"
	s.serveFlags = []string{"--query.start-timestamps"}
	s.start()
	require.Equal(s.t, "1", s.values(resets, fixtureEnd.Add(-time.Minute)), "in the WAL")
	require.Equal(s.t, "1", s.values(resets, fixtureEnd.Add(-41*time.Minute)), "in the checkpoint")
	s.stop()
	s.removeFiles("ingester")
	s.start()
	require.Equal(s.t, "1", s.values(resets, fixtureEnd.Add(-250*time.Minute)), "in the bucket")
}

func checkFixtureBlocks(s *simulation) {
	// Queries must not fall back to raw samples.
	s.removeFiles(fixtureBlocks + "/resolution=raw/samples/*/period=2099-12-*")
	s.removeFiles(fixtureBlocks + "/resolution=5m/aggregates/*/period=2099-12-*")
	s.removeFiles(fixtureBlocks + "/resolution=raw/samples/*/period=2100-01-10")
	s.removeFiles(fixtureBlocks + "/resolution=raw/histograms/period=2100-01-10")
	s.start()
	// monthly has a sample per minute for two hours, and hist for one. decimal cycles through 0, 0.25, 0.5 and 0.75.
	require.Equal(s.t, "120", s.values("count_over_time(monthly[2d])", fixtureMonthly.Add(2*day)))
	// 40d exceeds the 35 days of plan.MaxSampleDays, so the planner chooses distributions over raw samples.
	require.Equal(s.t, "0.5", s.values("quantile_over_time(0.6, decimal[40d])", fixtureDay.Add(day)))
	require.Equal(s.t, "60", s.values("count_over_time(hist[1d])", fixtureDay.Add(day)))
	// frequent has the values 0 to 5, every 5s from 00:59:30. The range begins after 00:59:45, so it takes the boundary
	// sample 4, and the 5 that the aggregate holds as its last value.
	require.Equal(s.t, "9", s.values("sum_over_time(frequent[23h15s])", fixtureDay.Add(day)))

	// Each of two HA replicas has 60 samples from each of four nodes.
	const count = "sum(count_over_time(paired[1d]))"
	s.requireValues("240", count, fixtureHADay.Add(day))
	require.Equal(s.t, "480", s.values(count, fixtureHADay.Add(day), "dedup", "false"))
}

func checkFixtureDisposable(s *simulation) {
	// Queries must not fall back to the originals.
	s.removeFiles(fixtureBlocks + "/resolution=raw/uncompacted_samples")
	s.start()
	// After deduplication, each of four nodes has one sample per minute.
	require.Equal(s.t, "120", s.values("sum(count_over_time(paired[30m]))", fixtureOpenRange.Add(time.Hour)))
}

func checkFixtureDisposableProjection(s *simulation) {
	s.start()
	params := url.Values{
		"query": {"count(paired)"},
		"start": {fixtureOpenRange.Add(-12 * time.Hour).Format(time.RFC3339)},
		"end":   {fixtureOpenRange.Add(4 * time.Hour).Format(time.RFC3339)},
		"step":  {"1h"},
	}
	want := fmt.Sprintf(`"values":[[%d,"4"]]`, fixtureOpenRange.Add(time.Hour).Unix())
	require.Contains(s.t, s.mustGet("/api/v1/query_range?"+params.Encode()), want)
	metrics := s.mustGet("/metrics")
	require.Regexp(s.t, `varve_query_scans_total{source="projection"} [1-9]`, metrics)
	require.Contains(s.t, metrics, "varve_query_unreadable_projections_total 0")
}

// checkFixtureStaged checks that the compactor publishes the staged files instead of writing new ones.
func checkFixtureStaged(s *simulation) {
	staged := s.files(fixtureBlocks + "/resolution=raw/samples/*/period=2100-02-06/*")
	s.serveFlags = []string{twoShards}
	s.start()
	s.compact()
	var live []string
	for _, m := range s.loadListing().Raw {
		for _, name := range m.Objects(modelTenant) {
			live = append(live, filepath.Join(s.dir, "bucket", name))
		}
	}
	require.Subset(s.t, live, staged)
	s.requireValues("240", "sum(count_over_time(paired[1d]))", fixtureStagedDay.Add(day))
}

func checkFixtureDeletedTenants(s *simulation) {
	s.start()
	status, body := s.server.send(s.t, http.MethodGet, "/api/v1/query?query=up", "X-Scope-OrgID", "gone")
	require.Equal(s.t, http.StatusGone, status, body)

	s.requireValues("", "count_over_time(predecessor[1d])", fixtureDay.Add(day))
	generation := s.loadListing().Version.TenantGeneration()
	require.NotZero(s.t, generation)
	stored := contentOf(s.t, s.dir, fixtureTenantDir, "generation.json")
	require.JSONEq(s.t, fmt.Sprintf("%q", generation), string(stored))
}

func checkFixtureRuler(s *simulation) {
	s.start()
	require.Regexp(s.t, "from 2099-10-01.*recorded with other sources or settings", s.doctor())
	require.Eventually(s.t, func() bool {
		s.setTime(s.now.Add(time.Second))
		return strings.Contains(s.mustGet("/api/v1/rules"), "it crashed a ruler that restarted at 2100-02-10T00:30")
	}, time.Minute, 50*time.Millisecond)
}

// checkFixtureModel computes the next day. Only the checkpoint says since when the second GPU has been missing.
func checkFixtureModel(s *simulation) {
	s.removeFiles("bucket/__varve__/late")
	s.serveFlags = gpuModelFlags
	s.start()
	const missingSince = `max(varve:gpu_model_checkpoint{record="missing",uuid="1"})`
	// GPU 1 stopped two hours before fixtureModelEnd, and its last sample is a minute older still.
	want := fmt.Sprint(fixtureModelEnd.Add(-121 * time.Minute).Unix())
	end := fixtureModelEnd.Add(3 * time.Hour)
	require.Equal(s.t, want, s.values(missingSince, fixtureModelEnd))
	require.Empty(s.t, s.values(missingSince, end))

	s.importSeries(gpuSeries("0", fixtureModelEnd, end))
	s.settle()
	require.Equal(s.t, want, s.values(missingSince, end))
}

// TestFixtureRevealsLoss checks the files whose only purpose is to show that others are missing.
func TestFixtureRevealsLoss(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name    string
		removed string // A pattern in the head's directory.
	}{
		{"head marker", "."},
		{"WAL summary", "*.wal/*"},
		{"WAL continuation", "00000011.*"}, // All files of the last WAL.
	} {
		t.Run(tc.name, func(t *testing.T) {
			s := openFixture(t, completeFixture)
			s.removeFiles(filepath.Join(fixtureHead, tc.removed))
			s.start()
			require.NotEmpty(t, s.server.lostRanges())
		})
	}
}
