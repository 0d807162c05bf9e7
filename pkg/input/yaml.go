package input

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"regexp"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"
)

// YAML is a file with one YAML document.
type YAML struct {
	Root *yaml.Node // Nil if the file has only comments and space.
	text []byte
}

// ParseYAML parses the Text of content. It refuses further documents, which a decoder would ignore, unless they are
// empty. Errors other than a LineError may quote the content.
func ParseYAML(content []byte) (*YAML, error) {
	text, err := Text(content)
	if err != nil {
		return nil, err
	}
	file := &YAML{text: text}
	decoder := yaml.NewDecoder(bytes.NewReader(text))
	for first := true; ; first = false {
		var document yaml.Node
		switch err := decoder.Decode(&document); {
		case errors.Is(err, io.EOF):
			return file, nil
		case err != nil:
			return nil, ExplainSyntax(text, err)
		case IsNull(document.Content[0]) && document.Content[0].Value == "":
		case first:
			file.Root = document.Content[0]
		default:
			return nil, &LineError{document.Line, "multiple YAML documents are not supported; remove the ---"}
		}
	}
}

// typos are mistakes that are hard to see, and that the parser reports in its own terms, often at another line.
var typos = []struct {
	pattern *regexp.Regexp
	reason  string
}{
	{regexp.MustCompile("(?m)^```"), "remove the code fence"},
	{regexp.MustCompile(`(?m)^ *\t[ \t]*\S`), "indent with spaces instead of a tab"},
	{regexp.MustCompile(`(?m)(^ *|[:-])\x{a0}`), "replace the no-break space with a plain one"},
	{regexp.MustCompile(`\x00`), "invalid character; save the file as UTF-8"}, // UTF-16 without a byte order mark.
}

// ExplainSyntax adds the likely cause, as a LineError, to an error with which the YAML parser has refused text.
func ExplainSyntax(text []byte, err error) error {
	for _, typo := range typos {
		if at := typo.pattern.FindIndex(text); at != nil {
			return fmt.Errorf("%w; %w", err, &LineError{lineAfter(text[:at[0]]), typo.reason})
		}
	}
	return err
}

// Decode stores the document in v, and refuses keys for which v has no field. Its errors may quote the content.
func (y *YAML) Decode(v any) error {
	if y.Root == nil {
		return nil
	}
	decoder := yaml.NewDecoder(bytes.NewReader(y.text)) // A node has no strict mode.
	decoder.KnownFields(true)
	return decoder.Decode(v)
}

// IsNull reports whether a value is missing, or is written as null or ~.
func IsNull(n *yaml.Node) bool { return n.ShortTag() == "!!null" }

// CheckBlanks refuses values that are null or empty, as a template leaves them if a variable is not set. It is for
// files in which an absent key means "all".
func (y *YAML) CheckBlanks() error {
	return walk(y.Root, func(parent *yaml.Node, i int) error {
		if n := parent.Content[i]; n.Kind == yaml.ScalarNode && (n.Value == "" || IsNull(n)) {
			return &LineError{n.Line, "value is missing"}
		}
		return nil
	})
}

var (
	beforeComma = regexp.MustCompile(`(^|=) *[\d.]*\d$`)
	afterComma  = regexp.MustCompile(`^\d+$|^\d{3}\.\d+$`)
)

// CheckCommas refuses a number with a comma between brackets or braces, where YAML reads [H100=2,50] as two values.
// The error quotes the number.
func (y *YAML) CheckCommas() error {
	return walk(y.Root, func(parent *yaml.Node, i int) error {
		if i == 0 {
			return nil
		}
		a, b := parent.Content[i-1], parent.Content[i]
		onlyCommaBetween := a.Line == b.Line && b.Column == a.Column+utf8.RuneCountInString(a.Value)+1
		if onlyCommaBetween && b.Style == 0 && beforeComma.MatchString(a.Value) && afterComma.MatchString(b.Value) {
			return fmt.Errorf("line %d: %w; if these are two values, put a space after the comma",
				a.Line, commaError(a.Value+","+b.Value))
		}
		return nil
	})
}

// walk visits the nodes below n in the order of the file, each as a child of its parent.
func walk(n *yaml.Node, visit func(parent *yaml.Node, i int) error) error {
	if n == nil {
		return nil
	}
	for i, child := range n.Content {
		if err := visit(n, i); err != nil {
			return err
		}
		if err := walk(child, visit); err != nil {
			return err
		}
	}
	return nil
}

// Int is an Integer in a YAML file. For a plain int, the decoder would read 010 as 8, and 1.000 and 1.5 as 1.
type Int int64

// UnmarshalYAML implements yaml.Unmarshaler.
func (i *Int) UnmarshalYAML(n *yaml.Node) error {
	v, err := Integer(n.Value)
	*i = Int(v)
	return atLine(n, err)
}

// Float is a Number in a YAML file.
type Float float64

// UnmarshalYAML implements yaml.Unmarshaler.
func (f *Float) UnmarshalYAML(n *yaml.Node) error {
	v, err := Number(n.Value)
	*f = Float(v)
	return atLine(n, err)
}

// atLine returns err in the form of the decoder's own errors.
func atLine(n *yaml.Node, err error) error {
	if err == nil {
		return nil
	}
	return &yaml.TypeError{Errors: []string{fmt.Sprintf("line %d: %v", n.Line, err)}}
}
