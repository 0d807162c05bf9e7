package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// testStore returns a storage path whose bucket holds two hours of samples from an HA pair, for tenant acme.
func testStore(t *testing.T, from time.Time) string {
	dir := t.TempDir()
	bkt, err := bucket.OpenDir(filepath.Join(dir, "bucket"))
	require.NoError(t, err)
	buildtest.Upload(t, bkt, "acme", blocktest.Write(t, func(app storage.AppenderV2) {
		for _, replica := range []string{"a", "b"} {
			for _, name := range []string{"up", "temperature"} {
				ls := labels.FromStrings("__name__", name, "gpu", "0", "__replica__", replica)
				for at := from; at.Before(from.Add(2 * time.Hour)); at = at.Add(time.Minute) {
					_, err := app.Append(0, ls, 0, at.UnixMilli(), float64(at.Minute())/4, nil, nil, storage.AppendV2Options{})
					require.NoError(t, err)
				}
			}
		}
	}), "__replica__")
	return dir
}

// promtool runs promtool from Prometheus 2.
func promtool(t *testing.T, args ...string) string {
	t.Helper()
	tool := filepath.Join("..", "..", ".tools", "promtool-2")
	if _, err := os.Stat(tool); err != nil && os.Getenv("VARVE_TOOLS_REQUIRED") == "" {
		t.Skipf("%s not found; run make tools", tool)
	}
	out, err := exec.Command(tool, args...).CombinedOutput()
	require.NoError(t, err, "%s", out)
	return string(out)
}

// Prometheus 2 must read the same samples from exported blocks as from blocks it builds out of exported OpenMetrics.
func TestExport(t *testing.T) {
	from := time.Date(2026, 12, 20, 14, 0, 0, 0, time.UTC)
	dir := testStore(t, from)
	command := []string{"export", "--storage.path", dir, "--tenant=acme", "--match=up", "--match={__name__=~'temp.*'}"}
	blocks, text := filepath.Join(t.TempDir(), "blocks"), filepath.Join(t.TempDir(), "text")
	out, err := execute(t, append(command, "--min-time=2026-12-20T15:00:00Z", blocks)...)
	require.NoError(t, err)
	require.Contains(t, out, "exported 1 day from tenant acme: 120 samples\n")
	require.Contains(t, out, "the bucket ends at 2026-12-20 16:00:00; newer samples were not exported")
	_, err = execute(t, append(command, "--min-time=1797778800", "--format=openmetrics", text)...)
	require.NoError(t, err)
	toStdout, err := execute(t, append(command, "--min-time=1797778800", "--format=openmetrics", "-")...)
	require.NoError(t, err)
	written, err := os.ReadFile(text)
	require.NoError(t, err)
	require.Equal(t, string(written), toStdout)
	require.Contains(t, toStdout, "temperature{gpu=\"0\"} 0.25 1797778860\n")
	require.True(t, strings.HasSuffix(toStdout, "\n# EOF\n"))

	for _, c := range []struct{ args, want string }{
		{"--min-time=yesterday", "--min-time: invalid time \"yesterday\""},
		{"--max-time=2025-01-01", "has no samples"},
		{"--match=a{", "--match: "},
		{"--min-time=2026-12-21 --max-time=2026-12-20", "invalid time range"},
	} {
		_, err := execute(t, append(append(command, strings.Fields(c.args)...), blocks)...)
		require.ErrorContains(t, err, c.want)
	}

	dump := func(dir string) []string {
		require.NoError(t, os.MkdirAll(filepath.Join(dir, "wal"), 0o777)) // promtool requires it.
		lines := strings.Split(strings.TrimSpace(promtool(t, "tsdb", "dump", dir)), "\n")
		slices.Sort(lines)
		return lines
	}
	list := strings.Fields(promtool(t, "tsdb", "list", blocks))
	require.Equal(t, strings.Fields("1797778800000 1797782400000 1h0m0s 120 2 2"), list[len(list)-7:len(list)-1])
	require.Contains(t, promtool(t, "tsdb", "analyze", blocks), "Series: 2")
	imported := t.TempDir()
	promtool(t, "tsdb", "create-blocks-from", "openmetrics", text, imported)
	require.Len(t, dump(blocks), 120)
	require.Equal(t, dump(blocks), dump(imported))
}
