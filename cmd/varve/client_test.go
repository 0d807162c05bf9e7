package main

import (
	"crypto/sha256"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestClientConnectionErrors(t *testing.T) {
	file := fmt.Sprintf("- {name: a, tenants: [a], scopes: [read], token_sha256: %x}\n", sha256.Sum256([]byte("token")))
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--auth.credentials-file="+writeConfig(t, file))
	s.waitReady(t, 200, "ready")
	t.Setenv("VARVE_URL", "http://"+s.listener.Addr().String())
	t.Setenv("VARVE_TOKEN", "")
	for _, command := range []string{
		"query up", "capacity", "billing close 2026-01", "gpu doctor", "gpu suspects", "gpu retire --node=n",
	} {
		_, err := execute(t, strings.Fields(command)...)
		require.Regexp(t, `^401 Unauthorized: .*--token-file or VARVE_TOKEN`, err, command)
		_, err = execute(t, strings.Fields(command+" --url=http://127.0.0.1:1")...)
		require.Regexp(t, `^no server answers at http://127.0.0.1:1 .*--url or VARVE_URL`, err, command)
	}
	_, err := execute(t, "query", "up", "--token-file="+writeConfig(t, "token"))
	require.NoError(t, err)
}

// Each address lacks a scheme or has an unescaped /, # or ? in its password. url.Parse then finds no password to
// redact.
func TestMalformedURLsDoNotRevealPasswords(t *testing.T) {
	for _, address := range []string{
		"https://admin:CANARY/CANARY@127.0.0.1:1", "http://admin:/CANARY@127.0.0.1:1", "admin:CANARY@127.0.0.1:1",
		"http://admin:CANARY#1@127.0.0.1:1", "http://admin:1?CANARY@127.0.0.1:1",
	} {
		t.Setenv("VARVE_URL", address)
		for _, args := range [][]string{{"capacity"}, {"import", "--storage.path=" + t.TempDir(), address}} {
			_, err := execute(t, args...)
			require.ErrorContains(t, err, "URL", args)
			require.NotContains(t, err.Error(), "CANARY")
		}
	}
}

func TestImportRejectsLabelWithoutName(t *testing.T) {
	_, err := execute(t, "import", "--storage.path="+t.TempDir(), "--label==x", t.TempDir())
	require.ErrorContains(t, err, "--label: expected NAME=VALUE")
}
