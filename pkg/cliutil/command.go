package cliutil

import (
	"fmt"
	"regexp"
	"strings"
)

var (
	flagPrefix = regexp.MustCompile(`^--[\w.-]+=`)
	plainWord  = regexp.MustCompile(`^[\w.,:/@+-]+$`)
)

// Command returns a command line, or a part of one, from which a POSIX shell reads exactly the given words. Every
// printed command with text from a user or a sender must come from here.
//
// Give a flag as one word, such as "--tenant=" + name, so that a value that begins with a dash is not taken for a flag.
// For the same reason, pass a positional path through PathArg.
func Command(words ...string) string {
	quoted := make([]string, len(words))
	for i, word := range words {
		flag := flagPrefix.FindString(word)
		quoted[i] = flag + quoteWord(word[len(flag):])
	}
	return strings.Join(quoted, " ")
}

func quoteWord(word string) string {
	if plainWord.MatchString(word) {
		return word
	}
	if Printable(word) == word {
		return "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
	}
	// Control characters would act on the terminal, so printf spells the word. But a shell drops the line breaks at the
	// end of its output.
	text := strings.TrimRight(word, "\n")
	var octal strings.Builder
	for _, b := range []byte(text) {
		fmt.Fprintf(&octal, `\%03o`, b)
	}
	return `"$(printf '` + octal.String() + `')` + word[len(text):] + `"`
}

// ModelBackfill returns the command that replaces a tenant's GPU model on the days from start to end.
func ModelBackfill(tenant, start, end string) string {
	return Command("varve", "rules", "backfill", "--gpu", "--replace", "--start="+start, "--end="+end, "--tenant="+tenant)
}

// PathArg returns a form of a file's path that cannot be taken for a flag.
func PathArg(path string) string {
	if strings.HasPrefix(path, "-") {
		return "./" + path
	}
	return path
}
