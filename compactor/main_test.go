package compactor

import (
	"runtime/debug"
	"testing"
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(400) // These tests allocate much and keep little.
	m.Run()
}
