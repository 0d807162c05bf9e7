package gpu_test

import (
	"testing"

	"github.com/varvedb/varve/gpu/gputest"
)

// TestCases runs the cases of the stages that have no test of their own.
func TestCases(t *testing.T) {
	t.Parallel()
	gputest.RunCases(t, "testdata/cases")
}
