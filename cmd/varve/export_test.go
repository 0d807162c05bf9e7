package main

import (
	"io"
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
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// testStore returns a storage path whose bucket holds two hours of samples from an HA pair, for tenant acme.
// Each replica has the metrics up and temperature, with one sample a minute: 480 in all.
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
	command := []string{"export", "--storage.path", dir, "--match=up", "--match={__name__=~'temp.*'}"}
	blocks := filepath.Join(t.TempDir(), "blocks")
	text := filepath.Join(t.TempDir(), "text")
	out, err := execute(t, append(command, "--start=2026-12-20T15:00:00Z", blocks)...)
	require.NoError(t, err)
	// Deduplication leaves two series, each with 60 samples from 15:00 on.
	require.Contains(t, out, "exported 1 day from tenant acme: 120 samples\n")
	require.Contains(t, out, "the bucket has no samples after 2026-12-20 16:00:00")
	// 1797778800 is the same start in Unix seconds.
	_, err = execute(t, append(command, "--start=1797778800", "--format=openmetrics", text)...)
	require.NoError(t, err)
	toStdout, err := execute(t, append(command, "--start=1797778800", "--format=openmetrics", "-")...)
	require.NoError(t, err)
	written, err := os.ReadFile(text)
	require.NoError(t, err)
	require.Equal(t, string(written), toStdout)
	require.Contains(t, toStdout, "temperature{gpu=\"0\"} 0.25 1797778860\n")
	require.True(t, strings.HasSuffix(toStdout, "\n# EOF\n"))

	for _, c := range []struct{ args, want string }{
		{"--start=yesterday", "--start: invalid time \"yesterday\""},
		{"--end=2025-01-01", "has no samples"},
		{"--match=a{", "--match: "},
		{"--start=2026-12-21 --end=2026-12-20", "invalid time range"},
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
	// The block's start, end and duration, and its numbers of samples, chunks and series.
	require.Equal(t, strings.Fields("1797778800000 1797782400000 1h0m0s 120 2 2"), list[len(list)-7:len(list)-1])
	require.Contains(t, promtool(t, "tsdb", "analyze", blocks), "Series: 2")
	imported := t.TempDir()
	promtool(t, "tsdb", "create-blocks-from", "openmetrics", text, imported)
	require.Len(t, dump(blocks), 120)
	require.Equal(t, dump(blocks), dump(imported))
}

type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }

func TestExportTable(t *testing.T) {
	dir := testStore(t, time.Date(2026, 12, 20, 14, 0, 0, 0, time.UTC))
	outDir := t.TempDir()
	command := []string{"export", "--storage.path", dir, "--tenant=acme", "--match=up", "--resolution=1h"}
	// A row covers the hour that ends at its time, so the sample at 14:00 has its own. The values are minute/4, which
	// add up to 442.5 in an hour. The drop from 14.75 to 0 at 15:00 counts as a reset.
	const want = `time,metric,count,sum,avg,min,max,first,last,reset_correction,gpu
2026-12-20T14:00:00.000Z,up,1,0.0,0.0,0.0,0.0,0.0,0.0,0.0,0
2026-12-20T15:00:00.000Z,up,60,442.5,7.375,0.0,14.75,0.25,0.0,14.75,0
2026-12-20T16:00:00.000Z,up,59,442.5,7.5,0.25,14.75,0.25,14.75,0.0,0
`
	out, err := execute(t, append(command, "--format=csv", "-")...)
	require.NoError(t, err)
	require.Equal(t, want, out)
	file := filepath.Join(outDir, "table")
	out, err = execute(t, append(command, "--format=csv", file)...)
	require.NoError(t, err)
	require.Contains(t, out, "exported 3 rows from tenant acme")

	inferred := filepath.Join(t.TempDir(), "table.csv")
	checkFile := writerFunc(func(report []byte) (int, error) {
		written, err := os.ReadFile(inferred)
		require.NoError(t, err, "the file must be in place before the report is printed")
		require.Equal(t, want, string(written))
		return len(report), nil
	})
	env := cli.Env{Ctx: t.Context(), Stdout: checkFile, Stderr: io.Discard, Now: time.Now}
	require.NoError(t, run(env, append(command, inferred)))
	require.FileExists(t, inferred)

	_, err = execute(t, append(command, file)...)
	require.ErrorContains(t, err, "--resolution=1h requires --format=parquet or --format=csv")
	// Without the block's files, the export fails.
	require.NoError(t, os.RemoveAll(filepath.Join(dir, "bucket/__varve__/blocks/acme/resolution=raw")))
	_, err = execute(t, append(command, "--format=parquet", file)...)
	require.Error(t, err)
	written, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Equal(t, want, string(written), "a failed export must keep the earlier file")
	entries, err := os.ReadDir(outDir)
	require.NoError(t, err)
	require.Len(t, entries, 1) // No temporary file is left.
}
