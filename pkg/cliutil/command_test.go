package cliutil

import (
	"math/rand/v2"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestShellReadsTheWordsOfACommand(t *testing.T) {
	values := []string{"", "o'neil(lab)", "-x", "a b", "*", "~", "#", "$HOME", "a\n", "\x1b[2J", "\xff", "%s", "a=b", "é"}
	alphabet := []rune("a-='\"\\$`!*?(){}[]<>|&;#~% \t\n\r\u202e")
	rng := rand.New(rand.NewPCG(1, 2))
	for range 100 {
		value := make([]rune, rng.IntN(6))
		for i := range value {
			value[i] = alphabet[rng.IntN(len(alphabet))]
		}
		values = append(values, string(value))
	}
	var words []string
	for _, value := range values {
		words = append(words, value, "--flag="+value)
	}

	line := Command(words...)
	require.Equal(t, PrintableLines(line), line)
	sh := exec.CommandContext(t.Context(), "sh", "-c", `printf '%s\0' `+line)
	sh.Dir = t.TempDir()
	out, err := sh.Output()
	require.NoError(t, err)
	require.Equal(t, strings.Join(words, "\x00")+"\x00", string(out))
}

func TestCommandQuotesOnlyWhatNeedsIt(t *testing.T) {
	got := Command("varve", "--start=2026-12-01T00:00:00Z", "--tenant=a b", PathArg("-old"), PathArg("/new"))
	require.Equal(t, "varve --start=2026-12-01T00:00:00Z --tenant='a b' ./-old /new", got)
}
