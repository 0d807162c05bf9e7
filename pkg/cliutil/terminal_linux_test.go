package cliutil_test

import (
	"bufio"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/varvedb/varve/pkg/cliutil"
)

// openTerminal returns a pseudoterminal of 100 columns, and a reader of what it displays.
func openTerminal(t *testing.T) (*os.File, *bufio.Reader) {
	display, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Skipf("no pseudoterminal: %v", err)
	}
	t.Cleanup(func() { display.Close() })
	fd := int(display.Fd())
	require.NoError(t, unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0))
	require.NoError(t, unix.IoctlSetWinsize(fd, unix.TIOCSWINSZ, &unix.Winsize{Col: 100}))
	number, err := unix.IoctlGetUint32(fd, unix.TIOCGPTN)
	require.NoError(t, err)
	terminal, err := os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	require.NoError(t, err)
	t.Cleanup(func() { terminal.Close() })
	return terminal, bufio.NewReader(display)
}

func TestGuardTerminal(t *testing.T) {
	const text = "機\t\x1b]0;title\a\r\u009b\u202e\n"

	t.Run("terminal", func(t *testing.T) {
		terminal, display := openTerminal(t)
		out := cliutil.GuardTerminal(terminal)
		require.Equal(t, 100, cliutil.TerminalWidth(out))
		for _, b := range []byte(text) { // A buffered writer can split a character.
			_, err := out.Write([]byte{b})
			require.NoError(t, err)
		}
		line, err := display.ReadString('\n')
		require.NoError(t, err)
		require.Equal(t, "機\t�]0;title����\r\n", line) // The terminal adds the carriage return.
	})

	t.Run("file", func(t *testing.T) {
		file, err := os.Create(filepath.Join(t.TempDir(), "out"))
		require.NoError(t, err)
		defer file.Close()
		out := cliutil.GuardTerminal(file)
		require.Zero(t, cliutil.TerminalWidth(out))
		fmt.Fprint(out, text)
		written, err := os.ReadFile(file.Name())
		require.NoError(t, err)
		require.Equal(t, text, string(written))
	})
}
