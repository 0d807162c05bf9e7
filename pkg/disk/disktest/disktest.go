// Package disktest provides small file systems for tests.
package disktest

import (
	"fmt"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"
)

// Volume returns the root of an empty file system of the given size, or skips the test if it cannot mount one.
func Volume(t testing.TB, bytes int64) string {
	t.Helper()
	dir := t.TempDir()
	if err := exec.Command("mount", "-t", "tmpfs", "-o", fmt.Sprint("size=", bytes), "tmpfs", dir).Run(); err != nil {
		t.Skipf("mounting a tmpfs requires root: %v", err)
	}
	t.Cleanup(func() { require.NoError(t, exec.Command("umount", "--lazy", dir).Run()) })
	return dir
}
