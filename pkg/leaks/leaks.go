// Package leaks detects goroutine leaks in tests.
package leaks

import (
	"testing"
	"time"

	"go.uber.org/goleak"
)

// Main runs a package's tests and fails if they leak goroutines that options do not exempt. Call it from TestMain.
func Main(m *testing.M, options ...goleak.Option) {
	goleak.VerifyTestMain(graceRunner{M: m, options: options}, options...)
}

// graceRunner gives goroutines a minute to exit. goleak's half second is too short for connection teardown on slow
// machines.
type graceRunner struct {
	*testing.M
	options []goleak.Option
}

// Run implements goleak.TestingM.
func (r graceRunner) Run() int {
	code := r.M.Run()
	if code != 0 {
		return code
	}
	start := time.Now()
	for time.Since(start) < time.Minute && goleak.Find(r.options...) != nil {
		time.Sleep(100 * time.Millisecond)
	}
	return code
}
