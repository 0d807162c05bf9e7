package importer

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"path/filepath"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// An import from a running server treats each day as a TSDB block that has yet to be downloaded. Resumption, retention
// and deletions then work as they do for real blocks.

// planPull returns the days to read from the server. The oldest comes first, because the server's retention may be
// about to delete it, and because the GPU model works forward.
func (im *importer) planPull() (p plan) {
	pl := im.planner()
	for _, day := range block.UTCDays.Days(im.Range) {
		d := pl.planRaw([]*sourceBlock{im.serverBlock(day)}, day)
		if len(d.blocks) == 0 {
			p.existingDays++
		} else {
			p.days = append(p.days, d)
		}
	}
	return p
}

// serverBlock stands for what the server has of a day. Its ID is a hash of the request.
func (im *importer) serverBlock(day block.TimeRange) *sourceBlock {
	b := &sourceBlock{Meta: &bucket.Meta{}, bytes: 1} // For the progress, all days weigh the same.
	b.MinTime = max(day.From, im.Range.From)
	b.MaxTime = min(day.To, im.Range.To)
	// Until a day has settled, the server may get more of its samples, so every import reads it again.
	// Until then, asOf is the current time, which gives each import a new ID.
	asOf := min(im.Now().UnixMilli(), b.MaxTime+minDayAge.Milliseconds())
	s := im.Server
	origin := []string{im.Name, s.String(), s.URL.User.Username(), s.Tenant, s.API.Name}
	hash := sha256.Sum256(fmt.Appendln(nil, origin, s.Selectors, b.MinTime, b.MaxTime, asOf))
	copy(b.ULID[:], hash[:])
	b.Compaction.Sources = []ulid.ULID{b.ULID}
	return b
}

// pull downloads b into dir. The caller must close the blocks, even after an error.
func (im *importer) pull(ctx context.Context, b *sourceBlock, dir string) (blocks []*openBlock, _ error) {
	// One day is downloaded at a time. The lock also guards im.emptyWindows and im.omissions.
	im.pulling.Lock()
	defer im.pulling.Unlock()
	for from := b.MinTime; from < b.MaxTime; {
		ids, next, err := im.pullBlock(ctx, block.TimeRange{From: from, To: b.MaxTime}, dir)
		if err != nil {
			return blocks, err
		}
		for _, id := range ids {
			o := &openBlock{}
			if o.block, err = tsdb.OpenBlock(nil, filepath.Join(dir, id.String()), nil, nil); err != nil {
				return blocks, err
			}
			blocks = append(blocks, o)
			if err := im.addView(ctx, b, o); err != nil {
				return blocks, err
			}
		}
		from = next
	}
	return blocks, nil
}

// maxBufferedSamples bounds memory. A day is read in time windows, and once the buffer has this many samples at the end
// of a window, it is written as a temporary block.
const maxBufferedSamples = 100e6

// pullBlock reads windows from the start of tr until the buffer is full, and writes them as TSDB blocks. next is the
// time at which it has stopped.
func (im *importer) pullBlock(
	ctx context.Context, tr block.TimeRange, dir string,
) (_ []ulid.ULID, next int64, err error) {
	head, err := build.NewHead(filepath.Join(dir, fmt.Sprint("head-", tr.From)))
	if err != nil {
		return nil, 0, err
	}
	defer func() { err = errors.Join(err, head.Close()) }()
	buf := &buffer{head: head, series: map[string]*bufferedSeries{}, omissions: &im.omissions}
	width := im.Server.API.Window.Milliseconds()
	for next = tr.From; next < tr.To && buf.samples < maxBufferedSamples; {
		alignedEnd := next - next%width + width
		window := block.TimeRange{From: next, To: min(alignedEnd, tr.To)}
		im.showProgress("reading " + cliutil.Time(window.From))
		before := buf.samples
		if err := im.Server.Read(ctx, window, buf); err != nil {
			return nil, 0, err
		}
		if buf.samples == before {
			im.emptyWindows = append(im.emptyWindows, window)
		}
		next = window.To
	}
	ids, err := buf.write(ctx, dir, block.TimeRange{From: tr.From, To: next})
	return ids, next, err
}

// buffer is a pull.Sink that stores each sample once.
type buffer struct {
	*omissions
	head    *tsdb.Head
	series  map[string]*bufferedSeries // By encoded labels.
	key     []byte
	samples int

	response int // Counts the calls of Begin.
	within   block.TimeRange
}

type bufferedSeries struct {
	ref      storage.SeriesRef
	stored   int64 // The last timestamp in the head.
	response int   // The number of the last response that had the series.
	received int64 // The highest timestamp in that response.
	// strays are the samples that a response had out of order. That happens if Prometheus' external labels make two of
	// its series the same.
	strays *promql.Series
}

// omissions holds an example of each kind of series that has not been imported in full, or "".
type omissions struct{ merged, histograms string }

func (b *buffer) Begin(tr block.TimeRange) {
	b.response++
	b.within = tr
}

func (b *buffer) OmitHistograms(ls labels.Labels) { b.histograms = ls.String() }

func (b *buffer) Add(ctx context.Context, ls labels.Labels, it chunkenc.Iterator) error {
	ls = ls.WithoutEmpty()
	app := b.head.Appender(ctx)
	appendErr := b.appendNew(app, ls, it)
	// Commit even after an error, because the series already counts the earlier samples as stored.
	if err := errors.Join(appendErr, app.Commit()); err != nil {
		return fmt.Errorf("buffer %s: %w", ls, err)
	}
	return nil
}

// appendNew appends the requested samples of a series that the buffer does not have yet.
func (b *buffer) appendNew(app storage.Appender, ls labels.Labels, it chunkenc.Iterator) error {
	s := b.seriesOf(ls)
	isMerged := false
	for kind := it.Next(); kind != chunkenc.ValNone; kind = it.Next() {
		switch t := it.AtT(); {
		case t < b.within.From || t >= b.within.To: // Not requested.
		case t == s.received: // This response has two values for t, and the first wins.
			isMerged = true
		case t < s.received: // Out of order within this response.
			isMerged = true
			s.addStray(ls, kind, it)
			b.samples++
		case t <= s.stored: // An earlier response had it.
			s.received = t
		default:
			if err := s.append(app, ls, kind, it); err != nil {
				return err
			}
			b.samples++
		}
	}
	if isMerged {
		b.merged = ls.String()
	}
	return it.Err()
}

func (b *buffer) seriesOf(ls labels.Labels) *bufferedSeries {
	b.key = series.AppendLabels(b.key[:0], ls)
	s := b.series[string(b.key)]
	if s == nil {
		s = &bufferedSeries{stored: math.MinInt64}
		b.series[string(b.key)] = s
	}
	if s.response != b.response {
		s.response = b.response
		s.received = math.MinInt64
	}
	return s
}

// append adds the current sample of an iterator.
func (s *bufferedSeries) append(
	app storage.Appender, ls labels.Labels, kind chunkenc.ValueType, it chunkenc.Iterator,
) (err error) {
	switch kind {
	case chunkenc.ValHistogram:
		t, h := it.AtHistogram(nil)
		s.ref, err = app.AppendHistogram(s.ref, ls, t, h, nil)
	case chunkenc.ValFloatHistogram:
		t, h := it.AtFloatHistogram(nil)
		s.ref, err = app.AppendHistogram(s.ref, ls, t, nil, h)
	default:
		t, v := it.At()
		s.ref, err = app.Append(s.ref, ls, t, v)
	}
	if err == nil {
		s.stored = it.AtT()
		s.received = s.stored
	}
	return err
}

func (s *bufferedSeries) addStray(ls labels.Labels, kind chunkenc.ValueType, it chunkenc.Iterator) {
	if s.strays == nil {
		s.strays = &promql.Series{Metric: ls}
	}
	if kind == chunkenc.ValFloat {
		t, v := it.At()
		s.strays.Floats = append(s.strays.Floats, promql.FPoint{T: t, F: v})
	} else {
		t, h := it.AtFloatHistogram(nil)
		s.strays.Histograms = append(s.strays.Histograms, promql.HPoint{T: t, H: h})
	}
}

// write returns the IDs of up to two blocks in dir: that of the head, and that of the strays.
func (b *buffer) write(ctx context.Context, dir string, tr block.TimeRange) ([]ulid.ULID, error) {
	if b.samples == 0 {
		return nil, nil
	}
	var strays []storage.Series
	for _, s := range b.series {
		if s.strays != nil {
			s.strays.Floats = inOrder(s.strays.Floats, func(p promql.FPoint) int64 { return p.T })
			s.strays.Histograms = inOrder(s.strays.Histograms, func(p promql.HPoint) int64 { return p.T })
			strays = append(strays, promql.NewStorageSeries(*s.strays))
		}
	}

	log := slog.New(slog.DiscardHandler)
	writer, err := tsdb.NewLeveledCompactor(ctx, nil, log, []int64{dayMillis}, nil, nil)
	if err != nil {
		return nil, err
	}
	ids, err := writer.Write(dir, b.head, tr.From, tr.To, nil)
	if err != nil || len(strays) == 0 {
		return ids, err
	}
	// CreateBlock appends one series after another to a head, which rejects samples that are more than half of the
	// given range behind its newest. The strays span at most a day, so four days leave a margin.
	path, err := tsdb.CreateBlock(strays, dir, 4*dayMillis, log)
	if err != nil {
		return nil, err
	}
	id, err := ulid.Parse(filepath.Base(path))
	return append(ids, id), err
}

// inOrder sorts points, and keeps the first of each timestamp.
func inOrder[P any](points []P, timeOf func(P) int64) []P {
	slices.SortStableFunc(points, func(a, b P) int { return cmp.Compare(timeOf(a), timeOf(b)) })
	return slices.CompactFunc(points, func(a, b P) bool { return timeOf(a) == timeOf(b) })
}

// printSource says what an import from a server covers.
func (im *importer) printSource() {
	im.printf("source: %s by %s, from %s to %s UTC (see --start and --end)", im.Server, im.Server.API.Name,
		cliutil.Time(im.Range.From), cliutil.Time(im.Range.To))
	if caveat := im.Server.API.Caveat; caveat != "" {
		im.printf("note: %s", caveat)
	}
}

// reportPull lists what the server has not delivered. It returns an error if native histograms were skipped, or if the
// whole time range was empty.
func (im *importer) reportPull() error {
	if im.Server == nil {
		return nil
	}
	if im.existingDays > 0 {
		im.printf("to read the imported days again, or another server at the same URL, pass a new --name")
	}
	const maxListed = 10
	empty := joinAdjacent(im.emptyWindows)
	for _, tr := range empty[:min(len(empty), maxListed)] {
		im.printf("no samples in the source: %s to %s", cliutil.Time(tr.From), cliutil.Time(tr.To))
	}
	if len(empty) > maxListed {
		im.printf("no samples in the source: %s", cliutil.Plural(len(empty)-maxListed, "more range"))
	}
	if example := im.omissions.merged; example != "" {
		im.printf("kept one value per timestamp in series with repeated or unordered samples, such as %s", example)
	}
	if example := im.omissions.histograms; example != "" {
		return series.Errorf(series.Invalid,
			"skipped native histograms, such as %s; import the source's TSDB blocks to get them", example)
	}
	if slices.Contains(empty, im.Range) {
		return series.Errorf(series.Invalid, "%s has no matching samples in this time range", im.Server)
	}
	return nil
}

func joinAdjacent(ranges []block.TimeRange) (joined []block.TimeRange) {
	for _, tr := range inOrder(ranges, func(tr block.TimeRange) int64 { return tr.From }) {
		if n := len(joined); n > 0 && joined[n-1].To == tr.From {
			joined[n-1].To = tr.To
		} else {
			joined = append(joined, tr)
		}
	}
	return joined
}
