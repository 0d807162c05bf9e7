// Package invariants lets test builds check what INVARIANT comments promise. Without the build tag invariants, the
// compiler removes a check such as this one:
//
//	if invariants.Enabled && len(batch.Refs) == 0 {
//		invariants.Failf("empty batch of metric %q", batch.Metric)
//	}
//
// A check must have no side effects, and must not change the complexity of its caller. It is for bugs only: invalid
// input from a client, a peer or a file needs an error, in every build.
package invariants

import (
	"fmt"
	"os"
	"runtime/debug"
)

// Prefix begins the report of a violation. Tests look for it in the output of the processes that they start.
const Prefix = "invariant violated: "

// Failf reports a violation with a stack trace, and ends the process.
//
// It does not panic, because queries, rule groups and HTTP handlers recover from that. A test that expects an error,
// or that retries, would then pass.
func Failf(format string, args ...any) {
	fmt.Fprintf(os.Stderr, "%s%s\n\n%s", Prefix, fmt.Sprintf(format, args...), debug.Stack())
	os.Exit(2)
}
