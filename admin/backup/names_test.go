package backup_test

import (
	"encoding/json"
	"path"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/admin/backup"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
)

// FuzzRecordNames checks for path traversal. A restore derives object names from the tenants and rule objects in a
// backup's record, so Read must reject any name that would escape its directory.
func FuzzRecordNames(f *testing.F) {
	for _, name := range []string{
		"acme", "__varve__/rules/acme/1f.json", "", "..", "a/../b", "../../../.ssh/authorized_keys",
		"__varve__/installation.json", "__varve__/rules/../installation.json", "__varve__/blocks/acme/x.json",
		"__varve__/rules/other/acme/1f.json", "__varve__/rules/acme/../other/1f.json",
	} {
		f.Add(name)
	}
	f.Fuzz(func(t *testing.T, name string) {
		accepts := func(rec backup.Record) bool {
			rec.Number = 1
			data, err := json.Marshal(rec)
			require.NoError(t, err)
			bkt := objstore.NewInMemBucket()
			require.NoError(t, bucket.WriteObject(t.Context(), bkt, "__varve__/backups/000001.json", data))
			_, err = backup.Read(t.Context(), bkt, 1)
			return err == nil
		}
		require.True(t, accepts(backup.Record{
			Tenants: map[string]backup.Saved{"acme": {}},
			Rules:   map[string][]byte{"__varve__/rules/acme/1f.json": nil},
		}))
		if accepts(backup.Record{Tenants: map[string]backup.Saved{name: {}}}) {
			require.Equal(t, block.RootPrefix, path.Dir(block.TenantPrefix(name)))
			require.Equal(t, name, path.Base(block.TenantPrefix(name)))
		}
		if accepts(backup.Record{Rules: map[string][]byte{name: nil}}) {
			require.Equal(t, path.Clean(name), name)
			require.Regexp(t, "^__varve__/(rules|ruler|late|statements)/[^/]+/[^/]+$", name)
		}
	})
}
