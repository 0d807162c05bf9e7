package main

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
)

// newSimulationWithTokens starts a server at which anonymous requests act as an operator. The tokens "reader", "team"
// and "admin" belong to the simulation's tenant.
func newSimulationWithTokens(t *testing.T, flags ...string) *simulation {
	var file strings.Builder
	for _, c := range []struct{ token, permissions string }{
		{"reader", "scopes: [read]"},
		{"team", `scopes: [read], matchers: '{team="a"}'`},
		{"east", `scopes: [read], matchers: '{cluster="east"}'`},
		{"admin", "scopes: [read, rules, admin]"},
	} {
		fmt.Fprintf(&file, "- {name: %s, tenants: [%s], %s, token_sha256: %x}\n",
			c.token, modelTenant, c.permissions, sha256.Sum256([]byte(c.token)))
	}
	flags = append(flags, "--auth.credentials-file="+writeConfig(t, file.String()))
	return newSimulation(t, 0, append(flags, "--auth.anonymous-scopes=read,write,admin,metrics")...)
}

func (s *simulation) requestAs(token, method, path string) (int, string) {
	s.t.Helper()
	return s.server.requestWith(s.t, method, path, "", "Authorization", "Bearer "+token)
}

func TestRestoreStaysInsideTheBucket(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{"in", pastDay(0), pastDay(0).Add(time.Hour)})
	backup := t.TempDir()
	_, err := s.catalogCommand("backup", backup)
	require.NoError(t, err)

	name := filepath.Join(backup, "__varve__/backups/000001.json")
	data, err := os.ReadFile(name)
	require.NoError(t, err)
	var record map[string]any
	require.NoError(t, json.Unmarshal(data, &record))
	record["rules"] = map[string][]byte{"../.ssh/authorized_keys": []byte("key")}
	data, err = json.Marshal(record)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(name, data, 0o666))

	_, err = s.catalogCommand("restore", backup)
	require.ErrorContains(t, err, "000001.json")
	require.ErrorContains(t, err, "../.ssh/authorized_keys")
	require.NoDirExists(t, filepath.Join(s.dir, ".ssh"))
}

// The admin of a deleted tenant is refused, even if the server's cached catalog predates the deletion. The test deletes
// the tenant with a command that bypasses the server.
func TestDeletedTenantChangesNothing(t *testing.T) {
	t.Parallel()
	s := newSimulationWithTokens(t)
	s.importSeries(pastSeries{"in", pastDay(0), pastDay(0).Add(time.Hour)})
	for _, c := range []struct{ name, path string }{
		{"undo", "/api/v1/admin/undo?id=$id"},
		{"erase", "/api/v1/admin/erase?confirm=true&id=$id"},
		{"delete series", "/api/v1/admin/tsdb/delete_series?match[]=in"},
		{"store rules", "/config/v1/rules/namespace"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s.requireValues("60", "count_over_time(in[20d])", pastDay(12)) // The server now has a recent view.
			_, err := s.catalogCommand("delete-tenant", "--tenant="+modelTenant)
			require.NoError(t, err)
			id := fmt.Sprint(s.logged(catalog.KindTenantDeletion)[0].ID)

			code, body := s.requestAs("admin", http.MethodPost, strings.ReplaceAll(c.path, "$id", id))
			require.Equal(t, http.StatusGone, code, body)
			require.Equal(t, "undoable", s.logged(catalog.KindTenantDeletion)[0].State)
			s.mustAdmin("undo", url.Values{"id": {id}})
		})
	}
}

func TestLimitsOnDeletions(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{"in", pastDay(0), pastDay(0).Add(time.Hour)})
	regexpOf := func(bytes int) string { return fmt.Sprintf("in{i=~%q}", strings.Repeat("ab.", bytes/3)) }
	requireRefused := func(match, why string) {
		t.Helper()
		resp := s.post("/api/v1/admin/tsdb/delete_series", url.Values{"match[]": {match}}, nil)
		require.Equal(t, http.StatusBadRequest, resp.Code)
		require.Contains(t, resp.Body.String(), why)
	}
	requireRefused(regexpOf(180_000), "limit is 65536")
	// That was the limit on one request (maxDeletionBytes in querier/api). The deletions in progress share another, the
	// catalog's maxCompiledBytes, which allows for about 55 kB of regular expressions: one of 40 kB, but not two.
	id := s.deleteMatching(regexpOf(40_000))
	requireRefused(regexpOf(40_000), "1 deletion in progress")
	s.mustAdmin("undo", url.Values{"id": {id}})
	s.deleteMatching(regexpOf(40_000))
	require.Len(t, s.logged(catalog.KindDeletion), 2)
}

func TestOnlyOperatorsExceedTheLimitOnPastDeletions(t *testing.T) {
	t.Parallel()
	s := newSimulationWithTokens(t)
	s.importSeries(pastSeries{"in", pastDay(0), pastDay(0).Add(time.Hour)})
	id := s.deleteMatching("in")
	_, err := catalog.New(s.bucket).Update(t.Context(), modelTenant, func(v *catalog.Version) (*catalog.Commit, error) {
		// Even canceled deletions count toward the 16 MiB that Version.CheckRoomInHistory allows.
		commit, err := catalog.Undo(id)(v)
		commit.Operations[0].Reason = strings.Repeat("x", 16<<20) // It stands for thousands of deletions.
		return commit, err
	})
	require.NoError(t, err)
	code, body := s.requestAs("admin", http.MethodPost, "/api/v1/admin/tsdb/delete_series?match[]=in")
	require.Equal(t, http.StatusBadRequest, code)
	require.Contains(t, body, "credential for all tenants")
	s.mustAdmin("tsdb/delete_series", url.Values{"match[]": {"in"}})
}

// A replacing backfill stores its selectors in a fence, which rejects writes to the replaced series. The fences of a
// request may take 512 KiB, so three days of 200 kB fit only if they share one.
func TestBackfillStoresItsSelectorsOnce(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	rulesOf := func(kilobytes int) string {
		file := "groups:\n- name: g\n  interval: 1h\n  rules:\n  - {record: r, expr: vector(1)}\n"
		for i := range kilobytes / 2 {
			file += fmt.Sprintf("  - {record: r%d, expr: vector(1), labels: {a: %s}}\n", i, strings.Repeat("x", 2000))
		}
		return file
	}
	s.requireBackfill(rulesOf(200), 7, "replaced replaced replaced")
	sendOnDay := func(n int) int { return s.send(pastDay(n), pastDay(n).Add(time.Minute), 1, "__name__", "r") }
	for n := 7; n < 10; n++ {
		require.Equal(t, http.StatusBadRequest, sendOnDay(n), "day %d is fenced", n)
	}
	require.Equal(t, http.StatusNoContent, sendOnDay(10))
	_, err := s.replay("backfill", rulesOf(600), pastDay(0), pastDay(1), "--replace")
	require.ErrorContains(t, err, "with fewer rules")
}

func TestOnlyAdminsSeeDeletions(t *testing.T) {
	t.Parallel()
	s := newSimulationWithTokens(t)
	s.importSeries(pastSeries{`in{team="a",user="alice"}`, pastDay(0), pastDay(0).Add(time.Hour)})
	s.deleteMatching(`{user="alice"}`)
	for _, token := range []string{"admin", "reader", "team"} {
		code, body := s.requestAs(token, http.MethodGet, "/api/v1/explain?query=count_over_time(in[20d])")
		require.Equal(t, http.StatusOK, code, body)
		require.Equal(t, token == "admin", strings.Contains(body, "alice"), "%s: %s", token, body)
	}
}

func TestTeamSeesOnlyThePricesOfItsGPUs(t *testing.T) {
	t.Parallel()
	prices := writeConfig(t, `
- {from: 2000-01-01, cluster: own, model: H100, price: 1.25}
- {from: 2000-01-01, cluster: own, model: B200, price: 2.25}
- {from: 2000-01-01, cluster: other, price: 3.25}`)
	s := newSimulationWithTokens(t, "--capacity.prices-file="+prices)
	used := func(labels string) pastSeries {
		return pastSeries{"varve:ledger_team_seconds" + labels, pastDay(0), pastDay(0).Add(time.Hour)}
	}
	s.importSeries(used(`{team="a",cluster="own",model="H100"}`), used(`{team="b",cluster="own",model="B200"}`),
		used(`{team="b",cluster="other",model="H100"}`))
	require.NoError(t, s.server.bucketStore.Sync(t.Context(), modelTenant))
	for _, c := range []struct {
		name, token, params, price string
		visible                    bool
	}{
		{"own GPUs", "team", "cluster=own&model=H100", "1.25", true},
		{"another model", "team", "cluster=own&model=B200", "2.25", false},
		{"another cluster", "team", "cluster=other&model=H100", "3.25", false},
		{"another team", "team", "cluster=other&model=H100&team=b", "3.25", false},
		{"no restriction", "reader", "cluster=other&model=H100", "3.25", true},
	} {
		t.Run(c.name, func(t *testing.T) {
			code, body := s.requestAs(c.token, http.MethodGet, "/api/v1/capacity/prices?"+c.params)
			require.Equal(t, http.StatusOK, code, body)
			require.Equal(t, c.visible, strings.Contains(body, c.price), body)
		})
	}
}

func TestTeamSeesOnlyItsRuns(t *testing.T) {
	t.Parallel()
	s := newSimulationWithTokens(t)
	var recorded []pastSeries
	for _, owner := range []string{`{team="a",workload="own-job"}`, `{team="b",workload="other-job"}`} {
		for _, name := range []string{"gpus", "start_timestamp_seconds", "end_timestamp_seconds", "info_timestamp_seconds"} {
			recorded = append(recorded, pastSeries{"varve:run_" + name + owner, pastDay(0), pastDay(0).Add(time.Hour)})
		}
	}
	s.importSeries(recorded...)
	require.NoError(t, s.server.bucketStore.Sync(t.Context(), modelTenant))
	for _, token := range []string{"reader", "team"} {
		code, body := s.requestAs(token, http.MethodGet, "/api/v1/gpu/runs")
		require.Equal(t, http.StatusOK, code, body)
		require.Contains(t, body, "own-job")
		require.Equal(t, token == "reader", strings.Contains(body, "other-job"), "%s: %s", token, body)
	}
}

func TestTenantDoesNotSeeItsPredecessorsLog(t *testing.T) {
	t.Parallel()
	s := newSimulationWithTokens(t)
	s.importSeries(pastSeries{"in", pastDay(0), pastDay(0).Add(time.Hour)})
	oldDeletion := s.deleteMatching(`{user="alice"}`)
	s.mustAdmin("undo", url.Values{"id": {oldDeletion}})
	s.mustAdmin("delete_tenant", url.Values{"tenant": {modelTenant}})
	// Let the undo window of seven days pass, so that the tenant is erased and its name can be used again.
	s.compactFor(8*day, day, day)
	require.Equal(t, "completed", s.logged(catalog.KindTenantDeletion)[0].State)
	s.importSeries(pastSeries{"in", pastDay(0), pastDay(0).Add(time.Hour)})
	s.deleteMatching(`{user="bob"}`)

	const log = "/api/v1/admin/log?all=true"
	_, body := s.requestAs("admin", http.MethodGet, log)
	require.Contains(t, body, "bob")
	require.NotContains(t, body, "alice")
	require.NotContains(t, body, "tenant")
	_, body = s.requestAs("admin", http.MethodPost, "/api/v1/admin/undo?id="+oldDeletion)
	require.Contains(t, body, "no operation")
	_, body = s.server.request(t, http.MethodGet, log, "")
	require.Contains(t, body, "alice", "for an operator")
}
