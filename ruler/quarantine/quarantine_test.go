package quarantine_test

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

const quarantinedGroups = "varve_ruler_quarantined_groups"

func crashRecords(w *rulertest.World) (names []string) {
	for name := range w.Bucket.Objects() {
		if strings.Contains(name, "/quarantine/") {
			names = append(names, name)
		}
	}
	return names
}

func TestPanicQuarantinesGroup(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		calls := w.OnBomb(func(context.Context) { panic("bug") })
		w.Temp(0, 30)
		w.SetRules(rulertest.BombRule)
		w.Until(1.5)
		m, other := w.Run("r1"), w.Run("r2")
		w.Until(3.5)
		m, other = rulertest.Owner(m, other) // m is now the ruler that evaluates the group.
		before := calls.Load()
		require.Positive(t, before)
		m.Kill()
		w.Until(5.5)
		require.Equal(t, before, calls.Load(), "the next ruler must not evaluate it")
		require.Contains(t, other.LastError("Bomb"), "group is quarantined, because its evaluation panicked")
		require.Contains(t, strings.Join(other.Get("a", "rules").Warnings, ""), "quarantined")
		require.EqualValues(t, 1, other.Metric(quarantinedGroups))

		// An operator can release it, and a tenant can change it or delete it.
		require.NoError(t, w.Bucket.Delete(t.Context(), crashRecords(w)[0]))
		w.Until(8.5)
		require.Equal(t, before+1, calls.Load()) // It has panicked once more, and is back in quarantine.
		w.SetRules(rulertest.CountRule)
		w.Until(9.5)
		require.Empty(t, other.LastError("gpus"))
		require.Zero(t, other.Metric(quarantinedGroups))
		require.NoError(t, w.SetFile("a/f.yml", ""))
		w.Until(10)
		require.Empty(t, crashRecords(w))
	})
}

func TestUnrelatedKillsQuarantineNothing(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		calls := w.OnBomb(func(ctx context.Context) { <-ctx.Done() })
		// The memory is nearly full, but does not grow. Only growth during an evaluation is evidence.
		w.Also(func(_ *ruler.Config, o *ruler.Options) { o.Memory = func() (int64, int64) { return 95, 100 } })
		w.SetRules(rulertest.BombRule)
		for i := range 5 {
			m := w.Run("r1")
			w.Until(float64(i + 1))
			require.EqualValues(t, i+1, calls.Load())
			m.Kill()
		}
		require.Empty(t, crashRecords(w))
	})
}

func TestExhaustingMemoryQuarantinesGroup(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		var used atomic.Int64
		w.Also(func(_ *ruler.Config, o *ruler.Options) { o.Memory = func() (int64, int64) { return used.Load(), 100 } })
		calls := w.OnBomb(func(ctx context.Context) {
			time.Sleep(time.Second)
			used.Store(100)
			<-ctx.Done()
		})
		w.OnQuery(func(_ context.Context, expr string) {
			if expr == "1" { // It is running when the memory runs out.
				time.Sleep(10 * time.Second)
			}
		})
		w.SetRules(rulertest.BombRule)
		require.NoError(t, w.SetFile("b/f.yml", "groups: [{name: g, rules: [{alert: Bystander, expr: '1'}]}]"))
		w.Until(1.3)
		// The first death makes both groups suspects. Suspects take turns, so the second convicts only the bomb.
		// Bystander's record is withdrawn once it survives an evaluation, which leaves one record; see Guard.watch.
		for range 2 {
			m := w.Run("r1")
			for used.Load() == 0 {
				time.Sleep(100 * time.Millisecond)
			}
			time.Sleep(time.Second)
			m.Kill()
			used.Store(0)
		}
		m := w.Run("r1")
		w.Until(4.5)
		require.EqualValues(t, 2, calls.Load())
		require.Contains(t, m.LastError("Bomb"), "memory ran out during two")
		require.Len(t, w.Pages("Bystander"), 1)
		require.Len(t, crashRecords(w), 1)
	})
}

// A tenant overrides a built-in alert with one that panics. Once that is quarantined, the built-in one runs again.
func TestQuarantineKeepsBuiltInAlerts(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		calls := w.OnBomb(func(context.Context) { panic("bug") })
		w.FailGPUs(1, 3)
		w.Send("bomb", 0, 10, rulertest.Constant(1)) // Otherwise the model would skip its query.
		require.NoError(t, w.SetFile("a/f.yml",
			"groups: [{name: varve.gpu.alerts, rules: [{alert: GPURowRemapFailed, expr: bomb}]}]"))
		w.Until(1.5)
		m := w.Run("r1")
		w.Until(5.5)
		require.EqualValues(t, 1, calls.Load())
		// The GPU fails at minute 3, and the ruler's query offset is one minute, so the alert arrives in minute 4.
		require.Equal(t, []string{"4-"}, w.Pages("GPURowRemapFailed"))
		require.Contains(t, strings.Join(m.Get("a", "rules").Warnings, ""), "alerts in the GPU model are quarantined")
		require.EqualValues(t, 1, m.Metric(quarantinedGroups))
	})
}

func recurse(n int) int { return recurse(n+1) + 1 } //nolint:staticcheck // It is meant to overflow the stack.

func overflowStack() {
	debug.SetMaxStack(1 << 20)
	os.Exit(recurse(0))
}

// crashes holds the ways to end a process, by the name that it gets in VARVE_TEST_CRASH.
// SIGQUIT hits whichever goroutine is running, so blame ignores its report. SIGKILL leaves no report.
var crashes = map[string]struct {
	crash  func()
	blamed bool // The group that was running is quarantined.
}{
	"stack overflow":       {crash: overflowStack, blamed: true},
	"panic in a goroutine": {crash: func() { go panic("bug") }, blamed: true},
	"SIGQUIT":              {crash: func() { _ = syscall.Kill(os.Getpid(), syscall.SIGQUIT) }},
	"SIGKILL":              {crash: func() { _ = syscall.Kill(os.Getpid(), syscall.SIGKILL) }},
}

// crashReport runs a ruler in another process, which crashes while it evaluates bombRule.
func crashReport(t *testing.T, kind string) []byte {
	path := filepath.Join(t.TempDir(), "report")
	cmd := exec.Command(os.Args[0], "-test.run=^TestFatalErrorQuarantinesGroup$", "-test.timeout=1m")
	cmd.Env = append(os.Environ(), "VARVE_TEST_CRASH="+kind, "VARVE_TEST_REPORT="+path, "TMPDIR="+t.TempDir())
	require.Error(t, cmd.Run())
	report, err := os.ReadFile(path)
	require.NoError(t, err)
	return report
}

func TestFatalErrorQuarantinesGroup(t *testing.T) {
	if kind := os.Getenv("VARVE_TEST_CRASH"); kind != "" {
		// This is the child process of crashReport, which never leaves this block.
		file, err := os.Create(os.Getenv("VARVE_TEST_REPORT"))
		require.NoError(t, err)
		require.NoError(t, debug.SetCrashOutput(file, debug.CrashOptions{}))
		rulertest.Simulate(t, func(_ *testing.T, w *rulertest.World) {
			w.OnBomb(func(context.Context) {
				crashes[kind].crash()
				for { // The group must be running when a signal arrives.
					os.Getpid()
				}
			})
			w.SetRules(rulertest.BombRule)
			w.Run("r1")
			w.Until(1)
		})
	}
	for kind, c := range crashes {
		report := crashReport(t, kind)
		rulertest.SimulateCase(t, kind, func(t *testing.T, w *rulertest.World) {
			calls := w.OnBomb(func(context.Context) {})
			w.SetRules(rulertest.BombRule)
			// A member of this name evaluates nothing, so the record is in the bucket before any ruler runs the group.
			w.Run("querier").Guard.ReportCrash(t.Context(), report)
			m := w.Run("r2")
			w.Until(1)
			require.Equal(t, c.blamed, calls.Load() == 0, "%s: %.3000s", kind, report)
			require.Equal(t, c.blamed, strings.Contains(m.LastError("Bomb"), "it crashed a ruler"), kind)
		})
	}
}
