// Package secret keeps credentials out of logs, errors and status pages.
package secret

import (
	"cmp"
	"errors"
	"io"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/varvedb/varve/pkg/input"
)

// Mask is what replaces a secret. It needs no escaping in JSON or logfmt.
const Mask = "xxxxx"

var (
	userinfoRE = regexp.MustCompile(`(://?)[^\s/"]+@`) // A URL that was cleaned as a path has only one slash.
	paramRE    = regexp.MustCompile(
		`(?i)([?&][\w-]*(?:sig|signature|token|secret|password|key|credential)=)[^\s&"\\]+`)
)

// Scrub masks the credentials of the URLs in text: user information, and query parameters such as the signature of a
// SAS token or a presigned URL.
func Scrub(text string) string {
	if !strings.ContainsAny(text, "@?") {
		return text
	}
	text = userinfoRE.ReplaceAllString(text, "${1}"+Mask+"@")
	return paramRE.ReplaceAllString(text, "${1}"+Mask)
}

// ParseURL parses the HTTP or HTTPS URL of a server. Its errors quote nothing, because Scrub cannot find the password
// in a malformed URL. It rejects an @ after the host, which is the sign of a password with unescaped punctuation.
func ParseURL(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	isHTTP := err == nil && (u.Scheme == "http" || u.Scheme == "https") && u.Host != ""
	if !isHTTP || strings.Contains(u.EscapedPath()+u.RawQuery+u.Fragment, "@") {
		return nil, errors.New("expected a URL such as http://host:port; in a password, write / ? # as %2F %3F %23")
	}
	return u, nil
}

// Writer returns a writer that applies Scrub to each write, which must consist of whole lines.
func Writer(w io.Writer) io.Writer { return writer{w} }

type writer struct{ w io.Writer }

func (w writer) Write(p []byte) (int, error) {
	if _, err := io.WriteString(w.w, Scrub(string(p))); err != nil {
		return 0, err
	}
	return len(p), nil
}

// minLength is the length of the shortest value that a Redactor masks. Shorter ones occur in ordinary words.
const minLength = 6

// Redactor masks known secrets, as well as those that Scrub finds.
type Redactor struct{ replacer *strings.Replacer }

// NewRedactor returns a Redactor for the given secrets. It ignores those shorter than six bytes.
func NewRedactor(secrets []string) Redactor {
	var pairs []string
	// Longest first, in case one secret is a prefix of another.
	for _, s := range slices.SortedFunc(slices.Values(secrets), func(a, b string) int { return len(b) - len(a) }) {
		if len(s) >= minLength {
			pairs = append(pairs, s, Mask)
		}
	}
	return Redactor{strings.NewReplacer(pairs...)}
}

// Redact returns an error that wraps err and has no secrets in its message, or err itself if that has none.
func (r Redactor) Redact(err error) error {
	if err == nil {
		return nil
	}
	if text := Scrub(r.replacer.Replace(err.Error())); text != err.Error() {
		return &redactedError{text: text, err: err}
	}
	return err
}

type redactedError struct {
	text string
	err  error
}

func (e *redactedError) Error() string { return e.text }
func (e *redactedError) Unwrap() error { return e.err }

var (
	// A syntax error reads "yaml: line 3: ...". Unmarshal errors are indented under a heading, one per line, such as
	// "line 3: field x not found in type T" or "line 3: cannot unmarshal !!str `x` into int".
	yamlLineRE = regexp.MustCompile(`(?m)^(?:yaml: |  )(line \d+: )(.*)$`)
	yamlTypeRE = regexp.MustCompile(`^cannot unmarshal .* into (bool|string|u?int|float)\d*$`)
)

// YAMLError rewrites an error from a YAML decoder as "line N: reason". The decoder quotes keys and values, and a
// missing space or a wrong indentation can make a secret part of either, so the result quotes nothing.
func YAMLError(err error) error {
	if err == nil {
		return nil
	}
	var faults []string
	for _, m := range yamlLineRE.FindAllStringSubmatch(err.Error(), -1) {
		position, message := m[1], m[2]
		reason := "invalid value"
		kind := yamlTypeRE.FindStringSubmatch(message)
		switch {
		case strings.HasPrefix(m[0], "yaml: "): // Syntax errors have fixed messages.
			reason = message
		case kind != nil:
			reason += ", expected " + kind[1]
		case strings.Contains(message, " already "):
			reason = "duplicate key"
		case strings.HasPrefix(message, "field "):
			reason = "unknown key"
		}
		faults = append(faults, position+reason)
	}
	if safe, ok := errors.AsType[*input.LineError](err); ok && len(faults) == 0 {
		return safe
	}
	return errors.New(cmp.Or(strings.Join(faults, "; "), "invalid YAML; check that values with punctuation are quoted"))
}
