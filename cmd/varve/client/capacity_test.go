package client

import (
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cmd/varve/cli"
)

func TestOutputFile(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "report")
	}))
	defer server.Close()
	t.Chdir(t.TempDir())
	run := func(t *testing.T, file string) string {
		var out strings.Builder
		cmd := capacityCmd{Format: "auto", File: file, serverFlags: serverFlags{URL: server.URL}}
		require.NoError(t, cmd.Run(cli.Env{Ctx: t.Context(), Stdout: &out, Stderr: io.Discard, Now: time.Now}))
		return out.String()
	}

	t.Run("a dash is standard output", func(t *testing.T) {
		require.Equal(t, "report", run(t, "-"))
		require.NoFileExists(t, "-")
	})
	t.Run("a private file stays private", func(t *testing.T) {
		require.NoError(t, os.WriteFile("bills.txt", []byte("old"), 0o600))
		require.Empty(t, run(t, "bills.txt"))

		content, err := os.ReadFile("bills.txt")
		require.NoError(t, err)
		require.Equal(t, "report", string(content))
		info, err := os.Stat("bills.txt")
		require.NoError(t, err)
		require.Equal(t, os.FileMode(0o600), info.Mode())
	})
}
