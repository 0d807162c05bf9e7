package main

import (
	"archive/zip"
	"compress/gzip"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/format"
)

// A fixture is a data directory, including its bucket, as a release has left it. All later releases must read it, so
// never change or regenerate one. See docs/reference/compatibility.md.
const fixtureDir = "testdata/compat"

var (
	fixtureMonth = time.Date(2099, 10, 1, 0, 0, 0, 0, time.UTC) // Has a ledger, and is closed.
	fixtureDay   = time.Date(2100, 1, 10, 0, 0, 0, 0, time.UTC) // Has compacted samples.
	fixtureEnd   = time.Date(2100, 2, 10, 0, 30, 0, 0, time.UTC)
)

func fixtureRetention() []modelRule { return []modelRule{{selector("expired"), day, 1000 * day}} }

func unzip(t *testing.T, file, dir string) {
	archive, err := zip.OpenReader(file)
	require.NoError(t, err)
	defer archive.Close()
	require.NoError(t, os.CopyFS(dir, archive))
}

// openFixture returns a stopped server with a copy of a fixture.
func openFixture(t *testing.T, file string) *simulation {
	s := newStoppedSimulation(t, 0)
	unzip(t, file, s.dir)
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
			require.Contains(t, string(contentOf(t, s.dir, "installation.json")), `"format":4`, "a start raises the format")
			require.Contains(t, string(contentOf(t, s.dir, "bucket/__varve__/installation.json")), `"format":2`)
			out, err := s.catalogCommand("verify")
			require.NoError(t, err, out)
			s.requireFixture()
			s.requireFixtureAlert()
			_, body := s.server.request(t, http.MethodGet, "/api/v1/metadata?metric=recent", "")
			require.Contains(t, body, "Only on disk.")
			// The fixture has a pending deletion of hidden, which is undone below. The series has a sample each minute.
			s.requireValues("", "count_over_time(hidden[1d])", fixtureDay.Add(day))

			// This release must also be able to carry on with the data.
			const tenant = "--tenant=" + modelTenant
			settings := s.logged(catalog.KindSettings, tenant, "--all")
			require.NotEmpty(t, settings)
			s.mustAdmin("undo", url.Values{"id": {fmt.Sprint(s.logged(catalog.KindDeletion, tenant)[0].ID)}})
			s.compactFully()
			s.requireFixture()
			s.requireValues("1440", "count_over_time(hidden[1d])", fixtureDay.Add(day))
			require.Equal(t, settings, s.logged(catalog.KindSettings, tenant, "--all"), "the recorded rules mean the same")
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
	// These samples are only on the ingester's disk. Their values are their ages in minutes: 4, 2 and 1.
	require.Equal(s.t, "7", s.values("sum_over_time(recent[10m])", fixtureEnd))
}

// requireFixtureBucket checks what TestWriteFixture has left in the bucket. In minute i of fixtureDay, from 0 to 1439,
// decimal is (i%4)/4, double is i/7, requests_total is i%1000 and expired is i. The last of 60 histograms has the count
// 12+9*59, and wide has the values 0 to 999. One sample of recent has its age of 256 minutes as its value. Team a has
// used one GPU-hour at a price of 120.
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

// This build writes format 4 for a data directory and format 2 for a bucket. Each case has the next one.
func TestRefusesNewerFormats(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name   string
		format int
	}{
		{"installation.json", 5},
		{"bucket/__varve__/installation.json", 3},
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

// Development builds kept recent samples in Prometheus' WAL, and late ones in its WBL.
func TestRefusesOldWAL(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"wal", "wbl"} {
		t.Run(name, func(t *testing.T) {
			s := newStoppedSimulation(t, 0)
			wal := filepath.Join(s.dir, "ingester", modelTenant, name)
			require.NoError(t, os.MkdirAll(wal, 0o777))
			require.NoError(t, os.WriteFile(filepath.Join(wal, "00000000"), []byte("samples"), 0o666))
			f, err := s.parseServe()
			require.NoError(t, err)

			_, err = newServer(t.Context(), f, slog.New(slog.DiscardHandler))
			require.ErrorContains(t, err, wal+" is the WAL of a development build")
			require.NoFileExists(t, filepath.Join(s.dir, "installation.json"), "that build must still accept the directory")
		})
	}
}

func TestRefusesNewerBackupsAndStatements(t *testing.T) {
	t.Parallel()
	const newer = `{"format":2}`
	s := openFixture(t, completeFixture)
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
