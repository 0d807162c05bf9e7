package invariants_test

import (
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/invariants"
)

func TestViolationCannotBeRecovered(t *testing.T) {
	const childVariable = "VARVE_TEST_VIOLATION"
	if os.Getenv(childVariable) != "" {
		defer func() { _ = recover() }()
		invariants.Failf("%d is odd", 3)
		return
	}

	child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
	child.Env = append(os.Environ(), childVariable+"=1")
	out, err := child.CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), invariants.Prefix+"3 is odd")
	require.Contains(t, string(out), "invariants_test.go:", "the stack trace shows the check")
}
