package main

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// The config file of a server says where the history goes.
func TestImportWithTheConfigOfAServer(t *testing.T) {
	block := blocktest.Write(t, func(app storage.AppenderV2) {
		ls := labels.FromStrings("__name__", "up", "job", "a")
		_, err := app.Append(0, ls, 0, time.Now().AddDate(0, 0, -7).UnixMilli(), 1, nil, nil, storage.AppendV2Options{})
		require.NoError(t, err)
	})
	dir := t.TempDir()
	config := filepath.Join(dir, "varve.yaml")
	text := "web: {listen-address: ':1'}\nstorage: {path: " + dir + "}\n"
	require.NoError(t, os.WriteFile(config, []byte(text), 0o600))
	var out, errs bytes.Buffer
	command := []string{"import", "--config.file", config, "--tenant=acme", filepath.Dir(block)}
	require.NoError(t, run(t.Context(), command, &out, &errs))
	require.Contains(t, out.String(), "imported 1 day into tenant acme")

	bkt, err := bucket.OpenDir(filepath.Join(dir, "bucket"))
	require.NoError(t, err)
	all, err := catalog.List(t.Context(), bkt, "acme", nil)
	require.NoError(t, err)
	require.Len(t, all, 1)

	require.ErrorContains(t, run(t.Context(), []string{"import", dir}, &out, &errs), "--tenant")
	require.ErrorContains(t, run(t.Context(), []string{"import", "--tenant=a", dir}, &out, &errs), "no TSDB blocks in")
}
