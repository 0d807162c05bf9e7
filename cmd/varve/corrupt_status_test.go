package main

import (
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
)

// overwriteFiles fills the files below dir whose names end in suffix with junk of the same size.
func overwriteFiles(t *testing.T, dir, suffix string) {
	t.Helper()
	overwritten := 0
	require.NoError(t, filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err != nil || info.IsDir() || !strings.HasSuffix(path, suffix) {
			return err
		}
		overwritten++
		return os.WriteFile(path, []byte(strings.Repeat("x", int(info.Size()))), 0o600)
	}))
	require.Positive(t, overwritten)
}

func TestCorruptDataHasOneStatus(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ name, prefix, suffix, message string }{
		{name: "blocks", suffix: ".parquet", message: ".parquet"},
		{name: "catalog", prefix: catalog.LogPrefix(modelTenant), message: "catalog of tenant"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			from := pastDay(4).Add(time.Hour)
			to := from.Add(10 * time.Minute)
			s := newSimulation(t, 0, gpuModelFlags...)
			s.importSeries(trainingGPU("east", "a", from, to))
			s.settle()
			paths := map[string]string{
				"query":    fmt.Sprintf("/api/v1/query?query=DCGM_FI_DEV_GPU_UTIL&time=%d", to.Unix()),
				"ruler":    fmt.Sprintf("/api/v1/gpu/doctor?time=%d", to.Unix()),
				"capacity": fmt.Sprintf("/api/v1/capacity?start=%d&end=%d", from.Unix(), from.Add(time.Hour).Unix()),
			}
			for _, path := range paths {
				s.mustGet(path)
			}

			s.stop()
			overwriteFiles(t, filepath.Join(s.dir, "bucket", c.prefix), c.suffix)
			s.start()
			for api, path := range paths {
				status, body := s.server.request(t, http.MethodGet, path, "")
				assert.Equal(t, http.StatusInternalServerError, status, "%s: %s", api, body)
				assert.Contains(t, body, `"errorType":"internal"`, api)
				assert.Contains(t, body, c.message, api)
			}
		})
	}
}
