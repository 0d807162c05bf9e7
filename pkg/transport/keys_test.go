package transport

import (
	"encoding/base64"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParseKeys(t *testing.T) {
	key := func(n int) string { return base64.StdEncoding.EncodeToString([]byte(strings.Repeat("k", n))) }
	for name, c := range map[string]struct {
		text  string
		sizes []int
		want  string // error substring
	}{
		"one":              {key(32), []int{32}, ""},
		"order preserved":  {key(24) + "\n" + key(16) + "\r\n" + key(32) + "\n", []int{24, 16, 32}, ""},
		"comments":         {"# new\n\n  " + key(32) + " # since March\n\t\n#" + key(16) + "\n", []int{32}, ""},
		"invalid base64":   {"# gossip\n" + key(32) + "\nnot/a*key\n", nil, "line 3 is not base64"},
		"invalid key size": {"\n" + key(20), nil, "line 2 has a key of 20 bytes"},
		"two on a line":    {key(32) + " " + key(32), nil, "line 1 is not base64"},
		"no padding":       {strings.TrimRight(key(32), "="), nil, "line 1 is not base64"},
		"empty file":       {"", nil, "no key"},
		"comments only":    {"# none yet\n", nil, "no key"},
	} {
		keys, err := ParseKeys([]byte(c.text))
		if c.want != "" {
			require.ErrorContains(t, err, c.want, name)
			for word := range strings.FieldsSeq(c.text) {
				if len(word) > 8 {
					require.NotContains(t, err.Error(), word, name)
				}
			}
			continue
		}
		require.NoError(t, err, name)
		var sizes []int
		for _, k := range keys {
			sizes = append(sizes, len(k))
		}
		require.Equal(t, c.sizes, sizes, name)
	}
}

func FuzzParseKeys(f *testing.F) {
	f.Add([]byte("# a comment\n" + base64.StdEncoding.EncodeToString(make([]byte, 32)) + "\n"))
	f.Fuzz(func(t *testing.T, text []byte) {
		keys, err := ParseKeys(text)
		if err == nil && len(keys) == 0 {
			t.Fatal("no key and no error")
		}
	})
}
