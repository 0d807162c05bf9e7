package e2e

import (
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// hastyFlags shorten every delay but the undo window.
var hastyFlags = []string{
	"--web.enable-admin-api", "--compactor.interval=200ms", "--compactor.wait-period=1ms",
	"--compactor.deletion-delay=1ms", "--query.timeout=5s", "--bucket-store.sync-interval=500ms",
	"--ingester.visible-after=2s", "--ingester.maintenance-interval=200ms",
}

// incident is a single process on S3, with a 40-day-old day of four series that differ in the label replica.
// The day is older than the default --compactor.ha-replica-retention, so a wrong replica label affects it at once.
type incident struct {
	t                  *testing.T
	s3                 *blocktest.S3
	dir, config, block string
	day                time.Time
}

func newIncident(t *testing.T, tenants ...string) *incident {
	in := &incident{t: t, s3: blocktest.NewS3(t), dir: t.TempDir(), config: filepath.Join(t.TempDir(), "bucket.yml")}
	require.NoError(t, os.WriteFile(in.config, in.s3.Config, 0o600))
	in.day = time.Now().Add(-40 * 24 * time.Hour).Truncate(24 * time.Hour)
	in.block = filepath.Dir(blocktest.Write(t, func(app storage.AppenderV2) {
		for i := range 4 * 60 {
			ls := labels.FromStrings("__name__", "old", "replica", fmt.Sprint(i%4))
			at := in.day.Add(time.Duration(1+i/4) * time.Minute).UnixMilli()
			_, err := app.Append(0, ls, 0, at, 1, nil, nil, storage.AppendV2Options{})
			require.NoError(t, err)
		}
	}))
	for _, tenant := range tenants {
		in.mustRun("import", in.block, "--tenant="+tenant)
	}
	return in
}

func (in *incident) start(args ...string) *server {
	return startVarve(in.t, in.dir, slices.Concat(hastyFlags, args, []string{"--objstore.config-file=" + in.config})...)
}

func (in *incident) run(args ...string) (string, error) {
	args = append(args, "--objstore.config-file="+in.config, "--storage.path="+in.dir)
	out, err := exec.Command(filepath.Join(binDir, "varve"), args...).CombinedOutput()
	return string(out), err
}

func (in *incident) mustRun(args ...string) string {
	in.t.Helper()
	out, err := in.run(args...)
	require.NoError(in.t, err, out)
	return out
}

// waitSeries waits until the old day has n complete series at every resolution.
func (in *incident) waitSeries(s *server, n int) {
	in.t.Helper()
	for _, resolution := range []string{"0s", "5m", "1h"} {
		waitFor(in.t, fmt.Sprint(n, " series are visible at ", resolution), func() bool {
			resp := s.get("/api/v1/query", url.Values{
				"query": {"count_over_time(old[1d]) == 60"}, "time": {formatTime(in.day.Add(24 * time.Hour))},
				"max_source_resolution": {resolution},
			})
			return resp.code == http.StatusOK && len(resp.result(in.t)) == n
		})
	}
}

// waitOperation waits until the newest operation of a kind has a state, and returns its ID.
func (s *server) waitOperation(kind catalog.Kind, state string) (id string) {
	s.t.Helper()
	waitFor(s.t, fmt.Sprint(kind, " is ", state), func() bool {
		var entries []catalog.Entry
		mustUnmarshal(s.t, s.get("/api/v1/admin/log", nil).Data, &entries)
		i := slices.IndexFunc(entries, func(e catalog.Entry) bool { return e.Kind == kind })
		if i >= 0 && entries[i].State == state {
			id = fmt.Sprint(entries[i].ID)
		}
		return id != ""
	})
	return id
}

func (s *server) requirePost(want int, path, body string) {
	s.t.Helper()
	code, text, _ := s.send(path, []byte(body))
	require.Equal(s.t, want, code, text)
}

// waitCompactorPass waits until a whole pass has succeeded.
func (s *server) waitCompactorPass() {
	const metric = "varve_compactor_last_success_timestamp_seconds"
	for range 2 { // The first pass to finish may have begun before this call.
		before := metricValue(s.t, s, metric)
		waitFor(s.t, "the compactor finishes a pass", func() bool { return metricValue(s.t, s, metric) > before })
	}
}

func TestRecoveryFromWrongClock(t *testing.T) {
	t.Parallel()
	in := newIncident(t, "anonymous")
	s := in.start("--retention=1y")
	s.waitCompactorPass()
	s.interrupt()

	var id string
	// The clock jumps to two and then three years ahead. The second jump exceeds the undo window of the first.
	// The operation must stay undoable, because a jump adds nothing to the compactor's uptime (Options.Uptime).
	for _, skew := range []string{"17520h", "26280h"} {
		s = in.start("--retention=1y", "--clock-skew="+skew)
		s.waitCompactorPass()
		id = s.waitOperation(catalog.KindRetention, "undoable")
		in.waitSeries(s, 0)
		// A rule, or a sender on the same host, follows the wrong clock. Other senders must not be turned away.
		for _, at := range []time.Time{time.Now().AddDate(1, 0, 0), time.Now()} {
			code, text := s.write(newSeries(at, 1, "__name__", "new", "skew", skew))
			require.Equal(t, http.StatusNoContent, code, text)
		}
		s.interrupt()
	}

	s = in.start("--retention=1y")
	in.waitSeries(s, 4)
	require.Len(t, s.instant("last_over_time(new[1h])", time.Now().Add(time.Second)), 2)
	// With the right clock, the day has not expired, so the server has canceled the operation by itself.
	require.Contains(t, in.mustRun("bucket", "undo", id), "already been undone")
	in.mustRun("bucket", "verify")
}

func TestRecoveryFromWrongReplicaLabel(t *testing.T) {
	t.Parallel()
	in := newIncident(t, "anonymous")
	s := in.start()
	s.waitCompactorPass()
	s.interrupt()

	s = in.start("--deduplication.replica-label=replica")
	id := s.waitOperation(catalog.KindDeduplication, "undoable")
	s.waitCompactorPass()
	// The four series now pass for HA replicas of one.
	in.waitSeries(s, 1)
	now := time.Now()
	code, text := s.write(newSeries(now, 1, "__name__", "new", "replica", "0"),
		newSeries(now, 1, "__name__", "new", "replica", "1"))
	require.Equal(t, http.StatusNoContent, code, text)
	out, err := in.run("bucket", "undo", id)
	require.Error(t, err)
	require.Contains(t, out, "revert --deduplication.replica-label")
	s.interrupt()

	s = in.start()
	in.waitSeries(s, 4)
	require.Contains(t, in.mustRun("bucket", "undo", id), "already been undone")
	s.waitCompactorPass()
	in.waitSeries(s, 4)
	require.Len(t, s.instant("new", now.Add(time.Second)), 2)
	t.Log(in.mustRun("bucket", "log"))
}

func TestRecoveryDeletesTenant(t *testing.T) {
	t.Parallel()
	in := newIncident(t, "left", "left2")
	start := func() *server {
		return in.start("--gpu.model", "--rules.evaluation-interval=1s", "--rules.query-offset=1s",
			"--rules.poll-interval=200ms").withTenant("left")
	}
	s := start()
	writeGPU := func() (int, string) {
		return s.write(newSeries(time.Now(), 100,
			"__name__", "DCGM_FI_DEV_POWER_USAGE", "UUID", "GPU-1", "gpu", "0", "Hostname", "node"))
	}
	waitRules := func() {
		for _, metric := range []string{"recorded", "varve:gpu_model_settings_hash"} {
			query := fmt.Sprintf("timestamp(%s) >= %d", metric, time.Now().Unix()-1)
			waitFor(t, metric+" is recorded", func() bool { return len(s.instant(query, time.Now())) > 0 })
		}
	}
	code, text := writeGPU()
	require.Equal(t, http.StatusNoContent, code, text)
	const group = "{name: g, rules: [{record: recorded, expr: vector(1)}]}"
	s.requirePost(http.StatusAccepted, "/config/v1/rules/ns", group)
	waitRules()

	// The parameter must repeat the tenant of the request, which is left.
	s.requirePost(http.StatusBadRequest, "/api/v1/admin/delete_tenant?tenant=left2", "")
	s.requirePost(http.StatusOK, "/api/v1/admin/delete_tenant?tenant=left", "")
	requireClosed := func() {
		for path := range strings.FieldsSeq("query labels metadata query_exemplars status/tsdb alerts rules capacity") {
			require.Equal(t, http.StatusGone, s.get("/api/v1/"+path, nil).code, path)
		}
		s.requirePost(http.StatusGone, "/config/v1/rules/ns", group)
		code, text := writeGPU()
		require.Equal(t, http.StatusBadRequest, code)
		require.Contains(t, text, "tenant left has been deleted")
		waitFor(t, "only the neighbor's model runs", func() bool { return metricValue(t, s, "varve_ruler_groups") == 1 })
	}
	requireClosed()
	out, _ := in.run("import", in.block, "--tenant=left")
	require.Contains(t, out, "has been deleted")
	s.kill()
	s = start()
	requireClosed()

	in.mustRun("bucket", "undo", "--tenant=left", s.waitOperation(catalog.KindTenantDeletion, "undoable"))
	in.waitSeries(s, 4)
	require.Equal(t, `"1"`, s.value(t, "count_over_time(DCGM_FI_DEV_POWER_USAGE[1h])", time.Now()))
	waitRules()

	cached := func() bool {
		data, err := os.ReadFile(filepath.Join(in.dir, "querier", "range-cache", "segments"))
		require.NoError(t, err)
		return strings.Contains(string(data), "PAR1") // Parquet's magic number.
	}
	require.True(t, cached())
	in.mustRun("bucket", "delete-tenant", "--tenant=left")
	in.mustRun("bucket", "erase", "--confirm", "--tenant=left", s.waitOperation(catalog.KindTenantDeletion, "undoable"))
	s.waitOperation(catalog.KindTenantDeletion, "completed")
	s.waitCompactorPass() // Rulers have time to bring something back.
	require.False(t, cached())
	require.NoDirExists(t, filepath.Join(in.dir, "ingester", "left"))
	objects, err := bucket.List(t.Context(), in.s3.Client, "", objstore.WithRecursiveIter())
	require.NoError(t, err)
	for _, name := range objects {
		if strings.Contains(name, "/left/") {
			require.Contains(t, name, "/catalog/")
		}
	}
	require.NotContains(t, in.mustRun("bucket", "ls"), "left ")
	in.mustRun("bucket", "verify")
	in.waitSeries(s.withTenant("left2"), 4)

	code, text = s.write(newSeries(time.Now(), 1, "__name__", "reborn"))
	require.Equal(t, http.StatusNoContent, code, text)
	s.kill()
	require.JSONEq(t, `["reborn"]`, string(start().get("/api/v1/label/__name__/values", nil).Data))
}

func TestRecoveryDeletesTenantWithIngestersDown(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t, hastyFlags...)
	distributor, querier := c.startDefault()
	compactor := c.start("eraser", "compactor")
	c.waitSettled(3)
	l := newLedger(t, 8)
	require.Equal(t, http.StatusNoContent, l.write(distributor))
	var down []*node
	for _, n := range c.nodes {
		if n.role == "ingester" && len(down) < 2 {
			down = append(down, n)
			waitFor(t, "the ingester has the tenant", func() bool {
				_, err := os.Stat(filepath.Join(n.dir(), "ingester", "anonymous", "generation.json"))
				return err == nil
			})
		}
	}
	querier.requirePost(http.StatusOK, "/api/v1/admin/delete_tenant?tenant=anonymous", "")
	code, text := distributor.write(newSeries(time.Now(), 1, "__name__", "m"))
	require.Equal(t, http.StatusBadRequest, code, text)
	// Erasure waits for both ingesters. One returns late, and the other is forgotten. When the forgotten one returns
	// after all, it must still delete its copy of the tenant.
	late := down[0]
	forgotten := down[1]
	late.kill()
	forgotten.kill()
	id := querier.waitOperation(catalog.KindTenantDeletion, "undoable")
	querier.requirePost(http.StatusOK, "/api/v1/admin/erase?confirm=true&id="+id, "")
	compactor.waitLog("deletion is waiting for ingesters")
	// A restarted node keeps its role, so start ignores the argument.
	c.start(late.name, "")
	waitFor(t, "the ingester is forgotten", func() bool {
		return postStatus(querier.url+"/cluster/forget?name="+forgotten.name) == http.StatusOK
	})
	querier.waitOperation(catalog.KindTenantDeletion, "completed")
	c.start(forgotten.name, "")
	c.waitSettled(3)
	for _, n := range c.nodes {
		require.NoDirExists(t, filepath.Join(n.dir(), "ingester", "anonymous"))
	}
	waitFor(t, "the name can be used again", func() bool {
		code, _ := distributor.write(newSeries(time.Now(), 1, "__name__", "reborn"))
		return code == http.StatusNoContent
	})
	require.JSONEq(t, `["reborn"]`, string(querier.get("/api/v1/label/__name__/values", nil).Data))
}
