package rules

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/pkg/input"
)

const (
	// maxExpandedBytes limits a document with its aliases expanded. Each node counts as nodeBytes plus its text, which
	// allows for about 10,000 typical rules.
	maxExpandedBytes = 32 << 20
	nodeBytes        = 160
	// maxIndicators bounds the parser's memory, which is up to 400 bytes for each indicator (see countIndicators).
	// Unlike the other limits, it is checked before parsing.
	maxIndicators = 250_000
	// maxKeys limits the size of a mapping. The decoder compares all pairs of keys.
	maxKeys = 1000
)

// CheckYAML returns an error unless content is at most one YAML document that is cheap to decode. The decoder itself
// limits only the number of nodes that aliases add, not their size, and reports each pair of equal keys.
func CheckYAML(content []byte) error {
	documents, err := parseYAML(content)
	if err != nil {
		return err
	}
	if len(documents) > 1 {
		return errors.New("multiple YAML documents are not supported")
	}
	return nil
}

// parseYAML returns the root of each document that is not empty. The limits apply to all documents together.
func parseYAML(content []byte) ([]*yaml.Node, error) {
	if n := countIndicators(content); n > maxIndicators {
		return nil, fmt.Errorf("the document has %d separators and brackets, limit is %d", n, maxIndicators)
	}
	decoder := yaml.NewDecoder(bytes.NewReader(content))
	remaining := maxExpandedBytes
	var roots []*yaml.Node
	for {
		var document yaml.Node
		err := decoder.Decode(&document)
		if errors.Is(err, io.EOF) {
			return roots, nil
		}
		if err != nil {
			return nil, input.ExplainSyntax(content, err)
		}
		if err := checkNode(&document, &remaining); err != nil {
			return nil, err
		}
		if root := document.Content[0]; root.ShortTag() != "!!null" {
			roots = append(roots, root)
		}
	}
}

// allowFields returns an error if a mapping has other fields than those named. Unlike yaml.Decoder, yaml.Node
// has no strict mode.
func allowFields(mapping *yaml.Node, names ...string) error {
	var fields map[string]yaml.Node
	if err := mapping.Decode(&fields); err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		if !slices.Contains(names, name) {
			return fmt.Errorf("yaml: line %d: field %.80s not found, expected one of: %s",
				fields[name].Line, name, strings.Join(names, ", "))
		}
	}
	return nil
}

// countIndicators counts the characters that can add an entry to a collection, even if they are within a string.
func countIndicators(content []byte) (n int) {
	for i, c := range content {
		switch c {
		case ',', ':', '?', '[', '{':
			n++
		case '-':
			// A dash starts an entry only before white space. Non-ASCII bytes count, because YAML has Unicode line
			// breaks.
			if i+1 < len(content) && (content[i+1] <= ' ' || content[i+1] > '~') {
				n++
			}
		}
	}
	return n
}

// checkNode subtracts the expanded size of n from remaining, which also ends an alias that contains itself.
func checkNode(n *yaml.Node, remaining *int) error {
	*remaining -= nodeBytes + len(n.Value)
	if *remaining < 0 {
		return fmt.Errorf("%d:%d: the document takes more than %d bytes once it is decoded and its aliases are expanded",
			n.Line, n.Column, maxExpandedBytes)
	}
	switch n.Kind {
	case yaml.AliasNode:
		return checkNode(n.Alias, remaining)
	case yaml.MappingNode:
		if err := checkKeys(n); err != nil {
			return err
		}
	}
	for _, child := range n.Content {
		if err := checkNode(child, remaining); err != nil {
			return err
		}
	}
	return nil
}

func checkKeys(mapping *yaml.Node) error {
	if n := len(mapping.Content) / 2; n > maxKeys {
		return fmt.Errorf("%d:%d: mapping has %d keys, limit is %d", mapping.Line, mapping.Column, n, maxKeys)
	}
	seen := map[string]bool{}
	for i := 0; i < len(mapping.Content); i += 2 {
		key := mapping.Content[i]
		if seen[key.Value] {
			return fmt.Errorf("%d:%d: mapping key %.80q is already defined", key.Line, key.Column, key.Value)
		}
		seen[key.Value] = true
	}
	return nil
}
