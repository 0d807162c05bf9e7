package demo

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
)

// Recorder evaluates rules over the stored samples of a phase, and passes their results to store.
type Recorder func(ctx context.Context, p Phase, stored storage.Queryable, store Store) error

// Store appends series.
type Store func(context.Context, promql.Matrix) error

// Write uploads a phase, with the series that record adds, as one block for each UTC day. This takes a fraction of the
// time of remote write. record may be nil.
func Write(ctx context.Context, bkt objstore.Bucket, tenant string, p Phase, record Recorder) error {
	return WriteAll(ctx, bkt, tenant, []Phase{p}, record)
}

// WriteAll is like Write for consecutive phases. As in a server, each is recorded from the samples of all, and from the
// state that the previous one has left.
func WriteAll(ctx context.Context, bkt objstore.Bucket, tenant string, phases []Phase, record Recorder) error {
	dir, err := os.MkdirTemp("", "fleetgen")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	head, err := build.NewHead(dir)
	if err != nil {
		return err
	}
	defer head.Close()

	for _, p := range phases {
		if err := scrape(ctx, head, p); err != nil {
			return err
		}
	}
	if head.NumSeries() == 0 {
		return nil
	}

	stored := storage.QueryableFunc(func(mint, maxt int64) (storage.Querier, error) {
		return tsdb.NewBlockQuerier(tsdb.NewRangeHead(head, mint, maxt), mint, maxt)
	})
	store := func(ctx context.Context, m promql.Matrix) error { return build.Append(ctx, head, m) }
	if record != nil {
		for _, p := range phases {
			if err := record(ctx, p, stored, store); err != nil {
				return err
			}
		}
	}

	for _, tr := range block.UTCDays.Days(block.Inclusive(phases[0].From.UnixMilli(), head.MaxTime())) {
		m, err := build.Write(ctx, build.Output{Dir: dir}, build.Input{
			From: tr.From, To: tr.To, TSDBBlocks: []tsdb.BlockReader{head}, Sources: []ulid.ULID{ulid.Make()},
			KeepReplicaLabels: []string{fleet.ReplicaLabel},
		})
		if err != nil {
			return fmt.Errorf("write %s: %w", cliutil.Day(tr.From), err)
		}
		_, err = catalog.New(bkt).Upload(ctx, tenant, dir, m, catalog.Because(catalog.KindImport, "demo"))
		if err != nil {
			return fmt.Errorf("write %s: %w", cliutil.Day(tr.From), err)
		}
	}
	return nil
}

// scrape appends the samples of a phase.
func scrape(ctx context.Context, head *tsdb.Head, p Phase) error {
	f, err := fleet.New(p.Config)
	if err != nil {
		return err
	}
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(runtime.GOMAXPROCS(0))
	for i := range f.Targets() {
		group.Go(func() error {
			app := &appender{Appender: head.Appender(ctx), from: p.From.UnixMilli(), refs: map[string]storage.SeriesRef{}}
			app.builder = labels.NewScratchBuilder(0)
			app.dropped = p.Dropped
			// One earlier scrape tells which series need a stale marker in the first.
			// Only HA replica 0 is simulated.
			s := f.NewScraper(&f.Targets()[i], 0, p.From.Add(-p.Config.ScrapeInterval).UnixMilli())
			switch {
			case !p.Sparse:
				for s.At() < p.To.UnixMilli() {
					s.Scrape(app)
				}
			case f.Targets()[i].Kind == fleet.NodeTarget:
				scrapeBeforeSteps(s, p, app)
			default:
				scrapeSparsely(s, p, app)
			}
			return errors.Join(app.err, app.Commit(), ctx.Err())
		})
	}
	return group.Wait()
}

// scrapeBeforeSteps scrapes an exporter at the same moments as the scheduler. At an offset of its own, a step would see
// GPUs as they were up to 15 minutes ago, busy for pods that have since ended, and book time without an owner.
func scrapeBeforeSteps(s *fleet.Scraper, p Phase, app *appender) {
	interval := p.Config.ScrapeInterval
	for t := p.From.Truncate(interval); !t.After(p.To); t = t.Add(interval) {
		s.ScrapeAt(t.Add(-time.Second).UnixMilli(), app)
	}
}

// scrapeSparsely scrapes a workload just often enough for the rates over two and five minutes that the GPU model
// takes at each step. It drops all metrics but those listed here.
func scrapeSparsely(s *fleet.Scraper, p Phase, app *appender) {
	app.only = []string{
		"megatron_training_loss", "megatron_training_tokens_per_sec_per_second",
		"vllm:generation_tokens_total", "vllm:num_requests_waiting", "vllm:kv_cache_usage_perc",
		// A run is identified by its owner and its start, so without these, it would be another run in each phase.
		"kube_pod_owner", "kube_pod_created", "kube_pod_start_time", "kube_pod_labels",
		"kube_pod_status_phase", "train_step_total",
		"kube_node_status_condition", // Without the state of nodes, reports call the list of failures unreliable.
	}
	for _, name := range []string{
		"megatron_training_step_duration_ms_milliseconds", "train_checkpoint_duration_seconds",
		"vllm:time_to_first_token_seconds", "vllm:e2e_request_latency_seconds",
	} {
		app.only = append(app.only, name+"_sum", name+"_count")
	}
	for step := p.From.Truncate(p.Step).Add(p.Step); !step.After(p.To); step = step.Add(p.Step) {
		// A rate needs two samples: one just inside the start of its window, and one just before the step.
		for _, ago := range []time.Duration{290 * time.Second, 110 * time.Second, time.Second} {
			if ago < p.Step {
				s.ScrapeAt(step.Add(-ago).UnixMilli(), app)
			}
		}
	}
}

// appender implements fleet.Appender.
type appender struct {
	storage.Appender
	from    int64                        // Earlier samples are dropped.
	only    []string                     // The metrics to keep, or nil for all.
	dropped func(metric string) bool     // See Phase.Dropped.
	refs    map[string]storage.SeriesRef // By encoded labels.
	builder labels.ScratchBuilder
	err     error
}

func (a *appender) Sample(ls series.LabelBytes, t int64, v float64) { a.add(ls, t, v, nil) }

func (a *appender) Histogram(ls series.LabelBytes, t int64, h *histogram.Histogram) {
	a.add(ls, t, 0, h.Copy())
}

func (a *appender) add(encoded series.LabelBytes, t int64, v float64, h *histogram.Histogram) {
	if t < a.from || a.err != nil {
		return
	}
	if a.only != nil && !slices.Contains(a.only, string(encoded.Get("__name__"))) {
		return
	}
	if a.dropped != nil && a.dropped(string(encoded.Get("__name__"))) {
		return
	}
	ref, known := a.refs[string(encoded)]
	// The head needs the labels only to create a series. Afterward, the reference identifies it.
	ls := labels.EmptyLabels()
	if !known {
		ls = series.LabelBytes(slices.Clone(encoded)).Labels(&a.builder)
	}
	if h != nil {
		ref, a.err = a.AppendHistogram(ref, ls, t, h, nil)
	} else {
		ref, a.err = a.Append(ref, ls, t, v)
	}
	if !known {
		a.refs[string(encoded)] = ref
	}
}
