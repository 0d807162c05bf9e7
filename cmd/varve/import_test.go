package main

import (
	"path/filepath"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

func TestImportUsesServerConfigFile(t *testing.T) {
	block := blocktest.Write(t, func(app storage.AppenderV2) {
		ls := labels.FromStrings("__name__", "up", "job", "a")
		_, err := app.Append(0, ls, 0, time.Now().AddDate(0, 0, -7).UnixMilli(), 1, nil, nil, storage.AppendV2Options{})
		require.NoError(t, err)
	})
	dir := t.TempDir()
	config := writeConfig(t, "web: {listen-address: ':1'}\nstorage: {path: "+dir+"}\n")
	out, err := execute(t, "import", "--config.file", config, "--tenant=acme", filepath.Dir(block))
	require.NoError(t, err)
	require.Contains(t, out, "imported 1 day into tenant acme")

	bkt, err := bucket.OpenDir(filepath.Join(dir, "bucket"))
	require.NoError(t, err)
	blocks, err := catalogtest.Raw(t.Context(), bkt, "acme")
	require.NoError(t, err)
	require.Len(t, blocks, 1)

	config = writeConfig(t, "tenant: {default: lab}\nstorage: {path: "+dir+"}\n")
	out, err = execute(t, "import", "--config.file", config, filepath.Dir(block))
	require.NoError(t, err)
	require.Contains(t, out, "imported 1 day into tenant lab")

	for want, args := range map[string][]string{
		"no TSDB blocks in":      {dir},
		"must start with http":   {"prometheus:9090"},
		"--match":                {"--match=up{", "http://127.0.0.1:1"},
		"--start must be before": {"--start=-1d", "--end=-2d", "http://127.0.0.1:1"},
		"--load must be":         {"--load=0", "http://127.0.0.1:1"},
	} {
		_, err = execute(t, append([]string{"import", "--config.file", config}, args...)...)
		require.ErrorContains(t, err, want)
	}
}
