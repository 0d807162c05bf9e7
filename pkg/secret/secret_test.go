package secret

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"
)

// CANARY stands for a secret, which must appear in no output.
func TestScrub(t *testing.T) {
	for input, want := range map[string]string{
		`Get "http://u:CANARY@am:9093/a@b": EOF`:             `Get "http://xxxxx@am:9093/a@b": EOF`,
		`https://CANARY@host https://u:CAN@ARY@host`:         `https://xxxxx@host https://xxxxx@host`,
		`err="Put \"https://a/b?sv=1&sig=CANARY%3D\": EOF"`:  `err="Put \"https://a/b?sv=1&sig=xxxxx\": EOF"`,
		`https://a/?X-Amz-Signature=CANARY&api_key=CANARY&b`: `https://a/?X-Amz-Signature=xxxxx&api_key=xxxxx&b`,
		`http://host:80/x?query=up user=me@example.org`:      `http://host:80/x?query=up user=me@example.org`,
	} {
		require.Equal(t, want, Scrub(input))
	}
}

func TestRedactor(t *testing.T) {
	// CANARY2 must be replaced as a whole, although CANARY is its prefix. "e" is too short to count, so "key" stays.
	r := NewRedactor([]string{"CANARY", "CANARY2", "e"})
	err := r.Redact(fmt.Errorf("key CANARY2 for http://u:p@host: %w", io.EOF))
	require.EqualError(t, err, "key xxxxx for http://xxxxx@host: EOF")
	require.ErrorIs(t, err, io.EOF)
	require.Same(t, io.EOF, r.Redact(io.EOF))
	require.NoError(t, r.Redact(nil))
}

func TestYAMLError(t *testing.T) {
	const generic = "invalid YAML; check that values with punctuation are quoted"
	for input, want := range map[string]string{
		"a: true\nCANARY: 1":     "line 2: unknown key",
		"a: CANARY":              "line 1: invalid value, expected bool",
		"CANARY":                 "line 1: invalid value",
		"a: true\n CANARY: b: c": "line 2: mapping values are not allowed in this context",
		"CANARY: 1\nCANARY: 2":   "line 2: duplicate key",
		"a: *CANARY":             generic,
		"a: !!int CANARY":        generic,
	} {
		decoder := yaml.NewDecoder(strings.NewReader(input))
		decoder.KnownFields(true)
		require.EqualError(t, YAMLError(decoder.Decode(&struct{ A bool }{})), want, input)
	}
	require.EqualError(t, YAMLError(errors.New("CANARY")), generic)
}
