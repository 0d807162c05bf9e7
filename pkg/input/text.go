// Package input reads what people write: text, lists, numbers, times, YAML and CSV. Every flag and file goes through
// it, so the rules in docs/reference/input.md hold everywhere. What has two readings is refused, with the fix.
package input

import (
	"bytes"
	"fmt"
	"os"
	"regexp"
	"strings"
	"unicode"

	"golang.org/x/text/encoding"
	textunicode "golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// LineError is a fault at a line of a file. It quotes no value, so it is safe to show even if the file has secrets.
type LineError struct {
	Line   int
	Reason string
}

func (e *LineError) Error() string { return fmt.Sprintf("line %d: %s", e.Line, e.Reason) }

func lineAfter(text []byte) int { return 1 + bytes.Count(text, []byte("\n")) }

// Text returns content as UTF-8 without a byte order mark. The content must be UTF-8, or UTF-16 with such a mark.
// Otherwise, the result ends before the first invalid character.
func Text(content []byte) ([]byte, error) {
	text, _, err := transform.Bytes(
		transform.Chain(textunicode.BOMOverride(transform.Nop), encoding.UTF8Validator), content)
	if err != nil {
		return text, &LineError{lineAfter(text), "invalid character; save the file as UTF-8"}
	}
	return text, nil
}

// ReadFile returns the Text of a file.
func ReadFile(path string) ([]byte, error) {
	content, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	text, err := Text(content)
	if err != nil {
		return nil, &os.PathError{Op: "read", Path: path, Err: err}
	}
	return text, nil
}

// Name returns a value that is compared with a label's, without the space around it. It refuses characters that look
// like a space or like nothing, which come with text copied from a web page, and would make the value match nothing.
func Name(text string) (string, error) {
	name := strings.TrimSpace(text)
	// Joiners are part of some scripts and of emoji.
	isInvisible := func(r rune) bool { return !unicode.IsPrint(r) && !unicode.Is(unicode.Join_Control, r) }
	if strings.ContainsFunc(name, isInvisible) {
		return "", fmt.Errorf("%q has an invisible character or an unusual space; type it again", name)
	}
	return name, nil
}

// List returns the items of comma-separated lists, without the space around them and without empty ones.
func List(lists ...string) (items []string) {
	for item := range strings.SplitSeq(strings.Join(lists, ","), ",") {
		if item = strings.TrimSpace(item); item != "" {
			items = append(items, item)
		}
	}
	return items
}

var (
	// otherSyntax matches another separator, a quote, or a bracket that is not that of an IPv6 address.
	otherSyntax = regexp.MustCompile(`[ ;|，、"]|^['‘“„]|^\[[^:]*$`)
	// operator matches what may have space around it within an item, as in "new = old * 1024".
	operator = regexp.MustCompile(` *= *|\b *\* *\b`)
)

// CheckList refuses a List that was written in another syntax, whose punctuation would pass for part of an item.
func CheckList(lists ...string) error {
	for _, item := range List(lists...) {
		if _, err := Name(item); err != nil {
			return err
		}
		if otherSyntax.MatchString(operator.ReplaceAllString(item, "")) {
			return fmt.Errorf("%q is not a single item; separate items with commas, without quotes or brackets", item)
		}
	}
	return nil
}
