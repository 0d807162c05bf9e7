package leaks_test

import (
	"testing"
	"time"

	"github.com/varvedb/varve/pkg/leaks"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// A goroutine that exits within the grace period is not a leak.
func TestSlowExit(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for a slow goroutine")
	}
	go time.Sleep(2 * time.Second)
}
