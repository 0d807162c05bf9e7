// Package buildtest populates test buckets with Parquet blocks.
package buildtest

import (
	"context"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
)

// Upload uploads the TSDB block in dir as an ingester would, without deduplicating it, and returns its ULID.
func Upload(t testing.TB, bkt objstore.Bucket, tenant, dir string, replicaLabels ...string) ulid.ULID {
	t.Helper()
	b, err := tsdb.OpenBlock(nil, dir, nil, nil)
	require.NoError(t, err)
	defer b.Close()
	shipper := build.Shipper{Ranges: block.Ranges(2 * time.Hour.Milliseconds()), KeepReplicaLabels: replicaLabels}
	written, err := shipper.Upload(context.Background(), catalog.New(bkt), tenant, t.TempDir(), b)
	require.NoError(t, err)
	samples := int64(0)
	for _, m := range written {
		samples += m.Samples
	}
	require.EqualValues(t, b.Meta().Stats.NumSamples, samples)
	return b.Meta().ULID
}
