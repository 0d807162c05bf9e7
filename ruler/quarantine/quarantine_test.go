package ruler_test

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
)

const (
	quarantinedGroups = "varve_ruler_quarantined_groups"
	bombRule          = "{alert: Bomb, expr: bomb}"
)

// onBomb calls f for each query of bombRule, and returns their number.
func (w *world) onBomb(f func(context.Context)) *atomic.Int64 {
	var calls atomic.Int64
	w.onQuery(func(ctx context.Context, expr string) {
		if expr == "bomb" {
			calls.Add(1)
			f(ctx)
		}
	})
	return &calls
}

func (w *world) crashRecords() (names []string) {
	for name := range w.bucket.Objects() {
		if strings.Contains(name, "/quarantine/") {
			names = append(names, name)
		}
	}
	return names
}

func TestPanicQuarantinesGroup(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		calls := w.onBomb(func(context.Context) { panic("bug") })
		w.temp(0, 30)
		w.setRules(bombRule)
		w.until(1.5)
		m, other := w.run("r1"), w.run("r2")
		w.until(3.5)
		m, other = owner(m, other) // m is now the ruler that evaluates the group.
		before := calls.Load()
		require.Positive(t, before)
		m.kill()
		w.until(5.5)
		require.Equal(t, before, calls.Load(), "the next ruler must not evaluate it")
		require.Contains(t, other.lastError("Bomb"), "group is quarantined, because its evaluation panicked")
		require.Contains(t, strings.Join(other.get("a", "rules").Warnings, ""), "quarantined")
		require.EqualValues(t, 1, other.metric(quarantinedGroups))

		// An operator can release it, and a tenant can change it or delete it.
		require.NoError(t, w.bucket.Delete(t.Context(), w.crashRecords()[0]))
		w.until(8.5)
		require.Equal(t, before+1, calls.Load()) // It has panicked once more, and is back in quarantine.
		w.setRules(countRule)
		w.until(9.5)
		require.Empty(t, other.lastError("gpus"))
		require.Zero(t, other.metric(quarantinedGroups))
		require.NoError(t, w.setFile("a/f.yml", ""))
		w.until(10)
		require.Empty(t, w.crashRecords())
	})
}

func TestUnrelatedKillsQuarantineNothing(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		calls := w.onBomb(func(ctx context.Context) { <-ctx.Done() })
		// The memory is nearly full, but does not grow. Only growth during an evaluation is evidence.
		w.also(func(_ *ruler.Config, o *ruler.Options) { o.Memory = func() (int64, int64) { return 95, 100 } })
		w.setRules(bombRule)
		for i := range 5 {
			m := w.run("r1")
			w.until(float64(i + 1))
			require.EqualValues(t, i+1, calls.Load())
			m.kill()
		}
		require.Empty(t, w.crashRecords())
	})
}

func TestExhaustingMemoryQuarantinesGroup(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		var used atomic.Int64
		w.also(func(_ *ruler.Config, o *ruler.Options) { o.Memory = func() (int64, int64) { return used.Load(), 100 } })
		calls := w.onBomb(func(ctx context.Context) {
			time.Sleep(time.Second)
			used.Store(100)
			<-ctx.Done()
		})
		w.onQuery(func(_ context.Context, expr string) {
			if expr == "1" { // It is running when the memory runs out.
				time.Sleep(10 * time.Second)
			}
		})
		w.setRules(bombRule)
		require.NoError(t, w.setFile("b/f.yml", "groups: [{name: g, rules: [{alert: Bystander, expr: '1'}]}]"))
		w.until(1.3)
		// The first death makes both groups suspects. Suspects take turns, so the second convicts only the bomb.
		// Bystander's record is withdrawn once it survives an evaluation, which leaves one record; see watchMemory.
		for range 2 {
			m := w.run("r1")
			for used.Load() == 0 {
				time.Sleep(100 * time.Millisecond)
			}
			time.Sleep(time.Second)
			m.kill()
			used.Store(0)
		}
		m := w.run("r1")
		w.until(4.5)
		require.EqualValues(t, 2, calls.Load())
		require.Contains(t, m.lastError("Bomb"), "memory ran out during two")
		require.Len(t, w.pages("Bystander"), 1)
		require.Len(t, w.crashRecords(), 1)
	})
}

// A tenant overrides a built-in alert with one that panics. Once that is quarantined, the built-in one runs again.
func TestQuarantineKeepsBuiltInAlerts(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		calls := w.onBomb(func(context.Context) { panic("bug") })
		w.failGPUs(1, 3)
		w.send("bomb", 0, 10, constant(1)) // Otherwise the model would skip its query.
		require.NoError(t, w.setFile("a/f.yml",
			"groups: [{name: varve.gpu.alerts, rules: [{alert: GPURowRemapFailed, expr: bomb}]}]"))
		w.until(1.5)
		m := w.run("r1")
		w.until(5.5)
		require.EqualValues(t, 1, calls.Load())
		// The GPU fails at minute 3, and the ruler's query offset is one minute, so the alert arrives in minute 4.
		require.Equal(t, []string{"4-"}, w.pages("GPURowRemapFailed"))
		require.Contains(t, strings.Join(m.get("a", "rules").Warnings, ""), "alerts in the GPU model are quarantined")
		require.EqualValues(t, 1, m.metric(quarantinedGroups))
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
		// Tracebacks then include the pprof labels of goroutines, by which ReportCrash identifies the group.
		t.Setenv("GODEBUG", "tracebacklabels=1")
		simulate(t, func(_ *testing.T, w *world) {
			w.onBomb(func(context.Context) {
				crashes[kind].crash()
				for { // The group must be running when a signal arrives.
					os.Getpid()
				}
			})
			w.setRules(bombRule)
			w.run("r1")
			w.until(1)
		})
	}
	for kind, c := range crashes {
		report := crashReport(t, kind)
		simulateCase(t, kind, func(t *testing.T, w *world) {
			calls := w.onBomb(func(context.Context) {})
			w.setRules(bombRule)
			// A member of this name evaluates nothing, so the record is in the bucket before any ruler runs the group.
			w.run("querier").ReportCrash(t.Context(), report)
			m := w.run("r2")
			w.until(1)
			require.Equal(t, c.blamed, calls.Load() == 0, "%s: %.3000s", kind, report)
			require.Equal(t, c.blamed, strings.Contains(m.lastError("Bomb"), "it crashed a ruler"), kind)
		})
	}
}
