package main

import (
	"archive/zip"
	"compress/gzip"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/format"
)

// A fixture is a data directory, including its bucket, as a release has left it. All later releases must read it, so
// never change or regenerate one. See docs/reference/compatibility.md.
const fixtureDir = "testdata/compat"

const (
	// oldWALFixture has format 1, and samples in its WAL.
	oldWALFixture = fixtureDir + "/v0.1.zip"
	// emptiedTenantFixture is its tenant's directory after a build of format 1 has emptied the WAL by the documented
	// steps. It has the original shipped.json, because the fixture's bucket lacks the resulting blocks.
	emptiedTenantFixture = fixtureDir + "/emptied/v0.1.zip"
)

var newFixture = flag.String("new-fixture", "", "write a fixture for this release, such as v0.2, to "+fixtureDir)

var (
	fixtureMonth = time.Date(2099, 10, 1, 0, 0, 0, 0, time.UTC) // Has a ledger, and is closed.
	fixtureDay   = time.Date(2100, 1, 10, 0, 0, 0, 0, time.UTC) // Has compacted samples.
	fixtureEnd   = time.Date(2100, 2, 10, 0, 30, 0, 0, time.UTC)
)

func fixtureRetention() []modelRule { return []modelRule{{selector("expired"), day, 1000 * day}} }

func TestWriteFixture(t *testing.T) {
	if *newFixture == "" {
		t.Skip("needs -new-fixture")
	}
	s := newSimulation(t, 0, append(slices.Clip(gpuModelFlags),
		"--capacity.prices-file="+writeConfig(t, "- {from: 2000-01-01, price: 120}"))...)
	// The team is billed for 60 minutes: its pod is named for 55, and the GPU stays busy.
	const gpu = `DCGM_FI_DEV_GPU_UTIL{UUID="a",gpu="0",Hostname="a",namespace=%q,pod=%[1]q}`
	from, to := fixtureMonth.Add(60*time.Minute), fixtureMonth.Add(115*time.Minute)
	s.importSeries(pastSeries{fmt.Sprintf(gpu, "a"), from, to}, pastSeries{fmt.Sprintf(gpu, ""), to, to.Add(time.Hour)})
	s.settle()
	_, err := s.client("billing", "close", "2099-10")
	require.NoError(t, err)

	s.serveFlags = nil
	s.restart()
	s.importFixtureDay()
	s.rules = fixtureRetention()
	s.restart()
	s.deleteMatching("purged")
	s.compactFully()
	s.setTime(fixtureEnd)
	s.compact()
	s.deleteMatching("hidden")

	status, body := s.server.request(t, http.MethodPost, "/prometheus/config/v1/rules/team",
		"{name: stored, interval: 10s, query_offset: 0s, rules: [{alert: Hot, expr: vector(95) > 90}]}")
	require.Equal(t, http.StatusAccepted, status, body)
	s.requireFixtureAlert()
	for _, age := range []time.Duration{256, 4, 1, 2} { // The last sample is out of order.
		request, err := (&prompb.WriteRequest{
			Timeseries: []prompb.TimeSeries{{
				Labels:  []prompb.Label{{Name: "__name__", Value: "recent"}},
				Samples: []prompb.Sample{{Timestamp: fixtureEnd.Add(-age * time.Minute).UnixMilli(), Value: float64(age)}},
			}},
			Metadata: []prompb.MetricMetadata{{MetricFamilyName: "recent", Help: "Only on disk."}},
		}).Marshal()
		require.NoError(t, err)
		require.Equal(t, http.StatusNoContent, s.postWrite(request).Code)
		if age == 256 { // This leaves an uploaded TSDB block on the disk.
			require.NoError(t, s.server.ingester.Flush(t.Context()))
		}
	}
	s.stop()
	backup := t.TempDir() // The command refuses a destination in the data directory.
	out, err := s.catalogCommand("backup", backup)
	require.NoError(t, err, out)
	require.NoError(t, os.Rename(backup, filepath.Join(s.dir, "backup")))

	require.NoError(t, os.RemoveAll(filepath.Join(s.dir, "querier"))) // A cache would hide the bucket.
	file, err := os.OpenFile(filepath.Join(fixtureDir, *newFixture+".zip"), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o666)
	require.NoError(t, err)
	archive := zip.NewWriter(file)
	require.NoError(t, errors.Join(archive.AddFS(os.DirFS(s.dir)), archive.Close(), file.Close()))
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

func unzip(t *testing.T, file, dir string) {
	archive, err := zip.OpenReader(file)
	require.NoError(t, err)
	defer archive.Close()
	require.NoError(t, os.CopyFS(dir, archive))
}

// openFixture returns a stopped server with a copy of a fixture that is ready for an upgrade.
func openFixture(t *testing.T, file string) *simulation {
	s := newStoppedSimulation(t, 0)
	unzip(t, file, s.dir)
	if file == oldWALFixture {
		tenantDir := filepath.Join(s.dir, "ingester", modelTenant)
		require.NoError(t, os.RemoveAll(tenantDir))
		unzip(t, emptiedTenantFixture, tenantDir)
	}
	s.rules = fixtureRetention()
	s.setTime(fixtureEnd.Add(2 * time.Minute))
	return s
}

func TestReadsFixtures(t *testing.T) {
	t.Parallel()
	files, err := filepath.Glob(fixtureDir + "/*.zip")
	require.NoError(t, err)
	require.NotEmpty(t, files)
	for _, file := range files {
		t.Run(filepath.Base(file), func(t *testing.T) {
			s := openFixture(t, file)
			s.start()
			out, err := s.catalogCommand("verify")
			require.NoError(t, err, out)
			s.requireFixture()
			s.requireFixtureAlert()
			_, body := s.server.request(t, http.MethodGet, "/api/v1/metadata?metric=recent", "")
			require.Contains(t, body, "Only on disk.")
			s.requireValues("", "count_over_time(hidden[1d])", fixtureDay.Add(day))

			// This release must also be able to carry on with the data.
			settings := s.logged(catalog.KindSettings, "--all")
			require.NotEmpty(t, settings)
			s.mustAdmin("undo", url.Values{"id": {fmt.Sprint(s.logged(catalog.KindDeletion)[0].ID)}})
			s.compactFully()
			s.requireFixture()
			s.requireValues("1440", "count_over_time(hidden[1d])", fixtureDay.Add(day))
			require.Equal(t, settings, s.logged(catalog.KindSettings, "--all"), "the recorded rules mean the same")
		})
		t.Run(filepath.Base(file)+" from its backup", func(t *testing.T) {
			s := openFixture(t, file)
			backup := filepath.Join(s.dir, "backup")
			s.dir = t.TempDir()
			out, err := s.catalogCommand("restore", backup)
			require.NoError(t, err, out)
			s.start()
			s.requireFixtureBucket()
			s.requireFixtureAlert() // Without the disk, only the ruler's checkpoint knows when it began.
		})
	}
}

// requireFixtureAlert waits for the stored rule's alert, which must have begun while the fixture was written.
func (s *simulation) requireFixtureAlert() {
	var body string
	require.Eventually(s.t, func() bool {
		s.setTime(s.now.Add(100 * time.Millisecond))
		_, body = s.server.request(s.t, http.MethodGet, "/api/v1/alerts", "")
		return strings.Contains(body, "firing")
	}, 5*time.Minute, 100*time.Millisecond)
	require.Regexp(s.t, `"activeAt":"2100-02-10T00:(29|30)`, body)
}

func (s *simulation) requireFixture() {
	s.requireFixtureBucket()
	require.Equal(s.t, "7", s.values("sum_over_time(recent[10m])", fixtureEnd))
}

func (s *simulation) requireFixtureBucket() {
	end := fixtureDay.Add(day)
	for query, want := range map[string]string{
		`sum_over_time(decimal{node="n"}[1d])`: "540",
		"quantile_over_time(0.6, decimal[1d])": "0.5",
		"max_over_time(double[1d])":            fmt.Sprint(1439.0 / 7),
		"resets(requests_total[1d])":           "1",
		"requests_total offset 23h":            "59",
		"count_over_time(purged[1d])":          "",
	} {
		s.requireValues(want, query, end)
	}
	require.Equal(s.t, "1036080", s.values("sum_over_time(expired[1d])", end), "only its aggregates are left")
	require.Equal(s.t, "543", s.values("histogram_count(hist)", fixtureDay.Add(2*time.Hour)))
	require.Equal(s.t, "256", s.values("sum_over_time(recent[1h] offset 4h)", fixtureEnd))
	ledger := `sum(sum_over_time(varve:ledger_team_seconds{team="a"}[1d]))`
	require.Equal(s.t, "3600", s.values(ledger, fixtureMonth.Add(day)))
	s.requireBill("2099-10", map[string]float64{"a": 120}) // Only the statement has the price.
	_, body := s.server.request(s.t, http.MethodGet, "/prometheus/config/v1/rules/team/stored", "")
	require.Contains(s.t, body, "vector(95) > 90")

	wide := s.post("/api/v1/query_range", url.Values{
		"query": {"sum(wide)"}, "start": {fixtureDay.Format(time.RFC3339)}, "end": {end.Format(time.RFC3339)}, "step": {"2h"},
	}, nil)
	require.Contains(s.t, wide.Body.String(), `"499500"`)
	_, metrics := s.server.request(s.t, http.MethodGet, "/metrics", "")
	require.Regexp(s.t, `varve_query_scans_total{source="projection"} [1-9]`, metrics)
	require.Contains(s.t, metrics, "varve_query_unreadable_projections_total 0")
}

func TestRefusesNewerFormats(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name   string
		format int
	}{
		{"installation.json", 3},
		{"bucket/__varve__/installation.json", 2},
	} {
		name := tc.name
		newer := fmt.Sprintf(`{"format":%d,"id":["of another type"]}`, tc.format)
		for _, readOnly := range []bool{false, true} {
			s := newStoppedSimulation(t, 0, fmt.Sprint("--read-only=", readOnly))
			require.NoError(t, os.MkdirAll(filepath.Join(s.dir, "bucket/__varve__"), 0o777))
			file := filepath.Join(s.dir, name)
			require.NoError(t, os.WriteFile(file, []byte(newer), 0o666))
			f, err := s.parseServe()
			require.NoError(t, err)
			_, err = newServer(t.Context(), f, slog.New(slog.DiscardHandler))
			require.ErrorIs(t, err, format.ErrNewer, name)
			_, err = s.catalogCommand("verify")
			require.ErrorIs(t, err, format.ErrNewer, name)
			content, err := os.ReadFile(file)
			require.NoError(t, err)
			require.Equal(t, newer, string(content))
			require.NoDirExists(t, filepath.Join(s.dir, "ingester"))
		}
	}
}

func TestRefusesNewerBackupsAndStatements(t *testing.T) {
	t.Parallel()
	const newer = `{"format":2}`
	s := openFixture(t, fixtureDir+"/v0.1.zip")
	replace := func(pattern, content string) {
		files, _ := filepath.Glob(filepath.Join(s.dir, pattern))
		require.Len(t, files, 1)
		require.NoError(t, os.WriteFile(files[0], []byte(content), 0o666))
	}
	replace("backup/__varve__/backups/*.json", newer)
	backup := filepath.Join(t.TempDir(), "backup")
	require.NoError(t, os.Rename(filepath.Join(s.dir, "backup"), backup))
	for _, command := range []string{"backup", "restore"} {
		_, err := s.catalogCommand(command, backup)
		require.ErrorIs(t, err, format.ErrNewer, command)
	}

	var compressed strings.Builder
	w := gzip.NewWriter(&compressed)
	fmt.Fprint(w, newer)
	require.NoError(t, w.Close())
	replace("bucket/__varve__/statements/*/*[0-9].json.gz", compressed.String()) // Its copy must not stand in.
	s.start()
	_, err := s.client("capacity", "--range=2099-10")
	require.ErrorContains(t, err, format.ErrNewer.Error())
}
