package allocation_test

import (
	"testing"

	"github.com/varvedb/varve/gpu/gputest"
)

func TestMain(m *testing.M) { gputest.Main(m) }

func TestCases(t *testing.T) { gputest.RunCases(t, "testdata") }
