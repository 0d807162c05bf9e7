package main

import (
	"encoding/json"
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

	"github.com/oklog/ulid/v2"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/auth"
)

// Operations can be undone for seven days, unless "erase" ends that window early. The simulation starts on pastDay(10),
// and a pastSeries has a sample each minute, or 1440 a day.

func (s *simulation) catalogCommand(args ...string) (string, error) {
	var out strings.Builder
	env := cli.Env{Ctx: s.t.Context(), Stdout: &out, Stderr: io.Discard, Now: s.readClock}
	err := run(env, append([]string{"bucket", "--storage.path=" + s.dir}, args...))
	return out.String(), err
}

// logged returns the entries of a kind in "varve bucket log", newest first.
func (s *simulation) logged(kind catalog.Kind, args ...string) (found []catalog.Entry) {
	out, err := s.catalogCommand(append([]string{"log", "--format=json"}, args...)...)
	require.NoError(s.t, err)
	var entries []catalog.Entry
	require.NoError(s.t, json.Unmarshal([]byte(out), &entries))
	for _, e := range entries {
		if e.Kind == kind {
			found = append(found, e)
		}
	}
	return found
}

func (s *simulation) mustAdmin(path string, params url.Values) {
	s.t.Helper()
	resp := s.post("/api/v1/admin/"+path, params, nil)
	require.Less(s.t, resp.Code, 300, resp.Body)
}

func (s *simulation) deleteMatching(match string) (id string) {
	s.mustAdmin("tsdb/delete_series", url.Values{"match[]": {match}})
	return fmt.Sprint(s.logged(catalog.KindDeletion)[0].ID)
}

// compactFor runs the compactor now and after each of the durations.
func (s *simulation) compactFor(durations ...time.Duration) {
	s.compact()
	for _, d := range durations {
		s.setTime(s.now.Add(d))
		s.compact()
	}
}

func TestUndoDeletion(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{`in{i="1"}`, pastDay(0), pastDay(1)}, pastSeries{`in{i="2"}`, pastDay(0), pastDay(1)})
	s.compactFor(time.Hour)
	s.sendSeries(pastSeries{`in{i="1"}`, s.now.Add(-10 * time.Minute), s.now})
	const count = "count_over_time(in[20d])"
	undo := func(id, want string) {
		out, err := s.catalogCommand("undo", id)
		require.NoError(t, err)
		require.Contains(t, out, want)
	}

	id := s.deleteMatching("in")
	s.requireValues("", count, pastDay(12))
	undo(id, "undid deletion")
	undo(id, "already been undone")
	s.requireValues("2890", "sum("+count+")", pastDay(12)) // Ten are only in the head.

	id = s.deleteMatching("in")
	// A second deletion is erased at once. Undoing the first must not bring its series back.
	s.mustAdmin("erase", url.Values{"id": {s.deleteMatching(`in{i="2"}`)}, "confirm": {"true"}})
	s.setTime(s.now.Add(5 * time.Minute))
	s.sendSeries(pastSeries{`in{i="1"}`, s.now.Add(-3 * time.Minute), s.now})
	require.NoError(t, s.server.ingester.Flush(t.Context()))
	s.compactFor(2*day, 4*day)
	// Six of the seven days have passed. Only the 3 samples sent since the deletion are visible.
	s.requireValues("3", count, pastDay(12))
	require.Equal(t, "undoable", s.logged(catalog.KindDeletion)[1].State)
	undo(id, "undid deletion")
	// The first series has its 1440 imported and 10 sent samples back, and keeps the 3 from after the deletion.
	s.requireValues("1453", count, pastDay(12))
	s.compactFully()
	s.requireValues("1453", count, pastDay(12))
	require.Contains(t, s.storedMetrics(0, time.Hour.Milliseconds()), "in")
}

func TestUndoBackfill(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{`r{i="1"}`, pastDay(8), pastDay(10)}, pastSeries{`r{i="2"}`, pastDay(8), pastDay(9)})
	s.compactFor(time.Hour)
	recent := s.now.Add(-30 * time.Minute)
	s.sendSeries(pastSeries{`r{i="1"}`, recent, recent.Add(10 * time.Minute)})
	s.requireBackfill(ruleFile("r", "vector(1)"), 8, "replaced replaced replaced")
	ops := s.logged(catalog.KindRuleBackfill)
	require.Len(t, ops, 1)
	id := fmt.Sprint(ops[0].ID)
	// A replacing backfill fences its series and range: writes there are rejected, because they would be hidden.
	sendFenced := func() int { return s.send(recent, recent.Add(time.Minute), 1, "__name__", "r", "i", "3") }
	require.Equal(t, http.StatusBadRequest, sendFenced())
	s.requireValues("", `count_over_time(r{i!=""}[20d])`, pastDay(12))
	_, status := s.server.request(t, http.MethodGet, "/api/v1/status/tenant?sizes=true", "")
	require.Regexp(t, `"kind":"backfill".*"estimatedBytes":[1-9]`, status)

	s.mustAdmin("erase", url.Values{"id": {s.deleteMatching(`r{i="2"}`)}, "confirm": {"true"}})
	s.setTime(s.now.Add(5 * time.Minute))
	s.sendSeries(pastSeries{`r{i="1"}`, s.now.Add(-3 * time.Minute), s.now})
	s.importSeries(pastSeries{`r{i="imported"}`, pastDay(8), pastDay(8).Add(7 * time.Minute)})
	s.compactFor(day, 3*time.Hour)
	s.mustAdmin("undo", url.Values{"id": {id}})
	require.Equal(t, http.StatusNoContent, sendFenced())
	const counts = `sort(count_over_time(r{i!="3"}[20d]))`
	// The later import has 7 samples. The first series has two imported days, and 10 + 3 sent samples.
	s.requireValues("7 2893", counts, pastDay(12))
	s.compactFully()
	s.requireValues("7 2893", counts, pastDay(12))
}

// A correction is the ruler's recomputation of the GPU model for late samples, here those of GPU 1. After a backfill
// with the wrong settings, it has those settings too, so undoing the backfill must also withdraw the correction.
func TestUndoBackfillWithdrawsLaterCorrections(t *testing.T) {
	t.Parallel()
	from, to := pastDay(7).Add(time.Hour), pastDay(7).Add(2*time.Hour)
	flags := append(slices.Clip(gpuModelFlags), "--gpu.expiry=1h")
	s := newSimulation(t, 0, flags...)
	s.importSeries(gpuSeries("0", from, to))
	s.settle()
	const recorded = `{__name__=~"varve:.+"}[1h]`
	want := s.result(recorded, to)

	s.serveFlags = append(flags, "--gpu.team-labels=UUID")
	s.restart()
	s.requireBackfill("", 7, "replaced", "--gpu")
	s.importSeries(gpuSeries("1", from, to))
	s.settle()
	require.Contains(t, s.result(recorded, to), `"uuid":"1"`)
	s.compactFor(3 * time.Hour)

	ops := s.logged(catalog.KindRuleBackfill)
	require.Len(t, ops, 1)
	s.mustAdmin("undo", url.Values{"id": {fmt.Sprint(ops[0].ID)}})
	require.Equal(t, want, s.result(recorded, to))
	s.compactFully()
	require.Equal(t, want, s.result(recorded, to))
}

func TestEraseRemovesBytes(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{"zq_secret", pastDay(0), pastDay(1)}, pastSeries{"kept", pastDay(0), pastDay(1)})
	s.compactFor(time.Hour)
	filesWithSecret := func() (names []string) {
		require.NoError(t, filepath.Walk(filepath.Join(s.dir, "bucket"), func(name string, _ os.FileInfo, err error) error {
			if os.IsNotExist(err) { // The running server may delete files during the walk.
				return nil
			}
			data, _ := os.ReadFile(name)
			if strings.HasSuffix(name, ".parquet") && strings.Contains(string(data), "zq_secret") {
				names = append(names, name)
			}
			return err
		}))
		return names
	}
	id := s.deleteMatching("zq_secret")
	_, err := s.catalogCommand("erase", "--tenant=anonymous", id)
	require.ErrorContains(t, err, "--confirm")
	_, err = s.catalogCommand("erase", "--tenant=", id, "--confirm")
	require.Error(t, err, "an empty name must not stand for the only tenant")
	require.Equal(t, http.StatusBadRequest, s.post("/api/v1/admin/erase", url.Values{"id": {id}}, nil).Code)
	s.compactFor(3*time.Hour, 3*time.Hour)
	require.NotEmpty(t, filesWithSecret())

	// The log lists an operation that can still be undone, even beyond --commits. It lists compactions only with --all.
	require.Len(t, s.logged(catalog.KindDeletion, "--commits=1"), 1)
	require.Empty(t, s.logged(catalog.KindImport, "--commits=1"))
	require.Empty(t, s.logged(catalog.KindCompaction))
	require.NotEmpty(t, s.logged(catalog.KindCompaction, "--all"))
	for _, path := range []string{"admin/log", "status/tenant"} {
		_, body := s.server.request(t, http.MethodGet, "/api/v1/"+path, "")
		require.Contains(t, body, "zq_secret")
	}
	// Only admins learn what was deleted, and by whom.
	reader := auth.NewContext(t.Context(), &auth.Principal{Scopes: []auth.Scope{auth.Read}})
	shown := undoable(reader, s.server.catalog.Known(modelTenant), func(catalog.Operation) int64 { return 0 })
	require.Empty(t, shown[0].Reason+shown[0].Writer)

	out, err := s.catalogCommand("erase", "--tenant=anonymous", id, "--confirm")
	require.NoError(t, err)
	require.Contains(t, out, "in backups")
	s.compactFor(3*time.Hour, 3*time.Hour)
	require.Empty(t, filesWithSecret())
	require.Equal(t, "completed", s.logged(catalog.KindDeletion)[0].State)
	s.requireValues("1440", "count_over_time(kept[20d])", pastDay(12))
	for id, want := range map[string]string{id: "has ended", "1": "no operation", "9999": "no operation", "x": "no op"} {
		_, err = s.catalogCommand("undo", id)
		require.ErrorContains(t, err, want)
	}
}

// After its window, retention is only in the log, like one that was withdrawn.
func TestUndoRetentionTooLate(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{"brief", pastDay(0), pastDay(1)})
	s.rules = []modelRule{{selector("brief"), day, 1000 * day}}
	s.restartAt(s.now.Add(retention.ImportGrace))
	s.compactFor(time.Hour)
	id := fmt.Sprint(s.logged(catalog.KindRetention)[0].ID)
	_, err := s.catalogCommand("undo", id)
	require.ErrorContains(t, err, "change --retention")
	_, status := s.server.request(t, http.MethodGet, "/api/v1/status/tenant?sizes=true", "")
	require.Regexp(t, `"kind":"retention".*"estimatedBytes":[1-9]`, status)
	s.compactFully()
	_, err = s.catalogCommand("undo", id)
	require.ErrorContains(t, err, "has ended")
}

func TestTenantDeletionEndsWithItsWindow(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{"in", pastDay(0), pastDay(1)})
	s.sendSeries(pastSeries{"in", s.now.Add(-10 * time.Minute), s.now})
	const count = "count_over_time(in[20d])"
	s.mustAdmin("delete_tenant", url.Values{"tenant": {modelTenant}})
	require.NoError(t, s.server.ingester.Flush(t.Context()))
	s.compactFor(2*day, 4*day)
	s.mustAdmin("undo", url.Values{"id": {fmt.Sprint(s.logged(catalog.KindTenantDeletion)[0].ID)}})
	s.requireValues("1450", count, pastDay(12))

	firstRecord := s.usageReport().RecordedSince
	s.deleteMatching("in") // It must not outlive the tenant.
	_, err := s.catalogCommand("delete-tenant", "--tenant="+modelTenant)
	require.NoError(t, err)
	s.compactFor(8 * day)
	require.Eventually(t, func() bool { return len(s.server.ingester.Tenants()) == 0 }, time.Minute, time.Millisecond)
	s.compact()
	require.Equal(t, "completed", s.logged(catalog.KindTenantDeletion)[0].State)
	s.requireValues("", count, pastDay(12))
	s.importSeries(pastSeries{"in", pastDay(0), pastDay(0).Add(time.Hour)})
	s.requireValues("60", count, pastDay(12))
	require.Greater(t, s.usageReport().RecordedSince, firstRecord, "the record of reads has outlived the tenant")
}

// An ingester that was cut off for a whole deletion first learns of it when it uploads.
func TestTenantDeletionStopsLateUploads(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0, "--ingester.maintenance-interval=1h")
	s.sendSeries(pastSeries{"in", s.now.Add(-10 * time.Minute), s.now})
	// Wait until the ingester has recorded which generation of the tenant it holds; see ingester/deleted_tenants.go.
	require.Eventually(t, func() bool {
		_, err := os.Stat(filepath.Join(s.dir, "ingester", modelTenant, "generation.json"))
		return err == nil
	}, time.Minute, 10*time.Millisecond)
	// A second catalog commits a completed deletion behind the server's back. The long maintenance interval keeps the
	// ingester from noticing it before the flush.
	op := catalog.Operation{Kind: catalog.KindTenantDeletion, State: block.TombstoneCompleted, Since: 1, Time: s.now}
	op.Tombstones = []block.StoredTombstone{{ID: ulid.Make()}}
	_, err := catalog.New(s.bucket).Update(t.Context(), modelTenant, func(*catalog.Version) (*catalog.Commit, error) {
		return &catalog.Commit{Kind: op.Kind, Operations: []catalog.Operation{op}}, nil
	})
	require.NoError(t, err)
	_ = s.server.ingester.Flush(t.Context()) // It fails unless the tenant has already been dropped.
	s.restart()
	require.Eventually(t, func() bool { return len(s.server.ingester.Tenants()) == 0 }, time.Minute, 10*time.Millisecond)
	s.requireValues("", "count_over_time(in[20d])", pastDay(12))
	require.DirExists(t, filepath.Join(s.dir, "ingester", modelTenant+"~deleted-"+op.Tombstones[0].ID.String()))
}

func TestNegativeUndoWindow(t *testing.T) {
	for _, command := range []string{"serve", "bucket delete-tenant --tenant=a"} {
		_, _, err := parse(strings.Fields(command+" --undo.window=-1h"), io.Discard, io.Discard)
		require.ErrorContains(t, err, "must not be negative")
	}
	_, err := parseServe(t, "undo: {window: -1h}")
	require.ErrorContains(t, err, "must not be negative")
}
