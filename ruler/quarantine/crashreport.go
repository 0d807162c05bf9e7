package quarantine

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"runtime/debug"
)

// crashReportFile, in the data directory, receives a copy of the runtime's output if the process crashes.
const crashReportFile = "crash-report"

// TrackCrashes passes the crash report that the previous process has left in dir to ReportCrash, and prepares that of
// this process.
func (g *Guard) TrackCrashes(ctx context.Context, dir string) error {
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return err
	}
	path := filepath.Join(dir, crashReportFile)
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer file.Close()

	report, err := io.ReadAll(io.LimitReader(file, 1<<20)) // The goroutine that crashed comes first.
	if err != nil {
		return err
	}
	g.ReportCrash(ctx, report)
	if err := file.Truncate(0); err != nil {
		return err
	}
	return debug.SetCrashOutput(file, debug.CrashOptions{})
}
