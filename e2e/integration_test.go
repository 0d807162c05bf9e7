package e2e

import (
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/admin/inventory"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// TestIntegration takes data through its whole life cycle on real object stores. Every process and command has only the
// access that docs/guides/object-storage.md asks for.
func TestIntegration(t *testing.T) {
	skipIfShort(t)
	for _, store := range []struct {
		name  string
		start func(*testing.T) objectStore
	}{
		{name: "MinIO", start: startMinIO},
		{name: "Azurite", start: startAzurite},
	} {
		t.Run(store.name, func(t *testing.T) {
			t.Parallel()
			today := time.Now().UTC().Truncate(oneDay)
			l := &lifeCycle{
				t:           t,
				objectStore: store.start(t),
				writtenDay:  today.AddDate(0, 0, -3),
				importedDay: today.AddDate(0, 0, -70),
			}
			l.importDay()
			l.writeAndDelete()
			l.compact()
			l.restartFromBucket()
			l.export()
			if l.s3Address != "" {
				l.readDirectly()
			}
		})
	}
}

const (
	oneDay          = 24 * time.Hour
	samplesPerDay   = 24 * 60
	lifeCycleRule   = `--retention={__name__="old"} raw 10d, downsampled forever`
	shortUndoWindow = "--undo.window=1s"
)

// lifeCycle has two days of samples, one a minute:
//
//   - On writtenDay, an HA pair writes util{gpu} = 7, watts{gpu} = 0.25 and secret = 1. secret is then deleted.
//   - importedDay has old = 2 and kept = 3. The raw samples of old then expire.
type lifeCycle struct {
	t *testing.T
	objectStore
	writtenDay, importedDay time.Time
	dataDir                 string // Of a former member. A compactor with an empty one would wait for its cluster.
}

// varve runs a command with the given bucket configuration and returns its standard output.
func (l *lifeCycle) varve(config string, args ...string) string {
	l.t.Helper()
	args = append(args, "--objstore.config-file="+config, "--storage.path="+l.t.TempDir(), "--tenant=anonymous")
	return runTool(l.t, nil, filepath.Join(binDir, "varve"), args...)
}

// sums returns the sum of each metric's samples on both days.
func (l *lifeCycle) sums(s *server) map[string]string {
	l.t.Helper()
	sums := map[string]string{}
	for _, metric := range []string{"util", "watts", "secret", "old", "kept"} {
		for _, day := range []time.Time{l.importedDay, l.writtenDay} {
			resp := s.query("sum(sum_over_time("+metric+"[1d]))", day.Add(oneDay))
			require.Equal(l.t, "success", resp.Status, resp.Error)
			require.Empty(l.t, resp.Warnings)
			for _, r := range resp.result(l.t) {
				sums[metric] += strings.Trim(string(r.Value[1]), `"`)
			}
		}
	}
	return sums
}

// sumsAfterDeletion returns series * value * samplesPerDay for each metric. For util, that is 2 * 7 * 1440.
func sumsAfterDeletion() map[string]string {
	return map[string]string{"util": "20160", "watts": "720", "old": "2880", "kept": "4320"}
}

// sampleTime returns the time of sample k of a day, in Unix milliseconds. None falls on midnight.
func sampleTime(day time.Time, k int) int64 {
	return day.Add(time.Duration(k)*time.Minute + time.Second).UnixMilli()
}

func (l *lifeCycle) importDay() {
	block := blocktest.Write(l.t, func(app storage.AppenderV2) {
		for k := range samplesPerDay {
			for name, v := range map[string]float64{"old": 2, "kept": 3} {
				ls := labels.FromStrings("__name__", name, "gpu", "0")
				_, err := app.Append(0, ls, 0, sampleTime(l.importedDay, k), v, nil, nil, storage.AppendV2Options{})
				require.NoError(l.t, err)
			}
		}
	})
	require.Contains(l.t, l.varve(l.writer, "import", filepath.Dir(block)), "imported 1 day")
}

// writeAndDelete runs a cluster until its only ingester has uploaded everything and left.
func (l *lifeCycle) writeAndDelete() {
	c := newCluster(l.t, "--replication-factor=1")
	// Ingesters cut 2h blocks only from recent samples, so go back to the end of the day.
	skew := time.Until(l.writtenDay.Add(oneDay))
	c.beforeStart = func(n *node) { n.skew = skew }
	c.bucketConfig = l.writer
	ingester := c.start("ingester", "ingester")
	l.dataDir = ingester.dir()
	c.bucketConfig = l.querier
	front := c.start("front", "distributor,querier", "--web.enable-admin-api", shortUndoWindow)
	c.waitSettled(1)
	for hour := range 24 {
		front.writeWithRetry(remotewrite.Protocol1, l.writeRequest(hour))
	}
	waitFor(l.t, "2h blocks are uploaded", func() bool {
		// A range is cut once samples are an hour or more past its end (see cutHorizon in package ingester), so 22:00
		// to 24:00 stays in the head. 19:00 is a loose bound: it suffices that some blocks are uploaded.
		headStart := metricValue(l.t, ingester.server, "varve_ingester_head_min_timestamp_seconds")
		return headStart >= float64(sampleTime(l.writtenDay, 19*60))/1000 &&
			metricValue(l.t, ingester.server, "varve_ingester_blocks_pending_upload") == 0
	})
	require.NotEmpty(l.t, l.objects("/uncompacted_samples/"))
	want := sumsAfterDeletion()
	want["secret"] = "1440"
	require.Equal(l.t, want, l.sums(front.server))

	resp, err := http.PostForm(front.url+"/api/v1/admin/tsdb/delete_series", url.Values{"match[]": {"secret"}})
	require.NoError(l.t, err)
	resp.Body.Close()
	require.Equal(l.t, http.StatusNoContent, resp.StatusCode)
	require.Equal(l.t, sumsAfterDeletion(), l.sums(front.server))

	require.Equal(l.t, http.StatusAccepted, postStatus(ingester.url+"/cluster/leave?force=true"))
	waitFor(l.t, "the ingester has left", ingester.exited)
	ingester.requireSuccess()
	front.interrupt()
}

func (l *lifeCycle) writeRequest(hour int) []byte {
	e := remotewrite.NewEncoder(remotewrite.Protocol1)
	for _, replica := range []string{"a", "b"} {
		for _, s := range []struct {
			name, gpu string
			value     float64
		}{{"util", "0", 7}, {"util", "1", 7}, {"watts", "0", 0.25}, {"watts", "1", 0.25}, {"secret", "0", 1}} {
			e.Series(series.FromStrings("__name__", s.name, "gpu", s.gpu, "prometheus_replica", replica))
			for k := hour * 60; k < (hour+1)*60; k++ {
				e.Sample(0, sampleTime(l.writtenDay, k), s.value)
			}
		}
	}
	return e.Snappy()
}

func (l *lifeCycle) startCompactor() *node {
	c := newCluster(l.t, "--replication-factor=1", lifeCycleRule,
		"--compactor.interval=500ms", "--compactor.wait-period=1s", "--compactor.deletion-delay=1s", "--query.timeout=1s")
	c.bucketConfig = l.writer
	compactor := c.start("compactor", "compactor", shortUndoWindow, "--storage.path="+l.dataDir)
	compactor.waitReady()
	return compactor
}

func (l *lifeCycle) blocks() (blocks []inventory.Block) {
	mustUnmarshal(l.t, []byte(l.varve(l.reader, "bucket", "ls", "--format=json")), &blocks)
	return blocks
}

// objects returns the names of the objects that contain text.
func (l *lifeCycle) objects(text string) (names []string) {
	config, err := os.ReadFile(l.reader)
	require.NoError(l.t, err)
	bkt, err := bucket.Open(l.t.Context(), config)
	require.NoError(l.t, err)
	defer bkt.Close()
	require.NoError(l.t, bkt.Iter(l.t.Context(), "", func(name string) error {
		if strings.Contains(name, text) {
			names = append(names, name)
		}
		return nil
	}, objstore.WithRecursiveIter()))
	return names
}

// compact runs a compactor until it has downsampled both days, and removed all that is deleted, expired or replaced.
func (l *lifeCycle) compact() {
	// Each resolution has a block for the imported day (old and kept) and one for the written day (two series each of
	// util and watts, but no 5m aggregates yet). The raw samples of old have expired, which leaves 1. The written day
	// also has a raw block with both HA replicas, which makes 8. Each block has one series table. /samples/ has a file
	// for kept, and one each for util and watts, whose decimal scales differ. The HA replicas are under
	// /replica_samples/.
	want := []string{
		"1h: 2 series", "1h: 4 series", "5m: 0 series", "5m: 2 series", "raw: 1 series", "raw: 4 series", "raw: 8 series",
		"7 series tables, 3 files of samples, 0 uncompacted files",
	}
	var got []string
	defer func() { l.t.Logf("the bucket has %q", got) }()
	compactor := l.startCompactor()
	waitFor(l.t, "only the final blocks remain", func() bool {
		require.False(l.t, compactor.exitsWithin(time.Second), "the compactor exited")
		got = nil
		for _, b := range l.blocks() {
			got = append(got, fmt.Sprintf("%s: %d series", b.Resolution, b.Series))
		}
		slices.Sort(got)
		got = append(got, fmt.Sprintf("%d series tables, %d files of samples, %d uncompacted files",
			len(l.objects("series/period=")), len(l.objects("/samples/")), len(l.objects("/uncompacted_"))))
		return slices.Equal(want, got)
	})
	compactor.interrupt()
	require.Equal(l.t, "[]\n", l.varve(l.reader, "bucket", "verify", "--format=json"))
}

func (l *lifeCycle) restartFromBucket() {
	s := startVarve(l.t, l.t.TempDir(), "--objstore.config-file="+l.reader, "--read-only", lifeCycleRule)
	require.Equal(l.t, sumsAfterDeletion(), l.sums(s))
	s.interrupt()
}

func (l *lifeCycle) python(script string, args ...string) string {
	l.t.Helper()
	env := []string{
		"AWS_ENDPOINT_URL=http://" + l.s3Address, "AWS_REGION=us-east-1", "AWS_EC2_METADATA_DISABLED=true",
		"AWS_ACCESS_KEY_ID=reader", "AWS_SECRET_ACCESS_KEY=" + minioSecret,
	}
	args = append([]string{"-c", "import sys, pandas as pd, polars as pl\n" + script}, args...)
	return runTool(l.t, env, toolPath(l.t, "conda/bin/python"), args...)
}

func (l *lifeCycle) export() {
	dir := l.t.TempDir()
	for _, format := range []string{"parquet", "csv"} {
		for _, resolution := range []string{"raw", "1h"} {
			l.varve(l.reader, "export", "--format="+format, "--resolution="+resolution,
				filepath.Join(dir, resolution+"."+format))
		}
	}
	const script = `
for name, column in ("raw", "value"), ("1h", "sum"):
    path = f"{sys.argv[1]}/{name}"
    tables = [pd.read_parquet(path + ".parquet"), pd.read_csv(path + ".csv"),
              pl.read_parquet(path + ".parquet").to_pandas(), pl.read_csv(path + ".csv").to_pandas()]
    print(*{str(t.groupby(["metric"])[column].sum().to_dict()) for t in tables})`
	// The script prints a set, so each line has one entry only if all four readers agree.
	require.Equal(l.t, "{'kept': 4320.0, 'util': 20160.0, 'watts': 720.0}\n"+
		"{'kept': 4320.0, 'old': 2880.0, 'util': 20160.0, 'watts': 720.0}\n", l.python(script, dir))
	// Five series still have raw samples, 1440 each: two of util, two of watts, and kept.
	require.Contains(l.t, l.varve(l.reader, "export", filepath.Join(dir, "blocks")), "2 days from tenant anonymous: 7200")
}

// readDirectly reads the bucket as docs/guides/analytics.md describes. The values have different decimal scales.
func (l *lifeCycle) readDirectly() {
	listed := l.varve(l.reader, "bucket", "files", "--prefix=s3://metrics/varve")
	samples := regexp.MustCompile(`s3://\S+`).FindAllString(listed, -1)
	const script = `
import pyarrow as pa, pyarrow.fs, pyarrow.parquet as pq
schema = pa.schema([("metric", pa.string()), ("series", pa.binary(16)), ("period", pa.string()),
                    ("time", pa.timestamp("ms", "UTC")), ("value", pa.float64())])
files = [name.removeprefix("s3://") for name in sys.argv[1:]]
t = pq.read_table(files, schema=schema, filesystem=pyarrow.fs.FileSystem.from_uri(sys.argv[1])[0]).to_pandas()
print(len(t), float(t.value.sum()))
print(len(t := pl.read_parquet([f for f in sys.argv[1:] if "/type=fixed16.2/" in f])), float(t["value"].sum()))`
	// 25200 is the sum of util, watts and kept. Only the two series of watts need two decimal places.
	require.Equal(l.t, "7200 25200.0\n2880 720.0\n", l.python(script, samples...))

	duckDB := func(commands ...string) string {
		connect := fmt.Sprintf("LOAD httpfs; CREATE SECRET (TYPE s3, KEY_ID 'reader', SECRET '%s', ENDPOINT '%s', "+
			"URL_STYLE 'path', USE_SSL false)", minioSecret, l.s3Address)
		args := []string{"-unsigned", "-bail", "-csv", "-noheader", "-c", connect} // conda-forge does not sign httpfs.
		for _, command := range commands {
			args = append(args, "-c", command)
		}
		lines := strings.Fields(runTool(l.t, nil, toolPath(l.t, "conda/bin/duckdb"), args...))
		return lines[len(lines)-1]
	}
	require.Equal(l.t, "7200,25200.00",
		duckDB("SELECT count(*), sum(value) FROM read_parquet(['"+strings.Join(samples, "','")+"'], union_by_name = true)"))
	require.Equal(l.t, "360.0,2880.0", duckDB("SET VARIABLE bucket = 's3://metrics/varve'",
		".read ../docs/guides/analytics.sql",
		"SELECT (SELECT sum(value) FROM samples('watts') WHERE gpu = '1'), (SELECT sum(sum) FROM aggregates('1h', 'old'))"))
}
