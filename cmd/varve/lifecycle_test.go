package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// TestLifecycleMatchesModel applies random operations to a server through its HTTP API and command line, and compares
// query results with the model after each one. The server may reject an operation for a documented reason, but one that
// it accepts must have exactly the effect that it has on the model.
func TestLifecycleMatchesModel(t *testing.T) {
	t.Parallel()
	const incomparableFilters = 41 // A seed that has found a bug.
	for _, seed := range append(testSeeds(t, scaled(1, 50)), incomparableFilters) {
		t.Run(fmt.Sprint("VARVE_SEED=", seed), func(t *testing.T) {
			// Blocks this small get projections only if they have several shards.
			minShards := 1
			if seed%2 == 1 {
				minShards = 4
			}
			s := newSimulation(t, seed, fmt.Sprint("--compactor.min-shards=", minShards))
			// A step that is listed several times is drawn more often.
			steps := []func(){
				s.write, s.write, s.importBlock, s.importBlock, s.importBlock, s.delete, s.delete, s.cancelDeletion,
				s.changeRules, s.advance, s.advance, s.compact, s.compact, s.compactFully, s.crash, s.backfill, s.backfill,
			}
			for range 80 {
				steps[s.rng.IntN(len(steps))]()
				s.check()
			}
			t.Log("read projections:", s.hasReadProjections)
			if seed == incomparableFilters {
				require.True(t, s.hasReadProjections, "the seed no longer covers projections")
			}
		})
	}
}

// testSeeds returns n consecutive seeds that start at VARVE_SEED.
func testSeeds(t *testing.T, n int) []uint64 {
	first, err := strconv.ParseUint(cmp.Or(os.Getenv("VARVE_SEED"), "0"), 10, 64)
	require.NoError(t, err)
	var seeds []uint64
	for i := range uint64(n) {
		seeds = append(seeds, first+i)
	}
	return seeds
}

const (
	modelTenant    = "anonymous"
	scrapeInterval = time.Minute
	// Operations cover multiples of slot, so that gaps in an HA replica do not look like a long scrape interval.
	slot = 30 * time.Minute
)

// modelMetrics are written or imported, except for z, which is backfilled.
var modelMetrics = []string{"x", "y", "z"}

// simulationStart is later than the real clock, from which TSDB takes the IDs of its blocks.
var simulationStart = time.Date(2100, 1, 28, 22, 0, 0, 0, time.UTC)

// simulation is a standalone server with a manual clock and compactor, and the model of its data.
type simulation struct {
	storeModel
	t     *testing.T
	rng   *rand.Rand
	dir   string
	clock atomic.Int64 // now in Unix ms, for the server's goroutines
	log   []string
	// serverLog is a file, because the server writes to it concurrently.
	serverLog  *os.File
	serveFlags []string
	aliases    string

	server    *server
	stop      func()
	compactor *compactor.Compactor
	bucket    *crashingBucket

	days      []time.Time // days with samples
	blocks    []importedBlock
	deletions []modelDeletion

	hasReadProjections bool
}

type importedBlock struct {
	dir     string
	samples []sampleID // without the team, which the import adds
}

type modelDeletion struct {
	id, selector string
	from, to     int64
	erased       bool
}

func newSimulation(t *testing.T, seed uint64, serveFlags ...string) *simulation {
	s := newStoppedSimulation(t, seed, serveFlags...)
	s.start()
	return s
}

func newStoppedSimulation(t *testing.T, seed uint64, serveFlags ...string) *simulation {
	s := &simulation{t: t, rng: rand.New(rand.NewPCG(seed, 23)), dir: t.TempDir()}
	s.samples = map[sampleID]*sampleState{}
	s.serveFlags = serveFlags
	s.aliases = "dcgm,y=x*1"
	s.stop = func() {}
	s.setTime(simulationStart)
	var err error
	s.serverLog, err = os.Create(filepath.Join(t.TempDir(), "log"))
	require.NoError(t, err)
	t.Cleanup(func() {
		s.stop()
		require.NoError(t, s.serverLog.Close())
		if t.Failed() {
			text, _ := os.ReadFile(s.serverLog.Name())
			t.Logf("operations:\n%s\nend of the server's log:\n%s", strings.Join(s.log, "\n"), text[max(0, len(text)-4096):])
		}
	})
	return s
}

func (s *simulation) logf(format string, args ...any) {
	s.log = append(s.log, s.now.Format("01-02 15:04 ")+fmt.Sprintf(format, args...))
}

func (s *simulation) setTime(now time.Time) {
	s.now = now
	s.clock.Store(now.UnixMilli())
}

func (s *simulation) readClock() time.Time { return time.UnixMilli(s.clock.Load()) }

func pick[T any](s *simulation, choices ...T) T { return choices[s.rng.IntN(len(choices))] }

func selector(text string) (s block.Selector) {
	if err := s.UnmarshalText([]byte(text)); err != nil {
		panic(err)
	}
	return s
}

// writeRules writes the limits file, and returns its content.
func (s *simulation) writeRules(rules []modelRule) string {
	var texts []string
	for _, r := range rules {
		texts = append(texts, fmt.Sprintf("'%s raw %dd, downsampled %dd'", r.selector, r.raw/day, r.downsampled/day))
	}
	content := fmt.Sprintf("tenants:\n  %s:\n    retention: [%s]\n", modelTenant, strings.Join(texts, ", "))
	require.NoError(s.t, os.WriteFile(filepath.Join(s.dir, "limits.yaml"), []byte(content), 0o666))
	return content
}

// flags returns the flags that the server and the import command share. The short default --retention is a trap: if a
// bug made the server ignore the tenant's own rules, data would expire and the check would fail.
func (s *simulation) flags() []string {
	s.writeRules(s.rules)
	return []string{
		"--storage.path=" + s.dir, "--limits.file=" + filepath.Join(s.dir, "limits.yaml"), "--retention={} raw 1d",
	}
}

func (s *simulation) parseServe() (*serveCmd, error) {
	c, _, err := parse(slices.Concat(s.flags(), []string{
		"--web.listen-address=127.0.0.1:0", "--web.enable-admin-api", "--query.metric-aliases=" + s.aliases,
		"--compactor.ha-replica-retention=3d", "--ingester.min-free-disk=1MiB", "--no-gpu.model",
		"--ingester.maintenance-interval=50ms",
	}, s.serveFlags), io.Discard, io.Discard)
	if err != nil {
		return nil, err
	}
	return &c.Serve, nil
}

func (s *simulation) start() {
	f, err := s.parseServe()
	require.NoError(s.t, err)
	f.clock = s.readClock
	started := s.readClock()
	f.uptime = func() time.Duration { return s.readClock().Sub(started) }
	ctx, cancel := context.WithCancel(context.Background())
	srv, err := newServer(ctx, f, slog.New(slog.NewTextHandler(s.serverLog, nil)))
	require.NoError(s.t, err)
	// Turn off the periodic reports of late samples, or simulation.settle could miss one in flight. The ruler has
	// already copied this setting, and keeps polling.
	srv.flags.Rules.PollInterval = day

	s.bucket = &crashingBucket{Bucket: srv.bucket.Bucket}
	srv.bucket.Bucket = s.bucket
	// Take the compactor from the server, so that it runs only when the test says so.
	s.compactor = srv.compactor
	srv.compactor = nil
	s.server = srv

	done := make(chan error, 1)
	go func() { done <- srv.run(ctx) }()
	s.stop = func() {
		s.stop = func() {}
		cancel()
		require.NoError(s.t, <-done)
	}
	srv.waitReady(s.t, http.StatusOK, "")
}

func (s *simulation) restart() {
	s.stop()
	s.start()
}

func (s *simulation) post(path string, params url.Values, body []byte) *httptest.ResponseRecorder {
	r := httptest.NewRequestWithContext(s.t.Context(), http.MethodPost, path+"?"+params.Encode(), bytes.NewReader(body))
	if body != nil {
		r.Header.Set("Content-Type", "application/x-protobuf")
		r.Header.Set("Content-Encoding", "snappy")
	}
	w := httptest.NewRecorder()
	s.server.http.Handler.ServeHTTP(w, r)
	return w
}

// randomSamples returns the samples in [from, to) of a random series.
func (s *simulation) randomSamples(from, to time.Time) (samples []sampleID) {
	id := sampleID{name: pick(s, "x", "x", "y"), team: pick(s, "0", "1"), replica: pick(s, "a", "a", "b", "b", "")}
	for t := from; t.Before(to); t = t.Add(scrapeInterval) {
		id.t = t.UnixMilli()
		samples = append(samples, id)
	}
	s.noteDay(from)
	return samples
}

// noteDay adds the day of t to the days with samples.
func (s *simulation) noteDay(t time.Time) {
	start := t.Truncate(day)
	if !slices.ContainsFunc(s.days, start.Equal) {
		s.days = append(s.days, start)
	}
}

func describe(samples []sampleID) string {
	first, last := samples[0], samples[len(samples)-1]
	return fmt.Sprint(first.labels(), " ", describeRange(first.t, last.t))
}

func describeRange(from, to int64) string {
	return time.UnixMilli(from).UTC().Format("01-02 15:04") + " to " + time.UnixMilli(to).UTC().Format("01-02 15:04")
}

// write sends one of the last three slots by remote write, so samples often arrive out of order.
func (s *simulation) write() {
	from := s.now.Add(-time.Duration(1+s.rng.IntN(3)) * slot)
	s.writeSamples(s.randomSamples(from, from.Add(slot)))
}

func (s *simulation) writeSamples(samples []sampleID) {
	series := prompb.TimeSeries{Labels: prompb.FromLabels(samples[0].labels(), nil)}
	for _, id := range samples {
		series.Samples = append(series.Samples, prompb.Sample{Timestamp: id.t, Value: id.value()})
	}
	body, err := (&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{series}}).Marshal()
	require.NoError(s.t, err)
	resp := s.postWrite(body)
	s.logf("write %s: %d %s", describe(samples), resp.Code, resp.Body)
	if resp.Code == http.StatusBadRequest {
		// Deletions cover whole slots, so the first sample stands for all, and the write has stored nothing.
		require.True(s.t, slices.ContainsFunc(s.deletions, func(d modelDeletion) bool {
			return samples[0].t >= d.from && samples[0].t < d.to && samples[0].matches(selector(d.selector))
		}), "rejected a write outside any deleted range")
		return
	}
	require.Equal(s.t, http.StatusNoContent, resp.Code)
	for _, id := range samples {
		s.add(id)
	}
}

// randomRange returns part or all of a past day, usually one that has samples, or else the last three slots.
func (s *simulation) randomRange() (from, to time.Time) {
	from = s.now.Add(-pick(s, day, 3*day, 12*day, 40*day)).Truncate(day)
	if len(s.days) > 0 && s.rng.IntN(5) > 0 {
		from = pick(s, s.days...)
	}
	to = from.Add(day)
	if s.rng.IntN(2) == 0 {
		start := s.rng.IntN(int(day / slot))
		end := start + 1 + s.rng.IntN(int(day/slot)-start)
		midnight := from
		from = midnight.Add(time.Duration(start) * slot)
		to = midnight.Add(time.Duration(end) * slot)
	}
	if to.After(s.now) {
		return s.now.Add(-3 * slot), s.now
	}
	return from, to
}

// importBlock imports a new TSDB block, or one that it has imported before, possibly with another --label.
func (s *simulation) importBlock() {
	if len(s.blocks) == 0 || s.rng.IntN(3) > 0 {
		from, to := s.randomRange()
		if s.now.Sub(from.Truncate(day)) < day+3*time.Hour {
			return // The importer skips days that the source may still be writing.
		}
		samples := s.randomSamples(from, to)
		if samples[0].replica == "a" { // Import both HA replicas.
			for _, id := range samples {
				id.replica = "b"
				samples = append(samples, id)
			}
		}
		dir := blocktest.Write(s.t, func(app storage.AppenderV2) {
			for _, id := range samples {
				ls := labels.NewBuilder(id.labels()).Del("team", "node").Labels()
				_, err := app.Append(0, ls, 0, id.t, id.value(), nil, nil, storage.AppendV2Options{})
				require.NoError(s.t, err)
			}
		})
		s.blocks = append(s.blocks, importedBlock{filepath.Dir(dir), samples})
	} else {
		// Move an earlier block to the end, from where it is imported again.
		i := s.rng.IntN(len(s.blocks))
		last := len(s.blocks) - 1
		s.blocks[i], s.blocks[last] = s.blocks[last], s.blocks[i]
	}

	b := s.blocks[len(s.blocks)-1]
	team := pick(s, "0", "1")
	for i := range b.samples {
		b.samples[i].team = team
	}
	var out strings.Builder
	args := append([]string{"import", b.dir, "--tenant=" + modelTenant, "--label=team=" + team}, s.flags()...)
	args = append(args, "--label=node=n"+team)
	err := run(cli.Env{Ctx: s.t.Context(), Stdout: &out, Stderr: io.Discard, Now: s.readClock}, args)
	s.logf("import %s: %q, error %v", describe(b.samples), out.String(), err)
	isInAggregates := strings.Contains(out.String(), "the tenant already has")
	if err != nil || isInAggregates {
		require.True(s.t, s.mayLackRaw(b.samples[0]), "rejected an import into a day with all its raw samples")
		return
	}
	for _, id := range b.samples {
		s.add(id)
	}
}

func (s *simulation) delete() {
	from, to := s.randomRange()
	if s.rng.IntN(3) == 0 {
		from, to = s.now.Add(-3*slot), s.now
	}
	s.deleteRange(from, to)
}

func (s *simulation) deleteRange(from, to time.Time) {
	d := modelDeletion{from: from.UnixMilli(), to: to.UnixMilli(), selector: pick(s,
		`x`, `y`, `x{team="0"}`, `x{team!="0"}`, `{team="1"}`, `{team="0"}`,
		`x{prometheus_replica!="a"}`, `x{prometheus_replica=""}`, `x{prometheus_replica=~"a|b"}`,
	)}
	resp := s.post("/api/v1/admin/tsdb/delete_series", url.Values{
		"match[]": {d.selector}, "start": {seconds(d.from)}, "end": {seconds(d.to - 1)},
	}, nil)
	d.id = resp.Header().Get("X-Varve-Deletion-Id")
	s.logf("delete %s %s: %d %s %s", d.selector, describeRange(d.from, d.to), resp.Code, d.id, resp.Body)

	if strings.Contains(resp.Body.String(), "has no data to delete") {
		for _, name := range modelMetrics {
			for id, required := range s.visible(name, false) {
				require.False(s.t, required, "rejected a deletion although %v exists", id)
			}
		}
		return
	}
	if resp.Code == http.StatusBadRequest {
		// A deletion may be refused if it covers part of a day that has only aggregates, or selects by the HA replica
		// label.
		splitsAggregates := to.Sub(from) < day && slices.ContainsFunc(s.series(d.from), s.mayLackRaw)
		require.True(s.t, splitsAggregates || strings.Contains(d.selector, "replica"), "rejected a valid deletion")
		require.Contains(s.t, resp.Body.String(), "bad_data")
		return
	}

	require.Less(s.t, resp.Code, 300)
	s.storeModel.delete(d.id, selector(d.selector), d.from, d.to)
	s.deletions = append(s.deletions, d)

	// x and y are aliases, but a deletion of one leaves the samples of the other.
	var alias string
	switch d.selector {
	case "x":
		alias = "y"
	case "y":
		alias = "x"
	default:
		return
	}
	for id, required := range s.visible(alias, false) {
		if required && id.t >= d.from && id.t < d.to {
			require.Contains(s.t, resp.Body.String(), `__name__=\"`+alias, "the response must name what remains")
			return
		}
	}
}

// series returns a sample at time t for each series, whether or not it exists.
func (*simulation) series(t int64) (ids []sampleID) {
	for _, name := range modelMetrics {
		ids = append(ids, sampleID{name: name, team: "0", t: t}, sampleID{name: name, team: "1", t: t})
	}
	return ids
}

// backfill replaces the metric z on a past day with the series of one team, from a random time of the day on.
func (s *simulation) backfill() {
	from, _ := s.randomRange()
	start := from.Truncate(day)
	team := pick(s, "0", "1")
	if s.now.Sub(start) < day+time.Hour {
		return
	}
	// The expression computes sampleID.value.
	expr := fmt.Sprintf(`label_replace((vector(time()) >= %d) / 60 - %d, "team", "%s", "", "")`,
		from.Unix(), earliest.Unix()/60, team)
	expr = fmt.Sprintf(`label_replace(%s, "node", "n%s", "", "")`, expr, team)
	out, err := s.replay("backfill", ruleFile("z", expr), start, start.Add(day), "--replace")
	s.logf("backfill z{team=%q} from %s: %q", team, from.Format("01-02 15:04"), out)
	if strings.Contains(out, "1 skipped") {
		require.Error(s.t, err)
		require.Regexp(s.t, "expired|can still be canceled", out)
		return
	}
	require.NoError(s.t, err)

	maps.DeleteFunc(s.samples, func(id sampleID, _ *sampleState) bool {
		return id.name == "z" && time.UnixMilli(id.t).Truncate(day).Equal(start)
	})
	for t := from; t.Before(start.Add(day)); t = t.Add(time.Minute) {
		s.add(sampleID{name: "z", team: team, t: t.UnixMilli()})
	}
	s.noteDay(start)
}

func (s *simulation) cancelDeletion() {
	if len(s.deletions) == 0 {
		return
	}
	last := len(s.deletions) - 1
	id := s.deletions[last].id
	resp := s.post("/api/v1/admin/tsdb/cancel_deletion", url.Values{"id": {id}}, nil)
	s.logf("cancel %s: %d %s", id, resp.Code, resp.Body)
	if s.deletions[last].erased {
		require.Equal(s.t, http.StatusBadRequest, resp.Code)
		return
	}
	if resp.Code == http.StatusBadRequest {
		require.GreaterOrEqual(s.t, s.now.Sub(ulid.MustParse(id).Timestamp()), 7*day, "rejected within the undo window")
		return
	}
	require.Equal(s.t, http.StatusNoContent, resp.Code)
	s.cancel(id)
	s.deletions = s.deletions[:last]
}

func (s *simulation) changeRules() {
	const forever = 20_000 * day
	rules := pick(s,
		nil,
		[]modelRule{{selector(`{}`), 2 * day, forever}},
		[]modelRule{{selector(`{}`), 2 * day, forever}},
		[]modelRule{{selector(`{team="1"}`), day, forever}},
		[]modelRule{{selector(`{team="0"}`), 3 * day, 20 * day}, {selector(`{}`), 10 * day, forever}},
		[]modelRule{{selector(`{team="1"}`), forever, forever}, {selector(`{}`), 5 * day, 5 * day}},
		// The server may reject these rules, because they select by the HA replica label.
		[]modelRule{{selector(`{prometheus_replica="a"}`), forever, forever}, {selector(`{}`), 5 * day, 5 * day}},
	)
	content := s.writeRules(rules)
	resp := s.post("/-/reload", nil, nil)
	s.logf("reload %q: %d %s", content, resp.Code, resp.Body)
	if resp.Code != http.StatusOK {
		require.Contains(s.t, resp.Body.String(), "replica label")
		return
	}
	s.rules = rules
}

// advance moves the clock forward. Over days, an ingester would have uploaded its samples.
func (s *simulation) advance() {
	d := pick(s, slot, slot, 3*time.Hour, day, 4*day, 9*day)
	s.logf("advance by %s", d)
	if d >= day || s.rng.IntN(2) == 0 {
		require.NoError(s.t, s.server.ingester.Flush(s.t.Context()))
	}
	s.setTime(s.now.Add(d))
}

func (s *simulation) compact() {
	s.logf("compact")
	// This is a whole pass, after which only the current rules may hide samples; see storeModel.hiding.
	s.hiding = nil
	s.storeModel.compact()
	for i := 0; s.compactor.RunOnce(s.t.Context()); i++ {
		require.Less(s.t, i, 30, "compaction does not converge")
	}
}

// compactFully runs the compactor for long enough to purge deletions, apply retention and delete superseded blocks.
// That moves the clock by more than ten days: two for today to close, eight for the undo window of seven, and twice
// three hours for the deletion delay of two.
func (s *simulation) compactFully() {
	require.NoError(s.t, s.server.ingester.Flush(s.t.Context()))
	for _, d := range []time.Duration{2 * day, 8 * day, 3 * time.Hour, 3 * time.Hour} {
		s.setTime(s.now.Add(d))
		s.compact()
	}
}

// crash stops the compactor after a random number of writes to the bucket, and restarts the server.
func (s *simulation) crash() {
	n := 1 + s.rng.Int64N(20)
	s.logf("compact, crashing at write %d", n)
	s.storeModel.compact()
	s.bucket.crashAt.Store(s.bucket.writes.Load() + n)
	s.compactor.RunOnce(s.t.Context())
	s.restart()
}

// crashingBucket fails all uploads and deletions from number crashAt on, unless that is 0.
type crashingBucket struct {
	objstore.Bucket
	writes, crashAt atomic.Int64
	beforeManifest  atomic.Pointer[func()] // Called once, before a manifest is uploaded.
}

func (b *crashingBucket) write(name string, op func() error) error {
	if strings.HasPrefix(name, "__varve__/reads/") { // Saved in the background, which would make the count random.
		return op()
	}
	n := b.writes.Add(1)
	crashAt := b.crashAt.Load()
	if crashAt > 0 && n >= crashAt {
		return errors.New("simulated crash")
	}
	return op()
}

func (b *crashingBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if strings.Contains(name, "/"+block.RawDir+"/") {
		if f := b.beforeManifest.Swap(nil); f != nil {
			(*f)()
		}
	}
	return b.write(name, func() error { return b.Bucket.Upload(ctx, name, r, o...) })
}

func (b *crashingBucket) Delete(ctx context.Context, name string) error {
	return b.write(name, func() error { return b.Bucket.Delete(ctx, name) })
}

func seconds(ms int64) string { return fmt.Sprintf("%.3f", float64(ms)/1000) }

// query returns the points of a matrix result. Their IDs have the given metric name.
// outdated reports a warning that some aggregates predate a backfill.
func (s *simulation) query(path, name string, params url.Values) (_ map[sampleID]float64, outdated bool) {
	params.Set("aliases", "false")
	resp := s.post(path, params, nil)
	require.Equal(s.t, http.StatusOK, resp.Code, "%v: %s", params, resp.Body)
	var body struct {
		Data struct {
			Result []struct {
				Metric map[string]string
				Values [][2]json.Number
			}
		}
	}
	require.NoError(s.t, json.Unmarshal(resp.Body.Bytes(), &body))
	points := map[sampleID]float64{}
	for _, r := range body.Data.Result {
		for _, p := range r.Values {
			t, err := p[0].Int64()
			require.NoError(s.t, err)
			v, err := p[1].Float64()
			require.NoError(s.t, err)
			points[sampleID{name: name, team: r.Metric["team"], replica: r.Metric["prometheus_replica"], t: t * 1000}] = v
		}
	}
	return points, strings.Contains(resp.Body.String(), "predates a backfill")
}

// check compares the server's query results with the model.
func (s *simulation) check() {
	require.NoError(s.t, s.server.bucketStore.Sync(s.t.Context(), modelTenant))
	for _, name := range modelMetrics {
		s.checkRaw(name)
		s.checkAggregates(name, pick(s, time.Hour, day))
		s.checkProjections(name)
	}
}

// earliest precedes all samples.
var earliest = simulationStart.Add(-50 * day).Truncate(day)

func (s *simulation) checkRaw(name string) {
	// want maps each raw sample that a query may return to whether it must. Expired samples are optional.
	want := s.visible(name, true)
	got, _ := s.query("/api/v1/query", name, url.Values{
		"query": {fmt.Sprintf("%s[%ds]", name, s.now.Sub(earliest)/time.Second)}, "time": {seconds(s.now.UnixMilli())},
		"max_source_resolution": {"0s"},
	})
	for id, v := range got {
		if _, ok := want[id]; !ok || v != id.value() {
			s.t.Fatalf("unexpected raw sample %s with value %v", describe([]sampleID{id}), v)
		}
	}
	for id, required := range want {
		if _, ok := got[id]; required && !ok {
			s.t.Fatalf("missing raw sample %s", describe([]sampleID{id}))
		}
	}
}

// checkAggregates checks the number and the sum of the samples in each step.
func (s *simulation) checkAggregates(name string, step time.Duration) {
	visible := s.visible(name, false)
	s.checkWeightedSum("count_over_time", name, step, visible, func(sampleID) float64 { return 1 })
	s.checkWeightedSum("sum_over_time", name, step, visible, sampleID.value)
}

// checkWeightedSum checks a function that adds up a weight for each sample. Some visible samples are optional, so each
// step must lie between the sum of the required samples and that of all.
func (s *simulation) checkWeightedSum(
	function, name string, step time.Duration, visible map[sampleID]bool, weight func(sampleID) float64,
) {
	hasExpired := func(t int64) bool { return slices.ContainsFunc(s.series(t), s.mayLackRaw) }
	query := fmt.Sprintf("%s(%s[%ds])", function, name, step/time.Second)
	got, outdated := s.query("/api/v1/query_range", name, url.Values{
		"query": {query}, "step": {seconds(step.Milliseconds())},
		"start": {seconds(earliest.UnixMilli())}, "end": {seconds(s.now.Add(day).UnixMilli())},
	})

	least := map[sampleID]float64{}
	most := map[sampleID]float64{}
	for id, required := range visible {
		// With a warning, a day on which some series has expired may lack its latest changes.
		if required && outdated && hasExpired(id.t) {
			required = false
		}
		w := weight(id)
		// A sample counts toward the first step at or after it.
		id.t = (id.t + step.Milliseconds() - 1) / step.Milliseconds() * step.Milliseconds()
		most[id] += w
		if required {
			least[id] += w
		}
	}

	checkStep := func(id sampleID) {
		if got[id] < least[id] || got[id] > most[id] {
			s.t.Fatalf("%s of %s: got %v, want %v to %v", query, describe([]sampleID{id}), got[id], least[id], most[id])
		}
	}
	for id := range got {
		checkStep(id)
	}
	for id := range least {
		checkStep(id)
	}
}

// checkProjections compares an aggregation that may read projections with one that cannot, because it names a metadata
// label (see querier/plan/vectorize.go). No series has __unit__, so the two must agree.
func (s *simulation) checkProjections(name string) {
	maxWithout := func(without string) map[sampleID]float64 {
		points, _ := s.query("/api/v1/query_range", name, url.Values{
			"query": {fmt.Sprintf("max without (%s) (%s)", without, name)}, "step": {"7200"},
			"start": {seconds(earliest.UnixMilli())}, "end": {seconds(s.now.UnixMilli())},
		})
		return points
	}
	got := maxWithout("")
	require.Equal(s.t, maxWithout("__unit__"), got, name)

	if !s.hasReadProjections {
		w := httptest.NewRecorder()
		s.server.http.Handler.ServeHTTP(w, httptest.NewRequestWithContext(s.t.Context(), http.MethodGet, "/metrics", nil))
		_, count, ok := strings.Cut(w.Body.String(), `varve_query_scans_total{source="projection"} `)
		s.hasReadProjections = ok && !strings.HasPrefix(count, "0")
	}
}

func (s *simulation) postWrite(body []byte) *httptest.ResponseRecorder {
	resp := s.post("/api/v1/write", nil, snappy.Encode(nil, body))
	for strings.Contains(resp.Body.String(), "being flushed") { // The clock has just passed the idle timeout.
		time.Sleep(10 * time.Millisecond)
		resp = s.post("/api/v1/write", nil, snappy.Encode(nil, body))
	}
	return resp
}
