package main

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/alecthomas/kong"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/pkg/input"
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
	value any  // A string, or a []string for a list.
	null  bool // The value is missing, or is written as null or ~.
	line  int
	used  bool // False if the command line overrides the value.
}

// configFileArg returns the value of --config.file. It is needed before parsing, because the file supplies flag values.
func configFileArg(args []string) (path string, _ error) {
	for i, a := range args {
		value, ok := strings.CutPrefix(a, "--config.file=")
		if a == "--config.file" && i+1 < len(args) {
			value, ok = args[i+1], true
		}
		if !ok {
			continue
		}
		if path != "" && value != path {
			return "", fmt.Errorf("--config.file names both %s and %s; merge them into one file", path, value)
		}
		path = value
	}
	return path, nil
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

	file, err := input.ParseYAML(text)
	if err != nil {
		return nil, fmt.Errorf("parse %s: %w", path, secret.YAMLError(err))
	}
	if file.Root == nil {
		return c, nil
	}
	if err := file.CheckCommas(); err != nil {
		return nil, fmt.Errorf("parse %s: %w", path, err)
	}
	if err := c.flatten("", file.Root); err != nil {
		return nil, err
	}

	dropComments(file.Root)
	text, err = yaml.Marshal(file.Root)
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
		items := make([]string, 0, len(n.Content))
		for _, item := range n.Content {
			if item.Kind != yaml.ScalarNode && key != "" { // set rejects a list at the top level.
				return c.errorf(item.Line, "items of %s must be scalars", key)
			}
			if input.IsNull(item) && key != "" {
				return c.errorf(item.Line, "an item of %s is missing", key)
			}
			items = append(items, item.Value)
		}
		return c.set(key, n, items)
	case yaml.AliasNode:
		return c.flatten(key, n.Alias)
	default:
		return c.set(key, n, n.Value)
	}
}

func (c *configFile) set(key string, n *yaml.Node, value any) error {
	line := n.Line
	if key == "" {
		return c.errorf(line, "expected a mapping of flag names to values")
	}
	if key == "config.file" {
		return c.errorf(line, "a configuration file cannot include another; merge them into one file")
	}
	if prev, ok := c.values[key]; ok {
		return c.errorf(line, "key %s is already set on line %d", key, prev.line)
	}
	c.values[key] = &configValue{value: value, null: input.IsNull(n), line: line}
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
	_, isList := v.value.([]string)
	// Where each value is one item, such as a URL, an empty one is more likely a template's unset variable than [].
	isEmptyList := flag.IsCumulative() && flag.Tag.Sep == ',' && v.value == ""
	switch {
	case v.null && !isEmptyList:
		return nil, errors.New(`value is missing; remove the key for the default, or write "" or [] for an empty one`)
	case isList && !flag.IsCumulative():
		return nil, errors.New("expected a single value, not a list")
	case isEmptyList:
		return []string{}, nil
	}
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
