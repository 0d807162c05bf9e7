package web

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParseLink(t *testing.T) {
	link, err := ParseLink(`Logs=https://logs.example/?q={"host":"{node}"}`)
	require.NoError(t, err)
	require.Equal(t, Link{Title: "Logs", URL: `https://logs.example/?q={"host":"{node}"}`}, link)

	for _, c := range []struct{ name, text, want string }{
		{"no title", "https://logs.example/?host={node}", "expected a title"},
		{"password", "Logs=https://u:p@logs.example/", "no user or password"},
		{"script", "Logs=javascript:alert(1)", "an HTTP URL"},
		{"mistyped placeholder", "Logs=https://logs.example/{host}", "unknown placeholder {host}"},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, err := ParseLink(c.text)
			require.ErrorContains(t, err, c.want)
		})
	}
}
