package e2e

import (
	"archive/zip"
	"encoding/json"
	"flag"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket"
)

// The fixture is a month that a real Thanos has compacted, downsampled and applied its retention to, and the answers
// of its querier. The cluster eu has an HA pair, and is retired after 22 days.
//
//	Days       eu     us
//	 0 to 11   1h     1h
//	12 to 21   5m     raw
//	22 to 29          raw
//
// To make it again, put a Thanos binary at .tools/thanos and run
//
//	go test ./e2e -run TestThanosFixture -rewrite
const thanosFixture = "testdata/thanos.zip"

var rewrite = flag.Bool("rewrite", false, "make "+thanosFixture+" again")

// thanosDay returns the start of a day of the fixture. Thanos' blocks of 14 days start on the days 12 and 26.
func thanosDay(n int) time.Time { return time.Date(2026, 10, 24+n, 0, 0, 0, 0, time.UTC) }

const (
	thanosScrape = 30 * time.Second
	energyMetric = "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION" // A counter whose name does not say so.
)

// thanosSeries returns every sample that a cluster exposes, without external labels.
func thanosSeries(cluster string) []promql.Series {
	end, seed := thanosDay(30), uint64(1)
	if cluster == "eu" {
		end, seed = thanosDay(22).Add(2*time.Hour), 2 // Thanos never compacts the last block.
	}
	rng := rand.New(rand.NewPCG(seed, 0))
	var all []promql.Series
	index := map[string]int{}
	var energy, errors, steps float64
	busy := false
	for i, at := 0, thanosDay(0).Add(4*time.Second); at.Before(end); i, at = i+1, at.Add(thanosScrape) {
		add := func(v float64, pairs ...string) {
			ls := labels.FromStrings(append([]string{"__name__"}, pairs...)...)
			if _, ok := index[ls.String()]; !ok {
				index[ls.String()] = len(all)
				all = append(all, promql.Series{Metric: ls})
			}
			s := &all[index[ls.String()]]
			s.Floats = append(s.Floats, promql.FPoint{T: at.UnixMilli(), F: v})
		}
		if rng.IntN(50) == 0 {
			busy = !busy
		}
		util := 0.
		if busy {
			util = float64(85 + rng.IntN(16))
		}
		energy += 3000 + 200*util
		if rng.IntN(400) == 0 {
			errors++
		}
		if restarts := i%9511 == 9510; restarts {
			energy, errors = 1000, 0
		}
		const scrapesPerJob = 3734
		if i%scrapesPerJob == 0 {
			steps = 0
		}
		steps += 0.25 * util

		add(util, "util")
		add(energy, energyMetric)
		add(errors, "errors_total")
		add(steps, "steps_total", "job", strconv.Itoa(i/scrapesPerJob))
	}
	return all
}

// writeSenderBlocks writes the two-hour blocks that a Thanos sidecar would upload. The replicas of an HA pair scrape
// seven seconds apart, and each is down for some hours on every fourth day.
func writeSenderBlocks(t *testing.T, dir, cluster, replica string) {
	external := map[string]string{"cluster": cluster, "replica": replica}
	offset, downOn := int64(0), 1
	if replica == "b" {
		offset, downOn = 7000, 3
	}
	isDown := func(p promql.FPoint) bool {
		hour := int(time.UnixMilli(p.T).Sub(thanosDay(0)).Hours())
		return cluster == "eu" && hour/24%4 == downOn && hour%24 == 9
	}
	all := thanosSeries(cluster)
	const width = 2 * time.Hour
	for from := thanosDay(0); ; from = from.Add(width) {
		var inBlock []storage.Series
		for _, s := range all {
			part := promql.Series{Metric: s.Metric}
			for _, p := range s.Floats {
				if p.T >= from.UnixMilli() && p.T < from.Add(width).UnixMilli() && !isDown(p) {
					part.Floats = append(part.Floats, promql.FPoint{T: p.T + offset, F: p.F})
				}
			}
			if len(part.Floats) > 0 {
				inBlock = append(inBlock, promql.NewStorageSeries(part))
			}
		}
		if len(inBlock) == 0 {
			return
		}
		blockDir, err := tsdb.CreateBlock(inBlock, dir, 10*width.Milliseconds(), slog.New(slog.DiscardHandler))
		require.NoError(t, err)
		meta, err := bucket.ReadMetaFile(blockDir)
		require.NoError(t, err)
		meta.MinTime, meta.MaxTime = from.UnixMilli(), from.Add(width).UnixMilli()
		meta.Thanos.Labels = external
		require.NoError(t, bucket.WriteMeta(meta, blockDir))
	}
}

// thanosQuery is a range query on aligned steps of days that have only aggregates.
type thanosQuery struct {
	Expr       string
	Start, End time.Time
	Step       time.Duration
	Overhang   time.Duration // How far the ranges reach beyond whole steps.
}

func (q thanosQuery) String() string { return fmt.Sprint(q.Expr, " at ", q.Step) }

func (q thanosQuery) params() url.Values {
	return url.Values{
		"query": {q.Expr}, "start": {formatTime(q.Start)}, "end": {formatTime(q.End)}, "step": {fmt.Sprint(q.Step.Seconds())},
	}
}

func thanosQueries() (queries []thanosQuery) {
	for _, span := range []thanosQuery{
		{Start: thanosDay(1), End: thanosDay(11), Step: time.Hour},
		{Start: thanosDay(14).Add(12 * time.Hour), End: thanosDay(15).Add(18 * time.Hour), Step: 5 * time.Minute},
		{Start: thanosDay(1), End: thanosDay(21), Step: 24 * time.Hour},
	} {
		add := func(format string, args ...any) {
			span.Expr = fmt.Sprintf(format, args...)
			queries = append(queries, span)
		}
		for _, metric := range []string{"util", energyMetric, "errors_total"} {
			add("%s", metric)
		}
		// Grafana's $__rate_interval is longer than the step by the scrape interval that it has been told.
		for _, extra := range []time.Duration{0, span.Step, 15 * time.Second, time.Minute} {
			length := span.Step + extra
			span.Overhang = length % span.Step
			for _, f := range []string{"avg", "sum", "count", "min", "max"} {
				add("%s_over_time(util[%ds])", f, int(length.Seconds()))
			}
			add("rate(%s[%ds])", energyMetric, int(length.Seconds()))
			add("increase(errors_total[%ds])", int(length.Seconds()))
			add("sum by (cluster) (rate(steps_total[%ds]))", int(length.Seconds()))
		}
	}
	return queries
}

// points holds the result of a range query, by series and Unix time.
type points map[string]map[int64]float64

func (s *server) rangePoints(params url.Values) (points, apiResponse) {
	s.t.Helper()
	resp := s.get("/api/v1/query_range", params)
	require.Equal(s.t, "success", resp.Status, resp.Error)
	result := points{}
	for _, series := range resp.result(s.t) {
		values := map[int64]float64{}
		for _, pair := range series.Values {
			var at int64
			var text json.Number
			mustUnmarshal(s.t, pair[0], &at)
			mustUnmarshal(s.t, pair[1], &text)
			v, err := text.Float64()
			require.NoError(s.t, err)
			values[at] = v
		}
		result[series.Metric["cluster"]] = values
	}
	return result, resp
}

func TestThanosFixture(t *testing.T) {
	if !*rewrite {
		t.Skip("pass -rewrite to make the fixture again")
	}
	binary := peerPath(t, "thanos")
	dir := t.TempDir()
	blocks := filepath.Join(dir, "bucket")
	writeSenderBlocks(t, blocks, "eu", "a")
	writeSenderBlocks(t, blocks, "eu", "b")
	writeSenderBlocks(t, blocks, "us", "a")

	objstore := fmt.Sprintf("--objstore.config={type: FILESYSTEM, config: {directory: %q}}", blocks)
	compact := func(args ...string) {
		p := startProcess(t, binary, slices.Concat([]string{
			"compact", objstore, "--data-dir=" + t.TempDir(), "--http-address=" + freeAddress(t), "--consistency-delay=0s",
			"--delete-delay=0s",
		}, args)...)
		require.True(t, p.exitsWithin(10*time.Minute))
		p.requireSuccess()
	}
	compact()
	since := func(day int) int { return int(time.Since(thanosDay(day)).Hours()) }
	compact(fmt.Sprintf("--retention.resolution-raw=%dh", since(24)),
		fmt.Sprintf("--retention.resolution-5m=%dh", since(13)))
	compact() // Deletes the blocks that retention has marked.

	start := func(args ...string) *server {
		addr := freeAddress(t)
		s := &server{url: "http://" + addr, process: startProcess(t, binary, append(args, "--http-address="+addr)...)}
		s.waitReady()
		return s
	}
	store := freeAddress(t)
	start("store", objstore, "--data-dir="+t.TempDir(), "--grpc-address="+store)
	querier := start("query", "--grpc-address="+freeAddress(t), "--endpoint="+store, "--query.replica-label=replica")
	querier.waitLog("adding new store")
	answers := map[string]points{}
	for _, q := range thanosQueries() {
		params := q.params()
		params.Set("max_source_resolution", min(q.Step, time.Hour).String())
		answers[q.String()], _ = querier.rangePoints(params)
	}
	data, err := json.Marshal(answers)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "answers.json"), data, 0o666))

	f, err := os.Create(thanosFixture)
	require.NoError(t, err)
	archive := zip.NewWriter(f)
	require.NoError(t, archive.AddFS(os.DirFS(dir)))
	require.NoError(t, archive.Close())
	require.NoError(t, f.Close())
}

// openThanosFixture returns the directory of Thanos' blocks, and its answers to thanosQueries.
func openThanosFixture(t *testing.T) (blocks string, answers map[string]points) {
	archive, err := zip.OpenReader(thanosFixture)
	require.NoError(t, err)
	defer archive.Close()
	dir := t.TempDir()
	require.NoError(t, os.CopyFS(dir, archive))
	data, err := os.ReadFile(filepath.Join(dir, "answers.json"))
	require.NoError(t, err)
	mustUnmarshal(t, data, &answers)
	return filepath.Join(dir, "bucket"), answers
}
