package main

import (
	"fmt"
	"io"
	"maps"
	"math"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/simulator/fleet"
)

// TestMain lets the test binary stand in for the harness's flood process, and for a store.
func TestMain(m *testing.M) {
	switch {
	case os.Getenv(floodEnv) != "":
		main()
	case slices.Contains(os.Args, "--version"):
		fmt.Println("fake 1.0")
	case len(os.Args) > 3 && os.Args[1] == "fake":
		s := &fakeStore{dir: os.Args[3], faults: os.Args[4:]}
		fmt.Println(s.serve(os.Args[2]))
		os.Exit(1)
	default:
		os.Exit(m.Run())
	}
}

// startsEnv names a file to which each fakeStore appends its faults when it starts.
const startsEnv = "VARVE_BENCH_STARTS"

// ballastSize is the memory that a fakeStore with the argument "ballast" occupies, in bytes.
const ballastSize = 128 << 20

// fakeStore keeps the timestamps of two metrics in files, and answers every query with a count of them. It rejects its
// first write with 503. Its faults are "drop", which loses a sample of each write of checkedMetric, "drop-written",
// which does so for writtenMetric, "forget", which loses everything in a restart, and "alter", with which a restart
// changes all results but counts. It ignores remote write 2.0, unless "v2" makes it accept that version, or "strict"
// makes it reject it.
type fakeStore struct {
	dir    string
	faults []string

	mu    sync.Mutex
	ready bool
}

func (s *fakeStore) serve(address string) error {
	if path := os.Getenv(startsEnv); path != "" {
		text, _ := os.ReadFile(path)
		if err := os.WriteFile(path, fmt.Append(text, s.faults), 0o666); err != nil {
			return err
		}
	}
	if slices.Contains(s.faults, "ballast") {
		const flags = unix.MAP_PRIVATE | unix.MAP_ANONYMOUS | unix.MAP_POPULATE
		if _, err := unix.Mmap(-1, 0, ballastSize, unix.PROT_WRITE, flags); err != nil {
			return err
		}
	}
	if slices.Contains(s.faults, "forget") {
		os.RemoveAll(s.dir)
	}
	if err := os.MkdirAll(s.dir, 0o777); err != nil {
		return err
	}
	return http.ListenAndServe(address, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.mu.Lock()
		defer s.mu.Unlock()
		switch {
		case r.URL.Path != "/write":
			fmt.Fprintf(w, `{"data":{"result":[{"metric":{},"values":[[1,"%d"]]}]}}`, s.count(r))
		case !s.ready:
			s.ready = true
			http.Error(w, "busy", http.StatusServiceUnavailable)
		case slices.Contains(s.faults, "strict") && strings.Contains(r.Header.Get("Content-Type"), "v2"):
			http.Error(w, "unknown message", http.StatusUnsupportedMediaType)
		// Only the default tenant is stored. The writes of others are acknowledged and dropped.
		case r.Header.Get(tenant.Header) == "":
			decode := decodeRequest
			if slices.Contains(s.faults, "v2") && strings.Contains(r.Header.Get("Content-Type"), "v2") {
				decode = decodeRequest2
				w.Header().Set(samplesWrittenHeader, "1")
			}
			if err := s.write(r.Body, decode); err != nil {
				http.Error(w, err.Error(), http.StatusBadRequest)
			}
		}
	}))
}

func (s *fakeStore) write(body io.Reader, decode func([]byte) (*prompb.WriteRequest, error)) error {
	data, err := io.ReadAll(body)
	if err != nil {
		return err
	}
	req, err := decode(data)
	if err != nil {
		return err
	}
	for metric, fault := range map[string]string{checkedMetric: "drop", writtenMetric: "drop-written"} {
		text, _ := os.ReadFile(filepath.Join(s.dir, metric))
		drop := slices.Contains(s.faults, fault)
		for _, ts := range req.Timeseries {
			if !slices.ContainsFunc(ts.Labels, func(l prompb.Label) bool { return l.Value == metric }) {
				continue
			}
			if !drop {
				text = fmt.Appendf(text, "%d,%s\n", ts.Samples[0].Timestamp, replicaOf(ts))
			}
			drop = false
		}
		if err := os.WriteFile(filepath.Join(s.dir, metric), text, 0o666); err != nil {
			return err
		}
	}
	return nil
}

// replicaOf returns the HA replica that sent ts, or "" if it names none.
func replicaOf(ts prompb.TimeSeries) string {
	for _, l := range ts.Labels {
		if l.Name == fleet.ReplicaLabel {
			return l.Value
		}
	}
	return ""
}

var countQuery = regexp.MustCompile(`^sum\(count_over_time\((\w+)(?:{.*})?\[(\d+)ms\]\)\)$`)

// count evaluates a countQuery on the stored timestamps. Any other query of the default tenant yields 1.
func (s *fakeStore) count(r *http.Request) (n int) {
	if r.Header.Get(tenant.Header) != "" {
		return 0
	}
	match := countQuery.FindStringSubmatch(r.FormValue("query"))
	if match == nil && slices.Contains(s.faults, "alter") {
		return os.Getpid()
	}
	if match == nil {
		return 1
	}
	// The time is in seconds with three decimals, so removing the point gives milliseconds.
	end, _ := strconv.Atoi(strings.Replace(r.FormValue("time"), ".", "", 1))
	width, _ := strconv.Atoi(match[2])
	text, _ := os.ReadFile(filepath.Join(s.dir, match[1]))
	for field := range strings.FieldsSeq(string(text)) {
		timestamp, replica, _ := strings.Cut(field, ",")
		if !strings.Contains(r.FormValue("query"), replica) {
			continue
		}
		if at, _ := strconv.Atoi(timestamp); end-width < at && at <= end {
			n++
		}
	}
	return n
}

func decodeRequest(body []byte) (*prompb.WriteRequest, error) {
	data, err := snappy.Decode(nil, body)
	if err != nil {
		return nil, err
	}
	var req prompb.WriteRequest
	return &req, req.Unmarshal(data)
}

// decodeRequest2 converts the label values and timestamps of a 2.0 request to 1.0.
func decodeRequest2(body []byte) (*prompb.WriteRequest, error) {
	data, err := snappy.Decode(nil, body)
	if err != nil {
		return nil, err
	}
	var v2 writev2.Request
	err = v2.Unmarshal(data)
	var req prompb.WriteRequest
	for _, ts := range v2.Timeseries {
		v1 := prompb.TimeSeries{Samples: []prompb.Sample{{Timestamp: ts.Samples[0].Timestamp}}}
		for pair := range slices.Chunk(ts.LabelsRefs, 2) {
			v1.Labels = append(v1.Labels, prompb.Label{Value: v2.Symbols[pair[1]]})
		}
		req.Timeseries = append(req.Timeseries, v1)
	}
	return &req, err
}

func writeFile(t *testing.T, name, text string) string {
	path := filepath.Join(t.TempDir(), name)
	require.NoError(t, os.WriteFile(path, []byte(text), 0o666))
	return path
}

// fakeTarget returns the flag for a fakeStore of two processes, of which only the first is used.
func fakeTarget(t *testing.T) string {
	self, err := os.Executable()
	require.NoError(t, err)
	return "--store=" + writeFile(t, "fake.yaml", `
kind: varve
binary: `+self+`
processes: [{name: fake, replicas: 2, args: [fake, "{{http}}", "{{dir}}/data/{{name}}"], ready: /ready}]
writeURL: http://{{fake-1.http}}/write
queryURL: http://{{fake-1.http}}
`)
}

// report runs a command line, and checks that it leaves no temporary files behind.
func report(t *testing.T, args ...string) (string, error) {
	tmp := t.TempDir()
	t.Setenv("TMPDIR", tmp)
	var out strings.Builder
	err := execute(t.Context(), args, &out)
	left, _ := os.ReadDir(tmp)
	require.Empty(t, left)
	return out.String(), err
}

// smallRun returns a run of 2 nodes with 25 metrics per GPU, and one request per node and round. It sends 4 rounds, one
// to create the series and 3 for the 90s, and a fifth just before SIGKILL.
func smallRun(args ...string) []string {
	return append([]string{
		"run", "--gpus=16", "--ha=false", "--duration=90s", "--batch=150", "--settle=0s", "--min-cpu=0s",
		"--visible-within=0s",
	}, args...)
}

func TestRun(t *testing.T) {
	fake := fakeTarget(t)
	out, err := report(t, smallRun(fake+",name=good", fake+",name=forgetful,arg=forget,fake=1")...)
	require.NoError(t, err)
	require.Contains(t, out, "- forgetful: `fake 1.0 forget`\n")
	require.Contains(t, out, "\n16 GPUs, 400 active series")
	require.Regexp(t, `\n\| CPU per sample, µs \| [\d.]+ \| [\d.]+ \(×[\d.]+\) \|\n`, out)
	require.Contains(t, out, "\n| Samples lost per series after SIGKILL | 0 | 5.00 |\n")
	// The failed write is the 503 with which each fakeStore starts.
	require.Contains(t, out, "\n| Failed writes | 1.00 | 1.00 (×1.00) |\n")
	require.NotContains(t, out, "Notes")
}

// The process allocates ballastSize and is restarted, which must not count it twice.
func TestRunMeasuresAnonymousMemory(t *testing.T) {
	out, err := report(t, smallRun(fakeTarget(t)+",arg=ballast,fake=1", "--settle=300ms")...)
	require.NoError(t, err)
	for _, title := range []string{"Anonymous memory after the writes", "Peak anonymous memory"} {
		row := regexp.MustCompile(title + `, MB \| ([\d.]+) `).FindStringSubmatch(out)
		require.NotNil(t, row, out)
		size, err := strconv.ParseFloat(row[1], 64)
		require.NoError(t, err)
		require.Greater(t, size, megabytes(ballastSize), title)
		require.Less(t, size, megabytes(2*ballastSize), title)
	}
}

// A store that forgets everything loses the first round, those of --write-only, and the one before the kill.
func TestRunKillsAfterWriteOnly(t *testing.T) {
	out, err := report(t, smallRun(fakeTarget(t)+",arg=forget", "--write-only=30s")...)
	require.NoError(t, err)
	require.Contains(t, out, "\n| Samples lost per series after SIGKILL | 3.00 |\n")
}

// Each series loses its 5 samples, however many replicas there are.
func TestRunCountsLostSamplesWithHA(t *testing.T) {
	out, err := report(t, smallRun(fakeTarget(t)+",arg=forget", "--ha")...)
	require.NoError(t, err)
	require.Contains(t, out, "\n16 GPUs, 800 active series")
	require.Contains(t, out, "\n| Samples lost per series after SIGKILL | 5.00 |\n")
}

func TestRunWith147Metrics(t *testing.T) {
	out, err := report(t, smallRun(fakeTarget(t), "--profile=h100-147", "--no-restart")...)
	require.NoError(t, err)
	require.Contains(t, out, fmt.Sprintf("\n16 GPUs, %d active series", 16*147))
}

func TestRunWithProtocol2(t *testing.T) {
	fake := fakeTarget(t)
	out, err := report(t, smallRun(fake+",arg=v2", "--protocol=2", "--no-restart")...)
	require.NoError(t, err)
	require.Contains(t, out, ", remote write 2.0.\n")
	_, err = report(t, smallRun(fake, "--protocol=2")...)
	require.ErrorContains(t, err, "remote write 2.0: the store does not support this version")
	_, err = report(t, smallRun(fake+",arg=strict", "--protocol=2")...)
	require.ErrorContains(t, err, "remote write 2.0: status 415")
}

func TestRunRepeats(t *testing.T) {
	fake := fakeTarget(t) + ",fake=1"
	starts := filepath.Join(t.TempDir(), "starts")
	t.Setenv(startsEnv, starts)
	out, err := report(t, smallRun(fake+",name=a,arg=a", fake+",name=b,arg=b", "--repeat=3", "--no-restart")...)
	require.NoError(t, err)
	require.Contains(t, out, " of 3 repetitions.\n")
	require.Contains(t, out, "\n| Failed writes | 1.00 [1.00 to 1.00] | 1.00 [1.00 to 1.00] (×1.00 [1.00 to 1.00]) |\n")
	order, err := os.ReadFile(starts)
	require.NoError(t, err)
	// The stores take turns going first.
	require.Equal(t, "[a][b][b][a][a][b]", string(order))
}

func TestRunReport(t *testing.T) {
	a, b := &target{name: "a"}, &target{name: "b"}
	r := newRunReport(&load{}, 1, []*target{a, b})
	for i, pair := range [][2]float64{{40, 20}, {10, 30}, {20, 80}, {100, 100}} {
		r.repetition = i
		r.add(a, "both", pair[0])
		r.add(b, "both", pair[1])
		r.add(a, "once zero", float64(i))
		r.add(b, "once zero", 1)
	}
	r.add(b, "only b", 7)
	var out strings.Builder
	r.write(&out)
	// A cell is "median [min to max]". Ratios are taken per repetition: 0.5, 3, 4 and 1 have the median 2.
	require.Contains(t, out.String(), `
| both | 30.0 [10.0 to 100] | 55.0 [20.0 to 100] (×2.00 [0.50 to 4.00]) |
| once zero | 1.50 [0 to 3.00] | 1.00 [1.00 to 1.00] |
| only b | none | 7.00 |
`)
}

func TestRunFails(t *testing.T) {
	fake := fakeTarget(t)
	emptySecondQuery := writeFile(t, "q.yaml", "[{name: a, kind: rule, query: up}, {}]")
	for _, tc := range []struct {
		wantErr string
		args    []string
	}{
		// 4 rounds have 8 requests, and 64 samples of checkedMetric per tenant.
		{"lacks 8 acknowledged", []string{fake + ",arg=drop"}},
		{"lacks 64 acknowledged", []string{fake, "--tenants=2"}}, // It stores only the default tenant.
		{"--tenants must be positive", []string{fake, "--tenants=0"}},
		{"--write-only must be", []string{fake, "--write-only=3h"}},
		{"--query-age must", []string{fake, "--query-age=90s"}},
		{"--repeat must be positive", []string{fake, "--repeat=0"}},
		{"exited unexpectedly", []string{fake + ",binary=false"}},
		{"two stores are called fake", []string{fake, fake}},
		{`unknown key or process "x"`, []string{fake + ",x=1"}},
		{"invalid number of replicas", []string{fake + ",fake=0"}},
		{"field title not found", []string{"--store=" + writeFile(t, "a.yaml", "title: a")}},
		{"query 2: want a name", []string{fake, "--sets=" + emptySecondQuery}},
	} {
		t.Run(tc.wantErr, func(t *testing.T) {
			_, err := report(t, smallRun(tc.args...)...)
			require.ErrorContains(t, err, tc.wantErr)
		})
	}
}

func TestInvalidFlags(t *testing.T) {
	dir := "--dir=" + t.TempDir()
	for _, tc := range []struct {
		command     []string
		flag, value string
	}{
		{[]string{"run"}, "--refresh", "0"},
		{[]string{"run"}, "--flood-duration", "0"},
		{[]string{"run"}, "--settle", "-1s"},
		{[]string{"run"}, "--min-cpu", "-1s"},
		{[]string{"run"}, "--timeout", "0"},
		{[]string{"corpus", dir}, "--min-cpu", "-1s"},
		{[]string{"corpus", dir}, "--days", "-1"},
		{[]string{"corpus", dir}, "--repeat", "0"},
		{[]string{"corpus", dir}, "--ranges", "nodes-*"},
		{[]string{"today", dir}, "--min-cpu", "-1s"},
		{[]string{"capacity", dir}, "--nodes", "0"},
		{[]string{"age", dir}, "--days", "0"},
		{[]string{"age", dir}, "--metrics", "1"},
		{[]string{"age", dir}, "--shards", "3"},
		{[]string{"age", dir}, "--corrections", "100"},
		{[]string{"age", dir}, "--idle", "-1s"},
		{[]string{"compact"}, "--metrics", "-1"},
		{[]string{"compact"}, "--shards", "-1"},
		{[]string{"site"}, "--lag", "1m"},
		{[]string{"site", "--now", "--gpus=8"}, "--missed", "1"},
		{[]string{"site", "--now", "--gpus=8"}, "--renewed", "3h"},
		{[]string{"rules"}, "--duration", "0"},
		{[]string{"rules"}, "--warm-up", "-1s"},
		{[]string{"rules"}, "--crash-every", "-1s"},
	} {
		t.Run(tc.command[0]+" "+tc.flag, func(t *testing.T) {
			// The missing store ends the command early if the flag is accepted.
			_, err := report(t, append(tc.command, tc.flag+"="+tc.value, "--store=missing")...)
			require.Error(t, err)
			require.Regexp(t, tc.flag+".* must ", err.Error())
		})
	}
}

func TestFloodCountsLostSamples(t *testing.T) {
	if _, err := exec.LookPath("chrt"); err != nil {
		t.Skip(err)
	}
	if testing.Short() {
		t.Skip("a process of the lowest priority may wait long on a busy machine")
	}
	out, err := report(t, smallRun(fakeTarget(t)+",arg=drop-written", "--flood", "--flood-duration=200ms")...)
	require.NoError(t, err)
	// With a query every 10ms and a write every 100ms, there are 20 and 2. Each write loses a sample.
	require.Regexp(t, `\n\| fake \| small queries \|.* \| 0 of 20 \| 0 of 2 \| 2 \|\n`, out)
}

// varveBinary is like buildVarve, but skips a short test.
func varveBinary(t *testing.T) string {
	if testing.Short() {
		t.Skip("builds and runs Varve")
	}
	return buildVarve(t)
}

// buildVarve returns the binary in $VARVE, or builds one.
func buildVarve(t *testing.T) string {
	binary := os.Getenv("VARVE")
	if binary == "" {
		binary = filepath.Join(t.TempDir(), "varve")
		out, err := exec.Command("go", "build", "-ldflags=-s -w", "-o", binary, "../cmd/varve").CombinedOutput()
		require.NoError(t, err, "%s", out)
	}
	return binary
}

// A cold query must fetch its data again, although the check of the data set and the same query have read it before.
func TestColdCorpusOnMinIO(t *testing.T) {
	if os.Getenv(minioEnv) == "" {
		t.Skip("runs in make test-stores")
	}
	query := `{name: node, kind: panel, query: 'DCGM_FI_DEV_GPU_UTIL{node="$node"}'}`
	out, err := report(t, "corpus", "--dir="+t.TempDir(), "--nodes=1", "--days=2", "--ranges=90d-past", "--cold",
		"--sets="+writeFile(t, "twice.yaml", "["+query+", "+query+"]"), "--s3-latency=1ms",
		"--store=varve,binary="+varveBinary(t))
	require.NoError(t, err)
	require.Contains(t, out, " | 90d-past | varve | 2 | 0 |")
	require.NotContains(t, out, "no data")
	rows := regexp.MustCompile(`\| node \| 90d-past \| varve \| [\d.]+ \| (\d+) \|`).FindAllStringSubmatch(out, -1)
	require.Len(t, rows, 2, out)
	for _, row := range rows {
		requests, err := strconv.Atoi(row[1])
		require.NoError(t, err)
		require.GreaterOrEqual(t, requests, 4, "want the series and the samples of two days:\n%s", out)
	}
}

// TestCommands runs every command against Varve at a tiny size.
func TestCommands(t *testing.T) {
	binary := varveBinary(t)
	store := func(spec string) string { return "--store=" + spec + ",binary=" + binary }
	corpus := func(args ...string) []string {
		return append([]string{"corpus", "--dir=" + t.TempDir(), "--nodes=1", "--days=2", "--min-cpu=1ns"}, args...)
	}
	for name, tc := range map[string]struct {
		args []string
		rows []string
	}{
		"run": {
			smallRun("--ha", "--duration=3h20m", store("varve"), store("varve-cluster")),
			[]string{"Samples lost per series after SIGKILL | 0 | 0", "Failed queries | 0 | 0"},
		},
		"remote write 2.0": {
			smallRun("--ha", "--protocol=2", "--profile=h100-147", store("varve")),
			[]string{"Samples lost per series after SIGKILL | 0", "Failed writes | 0"},
		},
		"tenants with unique labels": {
			smallRun("--tenants=3", "--unique-labels", "--sets=instant", "--query-age=30s", store("varve")),
			[]string{"Samples lost per series after SIGKILL | 0", "Failed writes | 0"},
		},
		"histograms": {
			smallRun("--histograms", "--sets=histograms", store("varve")),
			[]string{"Samples lost per series after SIGKILL | 0", "Failed writes | 0"},
		},
		"corpus": {
			corpus("--ranges=rules,24h", "--run=gpu-temperature-average|gpu-heating-up", store("varve"),
				store("varve-queriers,querier=2")),
			[]string{"tuned | rules | varve | 1 | 0", "tuned | 24h, refresh | varve-queriers | 1 | 0"},
		},
		"cold year": {
			corpus("--ranges=1y", "--sets=long", "--run=peak power|label values", "--cold", store("varve")),
			[]string{"long | 1y | varve | 2 | 0"},
		},
		"history": {
			corpus("--ranges=90d,90d-past,90d-india", "--sets=history", store("varve")),
			[]string{
				// The numbers are the queries and their failures. Of the 18 in queries/history.yaml, the 13 panels are
				// refreshed.
				"history | 90d | varve | 18 | 0", "history | 90d-india | varve | 18 | 0", "history | 90d, refresh | varve | 13 | 0",
			},
		},
		"pods": {
			corpus("--ranges=pods-*", "--sets=pods", "--repeat=2", "--all", "--run=by team|node|current", store("varve")),
			[]string{
				"pods | pods-2h-past | varve | 7 | 0", "pods | pods-1d-past | varve | 1 | 0",
				"pods | pods-30m | varve | 6 | 0", "pods | pods-boundary | varve | 1 | 0",
			},
		},
		"site": {
			[]string{"site", "--nodes=1", "--duration=2m", "--settle=0s", "--min-cpu=0", store("varve")},
			[]string{"Query CPU, ms: workloads, memory", "Samples lost per series after SIGTERM | 0", "Failed writes | 0"},
		},
		"other queries of a site": {
			[]string{"site", "--gpus=8", "--duration=5m", "--sets=cluster", "--settle=0s", "--min-cpu=0", store("varve")},
			[]string{"Query CPU, ms: panel of one node", "All queries, CPU ms"},
		},
		"the present": { // Two stores get the same samples, and so must agree.
			[]string{
				"site", "--now", "--gpus=8", "--duration=2h", "--stride=10", "--lag=5m", "--missed=0.01", "--renewed=30m",
				"--settle=0s", "--min-cpu=0", store("varve"), store("varve,name=second"),
			},
			[]string{"Query CPU, ms: mean utilization, 5h at 2m", "All of present-held-out, kind rule, CPU ms"},
		},
		"GPUs through a cut": {
			[]string{
				"site", "--gpus=8", "--stride=7", "--settle=0s", "--min-cpu=0",
				store("varve,arg=--ingester.maintenance-interval=200ms"),
			},
			[]string{
				"Active series | 2352", "Cut and upload, CPU s per million active series", "Failed queries during the cut | 0",
			},
		},
		"distributor of a site": {
			smallSite("--gpus=8", store("varve-cluster,arg=--shutdown-delay=0s")),
			[]string{"Distributor's live heap, B per active series"},
		},
		"live site": {
			[]string{
				"live", "--nodes=1", "--interval=5s", "--backlog=10s", "--duration=1s", "--refresh=1s", "--cut-after=0",
				"--settle=0s", store("varve"),
			},
			[]string{"Real time, failed queries | 0", "Samples lost per series after SIGKILL | 0", "Failed writes | 0"},
		},
		"live GPUs": {
			[]string{
				"live", "--gpus=16", "--interval=5s", "--backlog=1m", "--duration=1s", "--refresh=1s", "--cut-after=0",
				"--stride=5", "--sets=recent", "--settle=0s", store("varve"),
			},
			[]string{"Active series | 4704", "Samples lost per series after SIGKILL | 0", "Failed writes | 0"},
		},
		"day of a site": {
			[]string{"site", "--nodes=1", "--day", "--interval=1h", store("varve")},
			[]string{"Deduplicated samples, MB", "Stored, MB"},
		},
		"today": {
			[]string{"today", "--dir=" + t.TempDir(), "--nodes=2", "--hostname=mixed", "--min-cpu=0", store("varve")},
			[]string{"Start alone, blocks written | 0", "Today, by team, raw, CPU ms"},
		},
		"size":    {[]string{"size", "--datasets=dcgm-15s", store("varve")}, []string{"dcgm-15s | varve"}},
		"compact": {[]string{"compact", "--gpus=8", "--shards=2", "--metrics=2", store("varve")}, []string{"varve | 8"}},
		"compact three copies": {
			// 8 GPUs * 2 metrics * 2 replicas * 2,880 scrapes are 0.0922 million samples.
			[]string{"compact", "--gpus=8", "--metrics=2", "--copies=3", store("varve")}, []string{"varve | 8 | 0.0922"},
		},
		"compact recorded values": {
			// 8 GPUs * 19 recorded metrics * 2 replicas * 2,880 scrapes are 0.876 million samples.
			[]string{"compact", "--gpus=8", "--recorded", store("varve")}, []string{"varve | 8 | 0.876"},
		},
		"capacity of runs": {
			[]string{"capacity", "--dir=" + t.TempDir(), "--nodes=20", "--days=3", "--jobs-rounds=1", store("varve")},
			[]string{"Report | varve | 160", "Jobs page | varve | 160"},
		},
		"capacity of budgets": {
			[]string{"capacity", "--dir=" + t.TempDir(), "--nodes=20", "--days=9", "--end=2026-10-05", "--budget-teams=3",
				store("varve")},
			[]string{"Budgets | varve | 160 | 0", "Budgets | varve | 160 | 1"},
		},
		"capacity": {
			[]string{"capacity", "--dir=" + t.TempDir(), "--nodes=20", "--days=3", store("varve")},
			[]string{"Report | varve | 160", "Report of one team | varve | 160"},
		},
		"rules": {
			[]string{"rules", "--gpus=400", "--warm-up=10s", "--duration=4s", "--interval=2s", "--offset=2s", store("varve")},
			[]string{"varve | 1 | 400 | true", "varve | 1 | 400 | false"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			out, err := report(t, tc.args...)
			require.NoError(t, err)
			t.Log(out)
			for _, row := range tc.rows {
				require.Contains(t, out, "\n| "+row+" |")
			}
			require.NotRegexp(t, "no data|differs|annotations", out)
		})
	}
}

func TestCluster(t *testing.T) {
	if _, err := exec.LookPath("ss"); err != nil {
		t.Skip("needs ss, from iproute2")
	}
	binary := varveBinary(t)
	out, err := report(t, "cluster", "--store=varve,binary="+binary, "--store=varve-zones,binary="+binary,
		"--phases=live,quiet,model,restart,backlog,flush", "--gpus=16", "--duration=5m", "--interval=5s", "--backlog=1m",
		"--repeat=1", "--window=50ms", "--model-interval=1s")
	require.NoError(t, err)
	t.Log(out)
	const positive = `[0.]*[1-9]`
	for _, row := range []string{
		"Load: 1,000 samples", "Live: count", "Quiet: panel of rates", "Model: a step", "Restarted: count",
		"Backlog: 1,000 samples",
	} {
		require.Regexp(t, row+`, kB between zones \| none \| `+positive, out)
	}
	require.Regexp(t, `Flush: bucket, MB \| `+positive, out)
	require.NotRegexp(t, "no data|differs|annotations", out)
}

// tableCells returns the cells of the rows of a report that start with the given ones, without those.
func tableCells(report, start string) (rows [][]string) {
	for line := range strings.Lines(report) {
		if rest, ok := strings.CutPrefix(line, "| "+start+" | "); ok {
			rows = append(rows, strings.Split(strings.TrimSuffix(rest, " |\n"), " | "))
		}
	}
	return rows
}

func TestRoutingBySenderDividesTheCache(t *testing.T) {
	store := "--store=varve-roles,distributor=2,binary=" + varveBinary(t)
	for _, c := range []struct {
		route  string
		copies float64 // of each series, in all caches together
	}{
		{route: "random", copies: 2},
		{route: "even", copies: 1},
		{route: "nginx", copies: 1},
	} {
		t.Run(c.route, func(t *testing.T) {
			if _, err := exec.LookPath("nginx"); err != nil && c.route == "nginx" {
				t.Skip("needs nginx")
			}
			out, err := report(t, "routing", "--nodes=1", "--shards=2", "--routes="+c.route, store,
				"--nginx-config=../deploy/examples/nginx/varve-write.conf")
			require.NoError(t, err)
			active, err := strconv.Atoi(regexp.MustCompile(`(\d+) active series`).FindStringSubmatch(out)[1])
			require.NoError(t, err)
			cached := 0
			for _, row := range tableCells(out, "varve-roles | "+c.route) {
				series, err := strconv.Atoi(row[1])
				require.NoError(t, err)
				cached += series
			}
			require.InDelta(t, c.copies, float64(cached)/float64(active), 0.25, out)
		})
	}
}

func TestTenantsOnMinIO(t *testing.T) {
	if os.Getenv(minioEnv) == "" {
		t.Skip("runs in make test-stores")
	}
	out, err := report(t, "tenants", "--tenants=1,5", "--interval=1s", "--warm-up=2s", "--duration=1s",
		"--store=varve-roles,binary="+varveBinary(t))
	require.NoError(t, err)
	openFiles := func(tenants string) int {
		rows := tableCells(out, "varve-roles | "+tenants+" | ingester-1")
		require.Len(t, rows, 1, out)
		n, err := strconv.Atoi(rows[0][3])
		require.NoError(t, err)
		return n
	}
	require.Greater(t, openFiles("5"), openFiles("1"))
}

func TestBuiltinTargets(t *testing.T) {
	files, err := builtin.ReadDir("targets")
	require.NoError(t, err)
	for _, file := range files {
		target, err := parseStore(strings.TrimSuffix(file.Name(), ".yaml") + ",binary=false")
		require.NoError(t, err, file.Name())
		// A placeholder that names no process would be an address on which nothing listens.
		s := &store{target: target, addresses: map[string]string{}}
		s.expand(fmt.Sprint(*target), target.Processes[0].Name+"-1")
		for key := range s.addresses {
			require.True(t, slices.ContainsFunc(target.Processes, func(p processSpec) bool {
				return strings.HasPrefix(key, p.Name+"-")
			}), "%s: %s", file.Name(), key)
		}
	}
}

// Every series must get one sample per round, in order, until a stale marker ends it.
func TestLoad(t *testing.T) {
	now := time.Now()
	f := loadFlags{
		Profile: fleet.Extended, HA: true, Duration: 7 * time.Hour, Interval: time.Hour, Batch: 700, Senders: 1,
		Tenants: 1,
	}
	l, err := newLoad(f, 20, now)
	require.NoError(t, err)
	require.Equal(t, 2*24*39, l.series()) // 2 replicas, 20 GPUs rounded up to whole nodes, and 39 metrics
	require.Less(t, l.roundStart(l.rounds(f.Duration)), now.UnixMilli())
	s := l.newStream(endpoint{}).senders[0]
	active := map[string]int{}
	ended := 0
	for round := range l.rounds(f.Duration) {
		for i := range l.requestsPerRound() {
			req, err := decodeRequest(s.request(oneRound(round), i))
			require.NoError(t, err)
			for _, ts := range req.Timeseries {
				// The metric name, and the 16 labels that gpuLabels.set gives with one spelling of the hostname.
				require.Len(t, ts.Labels, 17)
				byName := func(a, b prompb.Label) int { return strings.Compare(a.Name, b.Name) }
				require.True(t, slices.IsSortedFunc(ts.Labels, byName))
				key, sample := fmt.Sprint(ts.Labels), ts.Samples[0]
				require.True(t, l.roundStart(round) < sample.Timestamp && sample.Timestamp < l.roundStart(round+1))
				if previous, ok := active[key]; ok {
					require.Equal(t, round-1, previous)
				}
				active[key] = round
				if value.IsStaleNaN(sample.Value) {
					delete(active, key)
					ended++
				}
			}
		}
		require.Len(t, active, l.series())
	}
	require.Equal(t, l.series(), ended) // Each pod is replaced once in six hours.
}

func TestLoadOfHistogramsWithUniqueLabels(t *testing.T) {
	f := loadFlags{
		Profile: fleet.Default25, Duration: time.Hour, Interval: time.Minute, Senders: 1, Tenants: 1,
		UniqueLabels: true, Histograms: true,
	}
	l, err := newLoad(f, gpusPerNode, time.Date(2026, 12, 25, 12, 0, 0, 0, time.UTC))
	require.NoError(t, err)
	s := l.newStream(endpoint{}).senders[0]
	byLabelSet := map[string]*histogram.FloatHistogram{}
	for round := range 5 {
		req, err := decodeRequest(s.request(oneRound(round), 0))
		require.NoError(t, err)
		for _, ts := range req.Timeseries {
			require.Len(t, ts.Histograms, 1)
			require.NoError(t, ts.Histograms[0].ToIntHistogram().Validate())
			h := ts.Histograms[0].ToFloatHistogram()
			key := fmt.Sprint(slices.DeleteFunc(ts.Labels, func(l prompb.Label) bool { return l.Name == "__name__" }))
			if previous := byLabelSet[key]; previous != nil {
				require.False(t, h.DetectReset(previous))
			}
			byLabelSet[key] = h
		}
	}
	require.Len(t, byLabelSet, l.series())
}

func TestSiteScattersEachScrapeOverAllQueues(t *testing.T) {
	c := siteCommand{Nodes: 1, Duration: time.Minute, Interval: time.Minute, Queues: 8, Senders: 4}
	l, err := c.newLoad(time.Date(2024, 1, 20, 12, 0, 0, 0, time.UTC))
	require.NoError(t, err)
	l.site.scrape(0)
	require.Equal(t, 2*c.Queues, l.requestsPerRound())
	s := l.newStream(endpoint{}).senders[0]
	seen := map[string]bool{}
	for i := range l.requestsPerRound() {
		req, err := decodeRequest(s.request(oneRound(0), i))
		require.NoError(t, err)
		scrapes := map[int64]bool{}
		for _, ts := range req.Timeseries {
			seen[fmt.Sprint(ts.Labels)] = true
			scrapes[ts.Samples[0].Timestamp] = true
		}
		require.Len(t, scrapes, 4, "one replica's scrapes of the node's four exporters")
	}
	require.Equal(t, l.series(), len(seen))
}

func BenchmarkLoad(b *testing.B) {
	f := loadFlags{
		Profile: fleet.Default25, Duration: time.Hour, Interval: time.Minute, Batch: 2000, Senders: 1,
		Tenants: 1,
	}
	l, err := newLoad(f, 100_000, time.Now())
	require.NoError(b, err)
	s := l.newStream(endpoint{}).senders[0]
	for i := 0; b.Loop(); i++ {
		s.request(oneRound(1), i%l.requestsPerRound())
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*f.Batch), "ns/sample")
}

// A query that selects nothing would be fast on any store.
func TestQueriesSelectGeneratedSeries(t *testing.T) {
	queries, err := readQueries([]string{"tuned", "held-out", "long", "split"}, "")
	require.NoError(t, err)
	d := (&corpusCommand{}).datasets()[0]
	d.End = time.Date(2026, 12, 25, 17, 47, 0, 0, time.UTC)
	set, err := d.generate(0, block.TimeRange{From: d.End.Add(-time.Minute).UnixMilli(), To: d.End.UnixMilli()})
	require.NoError(t, err)
	rules, err := d.requests(queries, rulesRange, d.End)
	require.NoError(t, err)
	panels, err := d.requests(queries, "1h", d.End)
	require.NoError(t, err)
	require.Len(t, append(rules, panels...), len(queries))
	for _, req := range append(rules, panels...) {
		expr, err := parser.NewParser(parser.Options{}).ParseExpr(req.expr)
		require.NoError(t, err)
		for _, selector := range parser.ExtractSelectors(expr) {
			found := slices.ContainsFunc(set, func(s memSeries) bool {
				return labels.Selector(selector).Matches(s.Labels)
			})
			require.Equal(t, !strings.HasPrefix(req.Query, "absent"), found, "%s: %v", req.Name, selector)
		}
	}
}

func TestPods(t *testing.T) {
	d := dataset{Nodes: 2, Interval: scrapeInterval, Pods: true}
	midnight := time.Date(2026, 12, 25, 0, 0, 0, 0, time.UTC)
	day := block.TimeRange{From: midnight.UnixMilli(), To: midnight.Add(dayLength).UnixMilli()}
	type sample struct {
		t    int64
		bits uint64 // A stale marker is a NaN, which would equal nothing.
	}
	collect := func(parts ...block.TimeRange) map[string][]sample {
		bySeries := map[string][]sample{}
		for _, part := range parts {
			set, err := d.generate(0, part)
			require.NoError(t, err)
			for _, s := range set {
				name := s.Labels.String()
				for i, t := range s.Times {
					bySeries[name] = append(bySeries[name], sample{t, math.Float64bits(s.Values[i])})
				}
			}
		}
		return bySeries
	}
	whole := collect(day)

	t.Run("parts have the samples of the whole", func(t *testing.T) {
		require.True(t, maps.EqualFunc(whole, collect(d.parts(day)...), slices.Equal))
	})
	t.Run("energy grows until the stale marker of its pod", func(t *testing.T) {
		staleMarkers := 0
		for name, samples := range whole {
			if !strings.Contains(name, energyMetric) {
				continue
			}
			if last := len(samples) - 1; samples[last].bits == value.StaleNaN {
				staleMarkers++
				samples = samples[:last]
			}
			for i := 1; i < len(samples); i++ {
				require.Greater(t, math.Float64frombits(samples[i].bits), math.Float64frombits(samples[i-1].bits), name)
			}
		}
		require.Equal(t, d.Nodes*gpusPerNode*int(dayLength/podLifetime), staleMarkers)
	})
}

func TestChecker(t *testing.T) {
	matrix := func(values, infos string) string {
		return `{"infos":[` + infos + `],"data":{"result":[{"metric":{},"values":[` + values + `]}]}}`
	}
	const values = `[1,"100"],[2,"NaN"],[3,"+Inf"]`
	first := matrix(values, "")
	for _, tc := range []struct {
		name         string
		first, other string // responses
		kind         string // of the other store
		notes        int
	}{
		{"equal", first, first, varveKind, 0},
		{"other value", first, matrix(`[1,"100.1"],[2,"NaN"],[3,"+Inf"]`, ""), varveKind, 1},
		{"other infinity", first, matrix(`[1,"100"],[2,"NaN"],[3,"1"]`, ""), varveKind, 1},
		{"other annotation", first, matrix(values, `"info"`), varveKind, 1},
		// A peer is a store other than Varve. Its number of points and their total magnitude may differ by 25%.
		{"similar peer", first, matrix(`[1,"110"],[3,"+Inf"]`, ""), "", 0},
		{"peer with other sum", first, matrix(`[1,"200"],[3,"+Inf"]`, ""), "", 1},
		{"peer with less data", first, matrix(`[1,"100"]`, ""), "", 1},
		{"empty result", matrix("", ""), matrix("", ""), varveKind, 1},
		{"reordered list", `{"data":["a","b"]}`, `{"data":["b","a"]}`, varveKind, 0},
		{"other list", `{"data":["a","b"]}`, `{"data":["a","c"]}`, varveKind, 1},
	} {
		t.Run(tc.name, func(t *testing.T) {
			var c checker
			notes, err := c.check(&target{Kind: varveKind}, []byte(tc.first))
			require.NoError(t, err)
			more, err := c.check(&target{Kind: tc.kind}, []byte(tc.other))
			require.NoError(t, err)
			require.Len(t, append(notes, more...), tc.notes)
		})
	}
}

func TestCorpusReport(t *testing.T) {
	result := func(name, rangeName string, a, b time.Duration, notes ...string) outcome {
		runs := []queryRun{
			{cost: cost{cpu: a, wall: a, busiest: a}},
			{cost: cost{cpu: b, wall: b, busiest: b / 2}, failed: len(notes) > 0},
		}
		return outcome{query: query{Name: name, set: "s"}, rangeName: rangeName, runs: runs, notes: notes}
	}
	const s = time.Second
	r := corpusReport{targets: []*target{{name: "a"}, {name: "b"}}, outcomes: []outcome{
		result("same", "1h", 3*s, 3*s), result("slower", "1h", s, 3*s), result("broken", "7d", s, s, "x|y"),
	}}
	var out strings.Builder
	r.write(&out, false, false)
	// See corpusReport.totals for the columns of the first table. The second omits "same", which has neither a note nor
	// a ratio beyond notableRatio.
	require.Contains(t, out.String(), `
| s | 1h | a | 2 | 0 | 4.00 | 1.00 | 1.00 | 1.00 | 100 | 1000 | 3000 |
| s | 1h | b | 2 | 0 | 6.00 | 1.50 | 1.00 | 3.00 | 50.0 | 3000 | 3000 |
| s | 7d | a | 1 | 0 | 1.00 | 1.00 | 1.00 | 1.00 | 100 | 1000 | 1000 |
| s | 7d | b | 1 | 1 | 1.00 | 1.00 | 1.00 | 1.00 | 50.0 | 1000 | 1000 |

| Query | Range | a, CPU ms | b, CPU ms | Notes |
| --- | --- | ---: | ---: | --- |
| slower | 1h | 1000 | 3000 (×3.00) |  |
| broken | 7d | 1000 | 1000 (×1.00) | x\|y |
`)
}

func TestQuantile(t *testing.T) {
	values := []float64{5, 1, 4, 2, 3}
	for q, want := range map[float64]float64{0: 1, 0.2: 1, 0.5: 3, 0.99: 5, 1: 5} {
		require.Equal(t, want, quantile(values, q), q)
	}
	require.Zero(t, quantile(values[:0], 0.5))
}
