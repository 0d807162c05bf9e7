package main

import (
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/ruler/groups"
	"github.com/varvedb/varve/ruler/live"
)

// pasted returns the arguments of the command that ends some output, as a shell reads them.
func pasted(t *testing.T, output string) []string {
	t.Helper()
	line := regexp.MustCompile(`varve (.*)\n$`).FindStringSubmatch(output)
	require.NotNil(t, line, output)
	split, err := exec.CommandContext(t.Context(), "sh", "-c", `printf '%s\n' `+line[1]).Output()
	require.NoError(t, err, output)
	return strings.Split(strings.TrimSuffix(string(split), "\n"), "\n")
}

func TestBacklogIsBilledAfterAKill(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0, append(gpuModelFlags, "--gpu.expiry=1h")...)
	from := s.now.Add(-3 * time.Hour)
	var backlog []pastSeries
	for _, id := range []string{"0", "1", "2", "3"} {
		selector := `DCGM_FI_DEV_GPU_UTIL{UUID="` + id + `",gpu="` + id + `",Hostname="n",namespace="team",pod="p"}`
		backlog = append(backlog, pastSeries{selector, from, from.Add(2 * time.Hour)})
	}
	s.sendSeries(backlog...)
	s.bucket.crashAt.Store(1) // As after a kill, nothing more reaches the bucket.
	s.restart()
	s.settle()
	const hours = `sum(sum_over_time(varve:ledger_gpu_seconds{team="team"}[1h])) / 3600`
	s.requireValues("4", hours, from.Add(90*time.Minute))
}

// runAhead evaluates the rule c:rate while the sender of the counter c is silent, and then delivers the backlog. It
// returns a step within the silence.
func runAhead(t *testing.T, tenant, expr string) (s *simulation, silence time.Time) {
	t.Helper()
	dir := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(dir, tenant), 0o777))
	file := ruleFile("c:rate", expr)
	require.NoError(t, os.WriteFile(filepath.Join(dir, tenant, "f.yml"), []byte(file), 0o666))
	s = newSimulation(t, 0, "--rules.dir="+dir, "--rules.poll-interval=60ms", "--tenant.default="+tenant)
	start := s.now
	send := func(from, to time.Time) { s.mustSend(from, to, 120, "__name__", "c") } // It rises by 2 a second.
	advanceTo := func(now time.Time) {
		s.restartAt(now) // A running ruler would sleep until its next step.
		step := now.Add(-time.Minute).Truncate(time.Minute).UnixMilli()
		id := groups.ID(tenant, "f.yml", "c:rate")
		require.EventuallyWithT(t, func(c *assert.CollectT) {
			evaluated, err := live.EvaluatedRanges(t.Context(), s.server.bucket, id)
			assert.NoError(c, err)
			assert.NotEmpty(c, evaluated)
			for _, tr := range evaluated {
				assert.Greater(c, tr.To, step)
			}
		}, time.Minute, 20*time.Millisecond)
	}
	send(start.Add(-10*time.Minute), start)
	for minute := range 5 {
		advanceTo(start.Add(time.Duration(minute)*time.Minute + 30*time.Second))
	}
	send(start, s.now)
	s.settle()
	s.restart()
	return s, start.Add(2 * time.Minute)
}

func TestPrintedBackfillMendsARuleThatRanAhead(t *testing.T) {
	t.Parallel()
	s, silence := runAhead(t, "-o'neil(lab)", "rate(c[2m]) or vector(0)")
	s.requireValues("0", "c:rate", silence)
	out, err := s.client("rules")
	require.NoError(t, err)
	require.Regexp(t, `^From \S+ \S+ to \S+ 22:03:00 UTC, c:rate ran ahead`, out)
	env := cli.Env{Ctx: t.Context(), Stdout: io.Discard, Stderr: io.Discard, Now: s.readClock}
	require.NoError(t, run(env, pasted(t, out)))
	s.requireValues("2", "c:rate", silence)
	out, err = s.client("rules")
	require.NoError(t, err)
	require.Contains(t, out, "No recording rule")

	out, err = s.client("rules", "--tenant=typo")
	require.NoError(t, err)
	require.Contains(t, out, "This tenant has no recording rules")

	_, err = s.client("rules", "backfill", "--start=-1d", "--rule=typo")
	require.ErrorContains(t, err, `records "typo"`)
}

func TestPrintedBackfillRemovesResultsThatShouldNotExist(t *testing.T) {
	t.Parallel()
	const isSilent = "count(c unless count_over_time(c[2m])) and minute() < 5" // The samples of c end at 22:04.
	s, silence := runAhead(t, modelTenant, isSilent)
	s.requireValues("1", "c:rate", silence)

	// A file that has no results may have a typo, so it settles nothing.
	_, err := s.replay("backfill", ruleFile("c:rate", "typo"), silence, s.now, "--replace")
	require.NoError(t, err)
	s.requireValues("1", "c:rate", silence)

	out, err := s.client("rules")
	require.NoError(t, err)
	env := cli.Env{Ctx: t.Context(), Stdout: io.Discard, Stderr: io.Discard, Now: s.readClock}
	require.NoError(t, run(env, pasted(t, out)))
	out, err = s.client("rules")
	require.NoError(t, err)
	require.Contains(t, out, "No recording rule")

	const metrics = `count(count_over_time(c[1d])) + (count(count_over_time(c:rate[1d])) or vector(0))`
	midnight := silence.Truncate(24 * time.Hour).Add(24 * time.Hour)
	s.requireValues("1", metrics, midnight)
	s.mustBucket("verify")
	s.serveFlags = append(s.serveFlags, "--rules.dir="+t.TempDir()) // The rule need not catch up with the clock.
	s.restartAt(midnight)
	s.flush()
	s.compactFully()
	s.requireValues("1", metrics, midnight)
}

func TestHintOfBillingCloseCanBePasted(t *testing.T) {
	t.Parallel()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		httpapi.WriteData(w, struct{}{})
	}))
	defer server.Close()
	flags := []string{"--tenant=o'neil(lab)", "--url=" + server.URL}
	var out strings.Builder
	env := cli.Env{Ctx: t.Context(), Stdout: &out, Stderr: io.Discard, Now: time.Now}
	require.NoError(t, run(env, append([]string{"billing", "close", "2026-11"}, flags...)))
	require.Equal(t, append([]string{"capacity", "--all", "--range=2026-11"}, flags...), pasted(t, out.String()))
}

func TestExpiredInputsCauseNoNotice(t *testing.T) {
	t.Parallel()
	s, silence := runAhead(t, modelTenant, `irate(c[9m]) unless on () other{job="read"}`)
	s.rules = []modelRule{{selector("c"), day, 1000 * day}}
	s.restartAt(s.now.Add(50 * time.Hour))
	s.settle()
	s.flush()
	s.compactFully()
	s.requireValues("2", "c:rate", silence)
	before, err := s.client("rules") // The rule's first step may have run ahead of the first samples.
	require.NoError(t, err)

	s.mustSend(silence, silence.Add(time.Minute), 1, "__name__", "other", "job", "unread")
	s.settle()
	after, err := s.client("rules")
	require.NoError(t, err)
	withoutURL := regexp.MustCompile(`--url=\S+`)
	require.Equal(t, withoutURL.ReplaceAllString(before, ""), withoutURL.ReplaceAllString(after, ""))
}
