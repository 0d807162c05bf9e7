package compactor

import (
	"bytes"
	"cmp"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

func TestReplicaTieIsCountedAndLogged(t *testing.T) {
	type upload struct {
		server string // Of an HA pair.
		value  float64
	}
	cases := map[string]struct {
		uploads            []upload
		wantTies, wantLogs int
	}{
		"one against one":    {uploads: []upload{{"a", 1}, {"a", 2}}, wantTies: 2, wantLogs: 1},
		"three values":       {uploads: []upload{{"a", 1}, {"a", 2}, {"a", 3}}, wantTies: 2, wantLogs: 1},
		"all agree":          {uploads: []upload{{"a", 1}, {"a", 1}}},
		"a majority decides": {uploads: []upload{{"a", 1}, {"a", 2}, {"a", 2}}},
		"an HA pair differs": {uploads: []upload{{"a", 1}, {"b", 2}}},
	}
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			env := &testEnv{t: t, bucket: newMemBucket()}
			for _, u := range c.uploads {
				env.uploadAt(time.Time{}, 3, func(app storage.AppenderV2) {
					for _, gpu := range []string{"0", "1"} {
						ls := labels.FromStrings("__name__", "x", "gpu", gpu, "prometheus_replica", u.server)
						_, err := app.Append(0, ls, 0, testDay.UnixMilli(), u.value, nil, nil, storage.AppendV2Options{})
						require.NoError(t, err)
					}
				})
			}
			var log bytes.Buffer
			compactor := env.newCompactor(afterWait)
			compactor.opts.Logger = slog.New(slog.NewTextHandler(&log, nil))
			env.compactAt(compactor, afterWait)

			require.EqualValues(t, c.wantTies, testutil.ToFloat64(compactor.metrics.ties))
			require.Equal(t, c.wantLogs, strings.Count(log.String(), "replicas disagree"))
			require.Equal(t, c.wantLogs, strings.Count(log.String(), `example="{__name__=\"x\", gpu=`))
		})
	}
}

// sourcedBlock is a TSDB block that has been cut at another time.
type sourcedBlock struct {
	*tsdb.Block
	source ulid.ULID
}

func (b sourcedBlock) Meta() tsdb.BlockMeta {
	meta := b.Block.Meta()
	meta.Compaction.Sources = []ulid.ULID{b.source}
	return meta
}

// uploadAt uploads what an ingester has cut at the given time, or else now, in a cluster with a replication factor.
func (env *testEnv) uploadAt(cut time.Time, factor int, fill func(storage.AppenderV2)) {
	t := env.t
	b, err := tsdb.OpenBlock(nil, blocktest.Write(t, fill), nil, nil)
	require.NoError(t, err)
	defer b.Close()
	sourced := sourcedBlock{Block: b, source: block.NewToken(cmp.Or(cut, time.Now()))}
	shipper := build.Shipper{Ranges: block.UTCDays, ReplicationFactor: factor}
	_, err = shipper.Upload(t.Context(), catalog.New(env.bucket), tenant, t.TempDir(), sourced)
	require.NoError(t, err)
}

// Each write is uploaded by all ingesters, in a block of two hours or of the day, and has a value of its own.
func TestFirstValueSurvivesUploadsAndMerges(t *testing.T) {
	for name, writes := range map[string][][]time.Duration{
		"in one range":                      {{0}, {0}, {0}},
		"resent across two ranges":          {{0}, {5 * time.Hour}, {0, 5 * time.Hour}},
		"between two blocks of a range":     {{time.Minute}, {0, 5 * time.Hour}, {0}},
		"between two blocks of a whole day": {{time.Minute, 5 * time.Hour}, {0}, {0, 7 * time.Hour}},
	} {
		for _, factor := range []int{1, 3} {
			t.Run(fmt.Sprint(name, "/", factor), func(t *testing.T) {
				env := &testEnv{t: t, bucket: newMemBucket(), want: map[string]string{}}
				ls := labels.FromStrings("__name__", "x")
				cut := testDay.Add(8 * time.Hour)
				for value, offsets := range writes {
					for range factor {
						cut = cut.Add(time.Minute)
						env.uploadAt(cut, factor, func(app storage.AppenderV2) {
							for _, offset := range offsets {
								at := testDay.Add(offset).UnixMilli()
								_, err := app.Append(0, ls, 0, at, float64(value), nil, nil, storage.AppendV2Options{})
								require.NoError(t, err)
								key := fmt.Sprint(ls, at)
								env.want[key] = cmp.Or(env.want[key], fmt.Sprint(value))
							}
						})
					}
					env.requireSamples()
				}
				for _, now := range []time.Time{testDay.Add(20 * time.Hour), afterWait} { // The day is open at first.
					env.compactAt(env.newCompactor(now), now)
					env.requireSamples()
				}
				require.Len(t, env.liveBlocks(), 1)
			})
		}
	}
}

func TestRejectedValueLosesInUploadsWithoutAWriteQuorum(t *testing.T) {
	env := &testEnv{t: t, bucket: newMemBucket(), want: map[string]string{}}
	ls, at := labels.FromStrings("__name__", "x"), testDay.UnixMilli()
	env.want[fmt.Sprint(ls, at)] = "1"
	cat := catalog.New(env.bucket)
	require.NoError(t, cat.Create(t.Context(), tenant))
	for i, value := range []float64{2, 1, 1} { // The ingester that has missed the sample is the first to cut its block.
		b, err := tsdb.OpenBlock(nil, blocktest.Write(t, func(app storage.AppenderV2) {
			_, err := app.Append(0, ls, 0, at, value, nil, nil, storage.AppendV2Options{})
			require.NoError(t, err)
		}), nil, nil)
		require.NoError(t, err)
		defer b.Close()

		dir, tr := t.TempDir(), block.UTCDays.Base(at)
		source := block.NewToken(testDay.Add(3*time.Hour + time.Duration(i)*time.Minute))
		in := build.Input{From: tr.From, To: tr.To, TSDBBlocks: []tsdb.BlockReader{b}, Sources: []ulid.ULID{source}}
		upload := func(f block.File) error { return catalog.UploadFile(t.Context(), env.bucket, tenant, dir, f) }
		m, err := build.Write(t.Context(), build.Output{Dir: dir, OnFile: upload}, in)
		require.NoError(t, err)
		require.NoError(t, cat.UploadManifest(t.Context(), tenant, m))
		_, err = cat.Add(t.Context(), tenant, []*block.Manifest{m}, func(*catalog.Version) (*catalog.Commit, error) {
			return &catalog.Commit{Kind: catalog.KindUpload}, nil
		})
		require.NoError(t, err)
	}
	env.requireSamples()
	env.compactAt(env.newCompactor(afterWait), afterWait)
	env.requireSamples()
}
