package main

import (
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"

	"github.com/alecthomas/kong"
	"github.com/stretchr/testify/require"
)

var (
	shellBlock = regexp.MustCompile("(?s)```sh\n(.*?)```")
	// varveCommand captures the arguments, up to a comment, a redirection or the next command.
	varveCommand = regexp.MustCompile(
		`(?m)(?:^ *|[|&(] *| -- )(?:\w+=\S+ )*(?:bin/)?varve((?: +` + shellWord + `)*)(?:[ );]|$)`)
	inlineCommand = regexp.MustCompile("`(?:bin/)?varve( [^`]+)`")
	quotedText    = regexp.MustCompile(`'([^']*)'|"([^"]*)"`)
)

const shellWord = `(?:[^\s'"#|&<>;)]|'[^']*'|"[^"]*")+`

// TestDocumentedCommandsParse includes the blocks and pages that TestDocumentedCommands in e2e does not run.
func TestDocumentedCommandsParse(t *testing.T) {
	pages, err := filepath.Glob("../../docs/guides/*.md")
	require.NoError(t, err)
	// The files that the examples name do not exist.
	anyFile := kong.NamedMapper("existingfile", kong.MapperFunc(func(ctx *kong.DecodeContext, _ reflect.Value) error {
		ctx.Scan.PopWhile(kong.Token.IsValue)
		return nil
	}))
	commandLines := 0
	for _, page := range append(pages, "../../README.md") {
		text, err := os.ReadFile(page)
		require.NoError(t, err)
		for _, block := range shellBlock.FindAllStringSubmatch(string(text), -1) {
			for _, m := range varveCommand.FindAllStringSubmatch(strings.ReplaceAll(block[1], "\\\n", ""), -1) {
				if _, err := newParser(&commands{}, anyFile).Parse(shellWords(m[1])); err != nil {
					t.Errorf("%s: varve%s: %v", page, m[1], err)
				}
				commandLines++
			}
		}
		// A command within a sentence may lack its arguments, but what it has must exist.
		for _, m := range inlineCommand.FindAllStringSubmatch(string(text), -1) {
			trace, err := kong.Trace(newParser(&commands{}, anyFile), shellWords(m[1]))
			require.NoError(t, err)
			if trace.Error != nil {
				t.Errorf("%s: varve%s: %v", page, m[1], trace.Error)
			}
		}
	}
	require.Greater(t, commandLines, 70, "the patterns no longer find the commands")
}

// shellWords splits a command line into arguments, and removes their quotes.
func shellWords(line string) (args []string) {
	for _, word := range regexp.MustCompile(shellWord).FindAllString(line, -1) {
		args = append(args, quotedText.ReplaceAllString(word, "$1$2"))
	}
	return args
}
