package compactor

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/admin/backup"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/bucket"
)

var histories = flag.Int("histories", 0, "number of histories with the cheap block format, and with an open day")

// TestSimulation runs uploaders, two compactors, admins, backups and readers on one bucket. Any call may crash its
// process, lose its response, take effect much later, or pause while the others go on. An oracle checks every version.
func TestSimulation(t *testing.T) {
	first, _ := strconv.ParseUint(os.Getenv("VARVE_SEED"), 10, 64)
	cheap := 10_000
	parquet := 100
	if testing.Short() {
		cheap = 40
		parquet = 2
	}
	for _, tc := range []struct {
		name      string
		histories int
		parquet   bool
	}{
		{name: "cheap", histories: cmp.Or(*histories, cheap)},
		{name: "parquet", histories: parquet, parquet: true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			totals := map[string]int{}
			dir := t.TempDir()
			for seed := first; seed < first+uint64(tc.histories); seed++ {
				w := newWorld(t, seed, tc.parquet, dir, totals)
				w.run()
				require.NoError(t, w.violation, "VARVE_SEED=%d\n%s", seed, strings.Join(w.events, "\n"))
			}
			t.Log(totals)
		})
	}
}

// TestSimulationOfOpenDay is like TestSimulation, but its histories begin on a day that has not ended. The compactor
// makes disposable (deduplicated or projected) copies of that day's blocks; see planCopies.
func TestSimulationOfOpenDay(t *testing.T) {
	first, _ := strconv.ParseUint(os.Getenv("VARVE_SEED"), 10, 64)
	n := 100
	if testing.Short() {
		n = 1
	}
	n = cmp.Or(*histories, n)
	totals := map[string]int{}
	dir := t.TempDir()
	for seed := first; seed < first+uint64(n); seed++ {
		w := newWorld(t, seed, true, dir, totals)
		w.runOpenDay()
		require.NoError(t, w.violation, "VARVE_SEED=%d\n%s", seed, strings.Join(w.events, "\n"))
	}
	t.Log(totals)
	for _, event := range []string{"current deduplicated copy", "current projected copy", "backup"} {
		require.Positive(t, totals[event], event)
	}
	if n >= 10 { // A single history may undo all of its deletions.
		require.Positive(t, totals["erased copy"])
	}
}

const simWindow = catalog.DefaultUndoWindow

// world is one history: a random sequence of actions and faults on one bucket.
type world struct {
	*oracle
	rng        *rand.Rand
	dir        string
	compactors [2]*process
	others     [3]*process
	backups    *objstore.InMemBucket
	delayed    []func() // Requests that are still on their way.
	depth      int      // The number of paused processes.
	faults     bool
	serial     int64

	baseRanges []int64 // The base ranges (twelve per day) that get samples, counted from simStart.
	minShards  int
	isDayOpen  bool // The clocks stand still on the second day, although time passes.

	retention     retention.Rules
	replicaLabels []string
}

func newWorld(t *testing.T, seed uint64, parquet bool, dir string, totals map[string]int) *world {
	var f format = cheapFormat{}
	if parquet {
		f = parquetFormat{t}
	}
	return &world{
		oracle: newOracle(t.Context(), f, totals), rng: rand.New(rand.NewPCG(seed, 2)), dir: dir,
		backups: objstore.NewInMemBucket(), faults: true, baseRanges: []int64{3, 4, 5, 16},
	}
}

func (w *world) run() {
	w.changeFlags()
	w.with(&w.others[0], w.upload)
	for i := 0; i < 16 && w.violation == nil; i++ {
		w.act()
	}
	if w.rng.IntN(4) == 0 {
		w.finish()
	}
}

func (w *world) runOpenDay() {
	w.baseRanges = []int64{11, 12, 13, 14} // The last of the first day, and the first three of the second.
	// planCopies skips small ranges, but any range with several shards counts as large.
	w.minShards = 2
	w.isDayOpen = true
	w.replicaLabels = []string{"replica"}
	w.faults = false // Most histories should begin with copies.
	for _, action := range []func(*process){w.upload, w.upload, w.upload, w.compact, w.compact, w.delete, w.backUp} {
		w.with(&w.compactors[0], action)
	}
	w.faults = true
	for i := 0; i < 12 && w.violation == nil; i++ {
		w.isDayOpen = i < 10
		w.act()
	}
	w.finish()
}

// finish checks that without faults, the compactor finishes all work and leaves nothing behind.
func (w *world) finish() {
	w.faults = false
	for len(w.delayed) > 0 {
		w.deliver()
	}
	for i := 0; w.violation == nil && w.unfinished() != ""; i++ {
		// Each round lets a whole undo window pass. The bound of 20 is not derived, and only catches a livelock.
		w.check(i < 20, "the compactor does not finish: %s", w.unfinished())
		w.now += simWindow
		w.with(&w.compactors[0], w.compact)
	}
}

// act performs one random action.
func (w *world) act() {
	other := &w.others[w.rng.IntN(len(w.others))]
	switch n := w.rng.IntN(24); {
	case n < 4:
		w.with(other, w.upload)
	case n < 14:
		w.now += oneOf(w, 0, time.Hour, 3*time.Hour, 3*time.Hour, simWindow/2, simWindow)
		w.with(&w.compactors[w.rng.IntN(2)], w.compact)
	case n < 16:
		w.with(other, w.undoOrErase)
	case n < 18:
		w.changeFlags()
	case n < 19:
		w.deliver()
	default:
		w.with(other, oneOf(w, w.delete, w.delete, w.backfill, w.read, w.backUp))
	}
}

// changeFlags picks retention rules and replica labels. The samples are usually about 40 days old, so they expire under
// "raw 1d". Under "raw 1y", they seem to have expired to a process whose clock is two years ahead.
func (w *world) changeFlags() {
	w.retention, _ = retention.Parse(oneOf(w, nil, []string{"debug raw 1d"}, []string{"debug raw 1y"}))
	w.replicaLabels = oneOf(w, nil, []string{"replica"})
}

func oneOf[T any](w *world, choices ...T) T { return choices[w.rng.IntN(len(choices))] }

// deliver lets the oldest delayed request take effect.
func (w *world) deliver() {
	if len(w.delayed) > 0 {
		w.delayed[0]()
		w.delayed = w.delayed[1:]
	}
}

// process is the view of the bucket of one process, along with its state.
type process struct {
	objstore.Bucket
	w         *world
	catalog   *catalog.Catalog
	compactor *Compactor
	skew      time.Duration
	busy      bool

	mu      sync.Mutex // Lets one call run at a time, so that a pause stops all goroutines.
	crashed bool
}

// with runs an action in the process of a slot, unless that is paused. It replaces a process that has crashed.
func (w *world) with(slot **process, action func(*process)) {
	p := *slot
	if p != nil && p.busy {
		return
	}
	if p == nil || p.crashed {
		p = &process{Bucket: w.oracle, w: w}
		p.catalog = catalog.New(p)
		p.catalog.Now = p.now
		*slot = p
	}
	p.busy = true
	p.skew = 0
	if w.faults && w.rng.IntN(6) == 0 {
		p.skew = oneOf(w, time.Duration(-2), 2) * 365 * 24 * time.Hour
	}
	action(p)
	p.busy = false
}

func (p *process) now() time.Time {
	if p.w.isDayOpen {
		return simStart.Add(40*time.Hour + p.skew)
	}
	return simStart.Add(40*24*time.Hour + p.w.now + p.skew)
}

// call makes a request, with up to 6 chances in outOf of a fault: a crash, a lost response, a write that takes effect
// later, or a pause during which other processes act.
func (p *process) call(outOf int, request func() error) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	w := p.w
	if p.crashed || w.violation != nil {
		return errInjected
	}
	if !w.faults {
		return request()
	}
	switch n := w.rng.IntN(outOf); {
	case n == 0:
		w.count("crash")
		p.crashed = true
	case n == 1:
		w.count("lost response")
		_ = request()
	case n == 2 && outOf == writeOdds:
		w.count("delayed request")
		w.delayed = append(w.delayed, func() { _ = request() })
	case n < 6 && w.depth == 0:
		w.count("pause")
		w.depth++
		for range oneOf(w, 1, 2, 4, 12) {
			w.act()
		}
		w.depth--
		w.count("resume")
		return request()
	default:
		return request()
	}
	return errInjected
}

// Values for the outOf argument of process.call.
const (
	writeOdds = 80
	readOdds  = 1000
)

func (p *process) Upload(_ context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	data, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	return p.call(writeOdds, func() error { return p.Bucket.Upload(p.w.ctx, name, strings.NewReader(string(data)), o...) })
}

func (p *process) Delete(_ context.Context, name string) error {
	return p.call(writeOdds, func() error { return p.Bucket.Delete(p.w.ctx, name) })
}

func (p *process) beforeRead() error { return p.call(readOdds, func() error { return nil }) }

func (p *process) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if err := p.beforeRead(); err != nil {
		return nil, err
	}
	return p.Bucket.Get(ctx, name)
}

func (p *process) Exists(ctx context.Context, name string) (bool, error) {
	if err := p.beforeRead(); err != nil {
		return false, err
	}
	return p.Bucket.Exists(ctx, name)
}

func (p *process) Attributes(ctx context.Context, name string) (objstore.ObjectAttributes, error) {
	if err := p.beforeRead(); err != nil {
		return objstore.ObjectAttributes{}, err
	}
	return p.Bucket.Attributes(ctx, name)
}

func (p *process) Iter(ctx context.Context, dir string, f func(string) error, o ...objstore.IterOption) error {
	if err := p.beforeRead(); err != nil {
		return err
	}
	return p.Bucket.Iter(ctx, dir, f, o...)
}

func (p *process) IterWithAttributes(
	ctx context.Context, dir string, f func(objstore.IterObjectAttributes) error, o ...objstore.IterOption,
) error {
	if err := p.beforeRead(); err != nil {
		return err
	}
	return p.Bucket.IterWithAttributes(ctx, dir, f, o...)
}

// compact runs a pass. Both compactors believe that they own everything.
func (w *world) compact(p *process) {
	if p.compactor == nil {
		cfg := DefaultConfig(time.Duration(w.format.ranges()) * time.Millisecond)
		started := w.now
		cfg.Dir = w.dir
		cfg.MinFreeDisk = 1
		cfg.MinShards = w.minShards
		p.compactor, _ = New(cfg, Options{
			Bucket: &bucket.Client{Bucket: p}, Catalog: p.catalog,
			Now: p.now, Uptime: func() time.Duration { return w.now - started },
			Retention: func(string) retention.Rules { return w.retention },
		})
		w.format.install(p.compactor)
	}
	replicaLabels := w.replicaLabels
	p.compactor.opts.ReplicaLabels = func(string) []string { return replicaLabels }
	p.compactor.RunOnce(w.ctx)
}

// pickRange returns one of a few base ranges in two days.
func (w *world) pickRange() block.TimeRange {
	r := w.format.ranges()
	return r.Base(r.Day(simStart.UnixMilli()).From + int64(r)*oneOf(w, w.baseRanges...))
}

// newID returns a unique ID. Its timestamp is in 1970, so that no merge waits for a block with that source to age.
func (w *world) newID() ulid.ULID {
	w.serial++
	return ulid.MustNew(uint64(w.serial), nil)
}

// update commits an edit, which adds m unless that is nil. The oracle applies effect if and when the commit appears.
func (w *world) update(p *process, m *block.Manifest, edit catalog.Edit, effect func(*catalog.Commit)) {
	token := w.newID().String()
	w.effects[token] = effect
	tagged := func(v *catalog.Version) (*catalog.Commit, error) {
		commit, err := edit(v)
		if commit == nil {
			return nil, cmp.Or(err, errInjected)
		}
		commit.Reason = token
		return commit, nil
	}
	var err error
	if m == nil {
		_, err = p.catalog.Update(w.ctx, tenant, tagged)
	} else {
		_, err = p.catalog.Publish(w.ctx, tenant, m, tagged)
	}
	w.check(err != nil || w.effects[token] == nil, "an acknowledged commit is missing")
}

func (w *world) upload(p *process) {
	tr := w.pickRange()
	id := w.newID()
	t := tr.From + w.serial // No other upload has this timestamp.
	samples := []sample{{"x", "", t}, {"rule", "", t}, {"debug", "", t}, {"ha", "a", t}, {"ha", "b", t}}
	m, err := w.format.write(w.ctx, p, &block.Manifest{From: tr.From, To: tr.To, Sources: []ulid.ULID{id}}, samples)
	if err == nil {
		w.update(p, m, catalog.Because(catalog.KindUpload, ""), func(*catalog.Commit) { w.add(samples, 0) })
	}
}

func (w *world) delete(p *process) {
	tr := w.pickRange()
	metric := oneOf(w, "x", "x", "rule")
	// Half of the deletions extend by two days (24 base ranges), and so cross midnight.
	tr.To += oneOf(w, 0, 24*int64(w.format.ranges()))
	tomb := &block.Tombstone{ID: w.newID(), From: tr.From, To: tr.To}
	tomb.Series = []block.Selector{block.MetricSelector(metric)}
	w.update(p, nil, catalog.Delete(tomb), func(c *catalog.Commit) { w.mask(c.Number, metric, tr) })
}

// backfill replaces the results of a rule as package ruler does.
func (w *world) backfill(p *process) {
	tr := w.pickRange()
	r := &block.Replacement{ID: w.newID(), From: tr.From, To: tr.To}
	r.Series = []block.Selector{block.MetricSelector("rule")}
	m := &block.Manifest{From: tr.From, To: tr.To, Sources: []ulid.ULID{r.ID, w.newID()}}
	m.Replacements = []*block.Replacement{r}
	samples := []sample{{"rule", "", tr.From + w.serial}}
	masks := func() (ids []ulid.ULID) {
		for _, t := range w.listing.Tombstones {
			if t.Masks(m) && len(t.SelectorsFor(r.Series[0])) > 0 {
				ids = append(ids, t.ID)
			}
		}
		return ids
	}
	// A tombstone does not mask a block that has its ID as a source. If another appears before the commit, give up.
	m.Sources = slices.SortedFunc(slices.Values(append(m.Sources, masks()...)), ulid.ULID.Compare)
	m, err := w.format.write(w.ctx, p, m, samples)
	if err != nil {
		return
	}
	w.update(p, m, func(*catalog.Version) (*catalog.Commit, error) {
		if len(masks()) > 0 {
			return nil, nil
		}
		targets := []catalog.Target{{Ref: catalog.RefOf(m)}}
		return catalog.Begin(catalog.Operation{Kind: catalog.KindRuleBackfill, Targets: targets}), nil
	}, func(c *catalog.Commit) {
		w.mask(c.Number, "rule", tr)
		w.add(samples, c.Number)
	})
}

func (w *world) undoOrErase(p *process) {
	ops := w.listing.Version.Undoable()
	if len(ops) == 0 {
		return
	}
	op := oneOf(w, ops...)
	if w.rng.IntN(2) == 0 {
		w.update(p, nil, catalog.Erase(fmt.Sprint(op.ID)), func(*catalog.Commit) { w.erase(op) })
	} else {
		w.update(p, nil, catalog.Undo(fmt.Sprint(op.ID)), func(*catalog.Commit) { w.undo(op.ID) })
	}
}

// read may fail, but otherwise returns exactly a version that is not older than its start.
func (w *world) read(p *process) {
	start := w.listing.Version.Number
	l, err := p.catalog.Load(w.ctx, tenant, catalog.Listing{})
	if err != nil || l.RawDamage != nil {
		return
	}
	if got, err := w.visible(p, l); err == nil {
		w.count("read")
		n := l.Version.Number
		w.check(n >= start && maps.Equal(got, w.versions[n]), "a reader got %v for version %d", got, n)
	}
}

// backUp may fail, but otherwise copies exactly a version that is not older than its start.
func (w *world) backUp(p *process) {
	start := w.listing.Version.Number
	dst := catalog.New(w.backups)
	// Keep either all backups (0) or only the newest (1).
	s, _, err := backup.Backup(w.ctx, p.catalog, dst, w.rng.IntN(2), backup.Options{})
	if err != nil || start == 0 {
		return
	}
	w.count("backup")
	l, loadErr := dst.Load(w.ctx, tenant, catalog.Listing{})
	got, err := w.visible(w.backups, l)
	w.check(loadErr == nil, "unreadable backup: %v", loadErr)
	w.check(err == nil, "unreadable backup: %v", err)
	w.check(len(l.Disposable) == 0, "the backup lists disposable copies")
	for name := range w.backups.Objects() {
		w.check(!strings.Contains(name, "disposable"), "the backup has %s", name)
	}
	n := s.Tenants[tenant].SourceCommit
	if loadErr == nil && l.Version.Number != s.Tenants[tenant].Commit { // It was paused, and another has finished since.
		n = l.Version.CopyOf.Number
	}
	w.check(n >= start && maps.Equal(got, w.versions[n]), "the backup of version %d has %v", n, got)
}
