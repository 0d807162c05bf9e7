package main

import (
	"net/http"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
)

// The alert VarveCatalogDamaged must fire even if nobody queries the tenant.
func TestDamagedCatalogIsCounted(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ name, removed string }{
		{name: "missing", removed: catalog.LogPrefix(modelTenant)},
		{name: "rolled back", removed: catalog.CommitName(modelTenant, 3)}, // The newest commit.
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newSimulation(t, 0)
			metrics := func() string {
				_, body := s.server.request(t, http.MethodGet, "/metrics", "")
				return body
			}
			s.write()
			require.NoError(t, s.server.ingester.Flush(t.Context()))
			s.compact()
			require.EqualValues(t, 3, s.server.catalog.Known(modelTenant).Number)
			require.Contains(t, metrics(), "varve_catalog_damaged_reads_total 0")
			// The server remembers commit 3, so the compactor's next read can tell the damage from a shorter history.
			require.NoError(t, os.RemoveAll(filepath.Join(s.server.bucket.LocalDir, c.removed)))
			s.compact()
			require.Regexp(t, "varve_catalog_damaged_reads_total [1-9]", metrics())
		})
	}
}
