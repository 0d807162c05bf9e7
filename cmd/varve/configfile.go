package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/alecthomas/kong"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/pkg/secret"
)

// configFile is a kong.Resolver that reads flag values from a YAML file. Each flag name is a key path, so
// --query.timeout=3m is written as:
//
//	query:
//	  timeout: 3m
type configFile struct {
	path   string
	text   string                  // Without comments, which may hold secrets.
	values map[string]*configValue // By flag name.
}

type configValue struct {
	value any
	line  int
	used  bool // False if the command line overrides the value.
}

// configFileArg returns the value of --config.file. It is needed before parsing, because the file supplies flag values.
func configFileArg(args []string) string {
	for i, a := range args {
		if value, ok := strings.CutPrefix(a, "--config.file="); ok {
			return value
		}
		if a == "--config.file" && i+1 < len(args) {
			return args[i+1]
		}
	}
	return ""
}

// readConfigFile reads the file at path. An empty path yields an empty configuration.
func readConfigFile(path string) (*configFile, error) {
	c := &configFile{path: path, values: map[string]*configValue{}}
	if path == "" {
		return c, nil
	}
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, fmt.Errorf("read config file: %w", err)
	}

	var doc, extra yaml.Node
	decoder := yaml.NewDecoder(bytes.NewReader(text))
	switch err := decoder.Decode(&doc); {
	case errors.Is(err, io.EOF):
		return c, nil
	case err != nil:
		return nil, fmt.Errorf("parse %s: %w", path, secret.YAMLError(err))
	}
	switch err := decoder.Decode(&extra); {
	case err == nil:
		return nil, c.errorf(extra.Line, "multiple YAML documents are not supported")
	case !errors.Is(err, io.EOF):
		return nil, fmt.Errorf("parse %s: %w", path, secret.YAMLError(err))
	}
	if err := c.flatten("", doc.Content[0]); err != nil {
		return nil, err
	}

	dropComments(&doc)
	text, err = yaml.Marshal(&doc)
	c.text = string(text)
	return c, err
}

func dropComments(n *yaml.Node) {
	n.HeadComment = ""
	n.LineComment = ""
	n.FootComment = ""
	for _, child := range n.Content {
		dropComments(child)
	}
}

// flatten records the values below n under their flag names. key is the dotted path to n, and empty for the root.
func (c *configFile) flatten(key string, n *yaml.Node) error {
	if len(key) > 256 { // Longer than any flag, and the only bound on a recursive anchor.
		return c.errorf(n.Line, "keys are nested too deeply")
	}
	switch n.Kind {
	case yaml.MappingNode:
		for i := 0; i < len(n.Content); i += 2 {
			name, value := n.Content[i], n.Content[i+1]
			// A missing space, as in {key:value}, makes a possibly secret value part of the key, which errors quote.
			if strings.ContainsAny(name.Value, ":= ") {
				return c.errorf(name.Line, "keys must not contain colons, equals signs or spaces")
			}
			childKey := strings.TrimPrefix(key+"."+name.Value, ".")
			if err := c.flatten(childKey, value); err != nil {
				return err
			}
		}
		return nil
	case yaml.SequenceNode:
		items := make([]any, 0, len(n.Content))
		for _, item := range n.Content {
			if item.Kind != yaml.ScalarNode && key != "" { // set rejects a list at the top level.
				return c.errorf(item.Line, "items of %s must be scalars", key)
			}
			items = append(items, item.Value)
		}
		return c.set(key, n.Line, items)
	case yaml.AliasNode:
		return c.flatten(key, n.Alias)
	default:
		return c.set(key, n.Line, n.Value)
	}
}

func (c *configFile) set(key string, line int, value any) error {
	if key == "" {
		return c.errorf(line, "expected a mapping of flag names to values")
	}
	if prev, ok := c.values[key]; ok {
		return c.errorf(line, "key %s is already set on line %d", key, prev.line)
	}
	c.values[key] = &configValue{value: value, line: line}
	return nil
}

func (c *configFile) errorf(line int, format string, args ...any) error {
	return fmt.Errorf("%s:%d: %w", c.path, line, fmt.Errorf(format, args...))
}

// Validate implements kong.Resolver. Keys are checked against the server's flags, whichever command runs, so that all
// commands can share the server's file.
func (c *configFile) Validate(app *kong.Application) error {
	var errs []error
	for _, key := range slices.Sorted(maps.Keys(c.values)) {
		if !slices.ContainsFunc(app.DefaultCmd.Flags, func(f *kong.Flag) bool { return f.Name == key }) {
			errs = append(errs, c.errorf(c.values[key].line, "unknown key %s", key))
		}
	}
	return errors.Join(errs...)
}

// Resolve implements kong.Resolver.
func (c *configFile) Resolve(_ *kong.Context, _ *kong.Path, flag *kong.Flag) (any, error) {
	v := c.values[flag.Name]
	if v == nil {
		return nil, nil
	}
	v.used = true
	return v.value, nil
}

// annotate prefixes err with the file name and line number if err is about a flag that the file sets.
func (c *configFile) annotate(err error) error {
	if err == nil {
		return nil
	}
	for key, v := range c.values {
		if v.used && strings.HasPrefix(err.Error(), "--"+key+":") {
			return c.errorf(v.line, "%w", err)
		}
	}
	return err
}
