package main

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/alecthomas/kong"
)

// withSuggestion adds to a parse error what the user probably meant, where kong cannot tell. Kong reveals the word
// that it has rejected only in its message.
func withSuggestion(err *kong.ParseError) error {
	problem, _, _ := strings.Cut(err.Error(), ", did you mean")
	if word, ok := strings.CutPrefix(problem, "unexpected argument "); ok {
		return suggestCommand(err, word)
	}
	return err
}

// suggestCommand names the commands that word is the last part of, as "doctor" is of "gpu doctor", or else resembles.
func suggestCommand(err *kong.ParseError, word string) error {
	app := err.Context.Model
	selected := err.Context.Selected()
	isDefault := selected == app.DefaultCmd || selected.Parent.DefaultCmd == selected
	if !isDefault && selected.Leaf() {
		return err // The command is complete, and the word is a surplus argument.
	}
	parents := strings.Fields(selected.Parent.Path())
	if slices.Contains(parents, "rules") && word == "test" {
		return errors.New(`unexpected argument test; use "promtool test rules", as docs/guides/rules.md shows`)
	}
	var paths []string
	for _, cmd := range app.Leaves(true) {
		if cmd.Name == word {
			paths = append(paths, strconv.Quote(cmd.FullPath()))
		}
	}
	if len(paths) > 0 {
		return fmt.Errorf("unexpected argument %s, did you mean %s?", word, strings.Join(paths, " or "))
	}
	if !isDefault {
		return err
	}
	// Kong takes an unknown word for an argument of the default command. Without one, it suggests similar names.
	strict := newParser(&commands{})
	strict.Model.DefaultCmd = nil
	for _, cmd := range strict.Model.Children {
		cmd.DefaultCmd = nil
	}
	trace, traceErr := kong.Trace(strict, append(parents, word))
	if traceErr != nil || trace.Error == nil {
		return err
	}
	return trace.Error
}
