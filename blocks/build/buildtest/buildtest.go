// Package buildtest populates test buckets with Parquet blocks.
package buildtest

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// Upload uploads the TSDB block in dir as one of three ingesters would, without deduplicating it, and returns its ULID.
func Upload(t testing.TB, bkt objstore.Bucket, tenant, dir string, replicaLabels ...string) ulid.ULID {
	t.Helper()
	b, err := tsdb.OpenBlock(nil, dir, nil, nil)
	require.NoError(t, err)
	defer b.Close()
	shipper := build.Shipper{Ranges: block.UTCDays, KeepReplicaLabels: replicaLabels, ReplicationFactor: 3}
	written, err := shipper.Upload(context.Background(), catalog.New(bkt), tenant, t.TempDir(), b)
	require.NoError(t, err)
	samples := int64(0)
	for _, m := range written {
		samples += m.Samples
	}
	require.EqualValues(t, b.Meta().Stats.NumSamples, samples)
	return b.Meta().ULID
}

// Runaway describes a flood of series of the metric "runaway" from one GPU, so that no field of their IDs divides them.
// The value of each sample is the number of its series. The label request holds that number, padded with zeros.
type Runaway struct {
	Series, ValueBytes int
	Replicas           []string // The values of the label replica under which each series is sent, if any.
}

// RunawaySamples is the number of samples of each series, a second apart. Fewer would not be worth downsampling.
const RunawaySamples = 10

// Upload spreads the flood over the twelve ranges of a day. Its series start a minute into their range.
func (r Runaway) Upload(t testing.TB, bkt objstore.Bucket, tenant string, day time.Time) {
	t.Helper()
	const ranges = 12
	replicas := r.Replicas
	if replicas == nil {
		replicas = []string{""}
	}
	for k := range ranges {
		at := day.Add(time.Duration(k)*2*time.Hour + time.Minute).UnixMilli()
		Upload(t, bkt, tenant, blocktest.Write(t, func(app storage.AppenderV2) {
			builder := labels.NewScratchBuilder(0)
			for i := k; i < r.Series; i += ranges {
				for _, replica := range replicas {
					builder.Reset()
					builder.Add("__name__", "runaway")
					builder.Add("gpu", "0")
					builder.Add("node", "n1")
					if replica != "" {
						builder.Add("replica", replica)
					}
					builder.Add("request", fmt.Sprintf("%0*d", r.ValueBytes, i))
					ls := builder.Labels()
					var ref storage.SeriesRef
					var err error
					for second := range int64(RunawaySamples) {
						ref, err = app.Append(ref, ls, 0, at+1000*second, float64(i), nil, nil, storage.AppendV2Options{})
						if err != nil {
							t.Fatal(err)
						}
					}
				}
			}
		}))
	}
}
