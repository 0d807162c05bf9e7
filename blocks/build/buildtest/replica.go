package buildtest

import (
	"testing"

	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
)

// UploadReplica is like Upload for one of three replicas, which may have values that the others have rejected.
func UploadReplica(t testing.TB, bkt objstore.Bucket, tenant, dir string, replicaLabels ...string) {
	t.Helper()
	b, err := tsdb.OpenBlock(nil, dir, nil, nil)
	require.NoError(t, err)
	defer b.Close()
	shipper := build.Shipper{Ranges: block.UTCDays, KeepReplicaLabels: replicaLabels, ReplicationFactor: 3}
	_, err = shipper.Upload(t.Context(), catalog.New(bkt), tenant, t.TempDir(), b)
	require.NoError(t, err)
}
