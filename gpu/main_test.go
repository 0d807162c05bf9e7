package gpu_test

import (
	"testing"

	"github.com/varvedb/varve/gpu/gputest"
)

func TestMain(m *testing.M) { gputest.Main(m) }
