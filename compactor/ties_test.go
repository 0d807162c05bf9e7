package compactor

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/build/buildtest"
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
				buildtest.Upload(t, env.bucket, tenant, blocktest.Write(t, func(app storage.AppenderV2) {
					for _, gpu := range []string{"0", "1"} {
						ls := labels.FromStrings("__name__", "x", "gpu", gpu, "prometheus_replica", u.server)
						_, err := app.Append(0, ls, 0, testDay.UnixMilli(), u.value, nil, nil, storage.AppendV2Options{})
						require.NoError(t, err)
					}
				}))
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
