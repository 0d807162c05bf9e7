package sitetest

import (
	"runtime/debug"
	"testing"
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(200) // These tests allocate much.
	m.Run()
}
