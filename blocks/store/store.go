package history

import (
	"context"
	"crypto/sha256"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/series"
)

// Options are what a Store needs of its surroundings.
type Options struct {
	Bucket objstore.BucketReader
	// Columns reads the files in it.
	Columns days.Objects
	// Retention says what queries are not to see any more.
	Retention  retention.Rules
	Logger     *slog.Logger
	Registerer prometheus.Registerer
	// Now is the clock. Nil means time.Now.
	Now func() time.Time
}

// Store reads what is in a bucket. It is safe for concurrent use.
type Store struct {
	cfg     Config
	lister  *lister
	columns *days.Reader

	stop context.CancelFunc
	done sync.WaitGroup
}

// columnTables is how many bytes of label sets, and of what is known of files, stay in memory.
const columnTables = 256 << 20

// Open makes a store and starts to keep its lists up to date. A list is read when its
// tenant is first asked for.
func Open(cfg Config, opts Options) (*Store, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if opts.Now == nil {
		opts.Now = time.Now
	}
	if opts.Logger == nil {
		opts.Logger = slog.New(slog.DiscardHandler)
	}
	s := &Store{cfg: cfg, lister: newLister(cfg, opts, newCounters(opts.Registerer))}
	s.columns = days.NewReader(opts.Columns, columnTables, s.lister.setAside)
	if opts.Registerer != nil {
		opts.Registerer.MustRegister(&collector{s})
	}
	loop, stop := context.WithCancel(context.Background())
	s.stop = stop
	s.done.Go(func() { s.keepUpToDate(loop) })
	return s, nil
}

// keepUpToDate refreshes the lists now and then, jittered by a tenth so that queriers
// of one cluster drift apart.
func (s *Store) keepUpToDate(ctx context.Context) {
	for {
		pause := s.cfg.RefreshInterval + time.Duration(rand.Int64N(int64(s.cfg.RefreshInterval)/10+1))
		timer := time.NewTimer(pause)
		select {
		case <-ctx.Done():
			timer.Stop()
			return
		case <-timer.C:
		}
		s.lister.refreshAll(ctx)
	}
}

// Refresh reads the tenant's list anew.
func (s *Store) Refresh(ctx context.Context, tenant string) error {
	return s.lister.refresh(ctx, s.lister.tenant(tenant), true)
}

// Blocks describes the tenant's days, and parts of days, as Prometheus describes its blocks, by their start.
func (s *Store) Blocks(ctx context.Context, tenant string) ([]tsdb.BlockMeta, error) {
	l, err := s.lister.get(ctx, tenant)
	if err != nil {
		return nil, err
	}
	metas := []tsdb.BlockMeta{}
	for _, m := range l.days {
		b := tsdb.BlockMeta{ULID: nameOf(m), MinTime: m.From, MaxTime: m.To, Version: m.Version}
		b.Stats.NumSamples, b.Stats.NumSeries = uint64(m.Samples), uint64(m.Series)
		b.Compaction = tsdb.BlockMetaCompaction{Level: len(m.Sources), Sources: m.Sources}
		metas = append(metas, b)
	}
	return metas, nil
}

// nameOf returns an ULID for a manifest, which has none: always the same.
func nameOf(m *days.Manifest) (id ulid.ULID) {
	hash := sha256.Sum256([]byte(m.Name()))
	copy(id[:], hash[:])
	_ = id.SetTime(uint64(max(0, m.Newest()))) // a time of another ULID fits
	return id
}

// Days returns what the tenant has of which one manifest alone has everything, with the HA twins made one series that
// these labels, which are sorted, tell apart.
func (s *Store) Days(ctx context.Context, tenant string, replicaLabels []string) (days.Finished, error) {
	l, err := s.lister.get(ctx, tenant)
	if err != nil {
		return days.Finished{}, err
	}
	return l.finish(replicaLabels), nil
}

// Deletions returns those of a tenant that hide samples between mint and maxt (Unix ms), as the last list has them.
func (s *Store) Deletions(tenant string, mint, maxt int64) (of []*days.Deletion) {
	l := s.lister.tenant(tenant).current.Load()
	if l == nil {
		return nil
	}
	for _, d := range l.deletions {
		if d.From <= maxt && d.To > mint {
			of = append(of, d)
		}
	}
	return of
}

// Columns returns what reads days.
func (s *Store) Columns() *days.Reader { return s.columns }

// Losses returns a warning if there are TSDB blocks between mint and maxt (Unix ms) that are not written as columns
// yet: answers lack what only they have.
func (s *Store) Losses(tenant string, mint, maxt int64) (warnings annotations.Annotations) {
	l := s.lister.tenant(tenant).current.Load()
	if l == nil {
		return nil
	}
	n, first, last := 0, int64(0), int64(0)
	for _, b := range l.lacking {
		if b.From > maxt || b.To <= mint {
			continue
		}
		if n++; n == 1 || b.From < first {
			first = b.From
		}
		last = max(last, b.To)
	}
	if n == 0 {
		return nil
	}
	return warnings.Add(fmt.Errorf(
		"samples from %s to %s may be missing: %d TSDB blocks of that time are not written as columns yet",
		timeOf(first), timeOf(last), n))
}

func timeOf(ms int64) string { return time.UnixMilli(ms).UTC().Format(time.RFC3339) }

// Close stops the refreshing.
func (s *Store) Close() error {
	s.stop()
	s.done.Wait()
	s.lister.close()
	return nil
}

// Querier reads tenant's samples in [mint, maxt] from the days that are not made of the blocks in skip alone.
func (s *Store) Querier(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.Querier, series.BlockSet, error) {
	q, err := s.querier(ctx, tenant, mint, maxt, skip)
	if q == nil {
		return storage.NoopQuerier(), nil, err
	}
	return q, nil, nil
}

// ChunkQuerier is Querier for chunks.
func (s *Store) ChunkQuerier(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	q, err := s.querier(ctx, tenant, mint, maxt, skip)
	if q == nil {
		return storage.NoopChunkedQuerier(), nil, err
	}
	return q.Chunks(), nil, nil
}

// querier returns what reads the range, nil if the bucket has nothing of it.
func (s *Store) querier(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (*days.Querier, error) {
	l, err := s.lister.get(ctx, tenant)
	if err != nil {
		return nil, err
	}
	var read []*days.Manifest
	within := func(m *days.Manifest) bool { return m.From <= maxt && m.To > mint }
	for _, m := range l.days {
		skipped := len(m.Sources) > 0 && !slices.ContainsFunc(m.Sources, func(id ulid.ULID) bool { return !skip.Has(id) })
		// Of what came after a deletion the other store hides samples that it cannot tell from those before.
		if within(m) && (!skipped || m.Survived()) {
			read = append(read, m)
		}
	}
	if len(read) == 0 && !slices.ContainsFunc(l.alone, within) {
		return nil, nil
	}
	return s.columns.Querier(tenant, read, mint, maxt).WithLevels(l.alone), nil
}
