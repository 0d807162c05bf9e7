package cliutil

import (
	"io"
	"os"
	"strings"
	"sync"
	"unicode"

	"golang.org/x/term"
	"golang.org/x/text/runes"
	"golang.org/x/text/transform"
)

// Printable makes a label's value safe to print within a line. It replaces control characters, including line breaks,
// and the marks that reverse the direction of text.
func Printable(text string) string { return strings.Map(printableRune, text) }

// PrintableLines is like Printable, but keeps line breaks and tabs.
func PrintableLines(text string) string { return strings.Map(printableLayoutRune, text) }

func printableRune(r rune) rune {
	if unicode.IsControl(r) || unicode.Is(unicode.Bidi_Control, r) {
		return unicode.ReplacementChar
	}
	return r
}

func printableLayoutRune(r rune) rune {
	if r == '\n' || r == '\t' {
		return r
	}
	return printableRune(r)
}

// terminal is a filtered writer to a terminal. Like a file, it is safe for concurrent use.
type terminal struct {
	fd     int
	mu     sync.Mutex
	filter *transform.Writer // It holds back the start of a character that a write has split.
}

func (t *terminal) Write(p []byte) (int, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.filter.Write(p)
}

// GuardTerminal returns a writer to f. If f is a terminal, the writer filters its input as PrintableLines does, because
// whoever can write a series chooses its labels. Files and pipes get exact bytes.
func GuardTerminal(f *os.File) io.Writer {
	fd := int(f.Fd())
	if !term.IsTerminal(fd) {
		return f
	}
	return &terminal{fd: fd, filter: transform.NewWriter(f, runes.Map(printableLayoutRune))}
}

// TerminalWidth returns the columns of a writer from GuardTerminal, or 0 if it is not a terminal of a known size.
func TerminalWidth(out io.Writer) int {
	t, ok := out.(*terminal)
	if !ok {
		return 0
	}
	width, _, err := term.GetSize(t.fd)
	if err != nil {
		return 0
	}
	return width
}
