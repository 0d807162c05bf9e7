package leaks_test

import (
	"testing"
	"time"

	"github.com/varvedb/varve/pkg/leaks"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// A goroutine that exits within the grace period is not a leak.
func TestSlowExit(*testing.T) {
	go time.Sleep(time.Second)
}
