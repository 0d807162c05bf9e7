package days

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path"
	"slices"

	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
)

// WriteLevel writes the windows of a day into dir, and returns their manifest. It has the same sources as the day, and
// HA twins are what they are there. Readings beyond the limits are left out. before are older versions of the level:
// a metric of which samples have expired keeps the form that it has there.
func WriteLevel(
	ctx context.Context, dir string, d Day, l levels.Level, limits levels.Table, before ...*Manifest,
) (*Manifest, error) {
	q := d.Reader.Querier(d.Tenant, []*Manifest{d.Manifest}, d.From, d.To-1)
	m, err := writeLevel(ctx, dir, &dayToSum{Day: d, q: q}, &Manifest{
		From: d.From, To: d.To, Window: l.Width, Sources: d.Sources, Labels: d.Labels, Series: d.Series,
		ReplicaLabels: d.ReplicaLabels, Unpaired: d.Unpaired, Limits: limits, Expired: d.Expired, Lacks: d.Lacks,
	}, before...)
	return m, errors.Join(err, q.Close())
}

// toSum are samples of which windows are made.
type toSum interface {
	// table writes the table of label sets.
	table(ctx context.Context, w *writer) error
	metrics() []string
	// each calls f for the series of a metric, by ID. f must not keep the samples. It returns false if there are native
	// histograms.
	each(ctx context.Context, metric string, f func(id columns.ID, row uint32, s *levels.Samples) error) (bool, error)
	// eachHistogram is each for a metric with native histograms.
	eachHistogram(ctx context.Context, metric string, f func(id columns.ID, row uint32, all []levels.Point) error) error
}

// writeLevel writes the level that the manifest describes, and completes the manifest.
func writeLevel(ctx context.Context, dir string, of toSum, m *Manifest, before ...*Manifest) (_ *Manifest, err error) {
	level, _ := levels.Of(m.Window)
	if !level.Counts(m.From, m.To) {
		level.Values = 0
	}
	m.Version, m.Forms, m.Impossible = version, map[string]Form{}, map[string]int64{}
	w := &levelWriter{
		writer: newWriter(dir, m, Input{LargeFile: largeFile}), of: of, level: level, before: before,
		build: levels.Builder{Level: level, From: m.From, To: m.To},
	}
	defer func() { err = errors.Join(err, w.close()) }()
	if err := of.table(ctx, w.writer); err != nil {
		return nil, fmt.Errorf("write the table of label sets: %w", err)
	}
	return m, w.writeAll(ctx, of.metrics(), w.metric)
}

// metrics returns the names of all metrics, sorted.
func (m *Manifest) metrics() (all []string) {
	for _, o := range m.Data {
		all = append(all, o.Metrics...)
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// dayToSum is a day whose samples are summed up.
type dayToSum struct {
	Day
	q       *Querier
	samples levels.Samples // of one series
}

// table copies that of the day: rows of both are the same.
func (d *dayToSum) table(ctx context.Context, w *writer) error {
	f, err := w.create()
	if err != nil {
		return err
	}
	from := d.Table
	at := d.Reader.objects.At(ctx, path.Join(FolderOf(d.Tenant), from.Name), from.Bytes)
	var to io.Writer = struct{ io.Writer }{f} // os.File would copy past the hash
	if _, err = io.Copy(to, io.NewSectionReader(at, 0, from.Bytes)); err == nil {
		w.m.Table, err = f.finish(w.name, func(r io.ReaderAt, _ int64) error { return from.Check(r) })
	}
	return errors.Join(err, f.Close())
}

func (d *dayToSum) each(
	ctx context.Context, metric string, f func(id columns.ID, row uint32, s *levels.Samples) error,
) (bool, error) {
	if err := d.q.Close(); err != nil { // the metric before
		return false, err
	}
	selected, err := d.q.ofMetric(ctx, metric)
	if err != nil || slices.ContainsFunc(selected.sources, func(s *Source) bool { return s.Scale == columns.Chunks }) {
		return false, err
	}
	for _, s := range selected.all {
		if err := selected.samplesOf(s.parts, &d.samples); err != nil {
			return false, err
		}
		if err := f(s.parts[0].ID, s.parts[0].Row, &d.samples); err != nil {
			return false, err
		}
	}
	return true, ctx.Err()
}

func (d *dayToSum) eachHistogram(
	ctx context.Context, metric string, f func(id columns.ID, row uint32, all []levels.Point) error,
) error {
	selected, err := d.q.ofMetric(ctx, metric)
	if err != nil {
		return err
	}
	var points []levels.Point
	for _, s := range selected.all {
		points, err = levels.Points(points[:0], (&chunk{selected, s.parts}).Iterator(nil), d.From, d.To-1)
		if err == nil {
			err = f(s.parts[0].ID, s.parts[0].Row, points)
		}
		if err = errors.Join(err, ctx.Err()); err != nil {
			return err
		}
	}
	return nil
}

type levelWriter struct {
	*writer
	of     toSum
	level  levels.Level
	build  levels.Builder
	before []*Manifest // see WriteLevel
	gauge  bool        // the metric falls all the time: see columns.Kind
}

// metric writes the windows of a metric.
func (w *levelWriter) metric(ctx context.Context, metric string) error {
	var shape levels.Shape
	limits := w.m.Limits.Of(metric)
	floats, err := w.of.each(ctx, metric, func(_ columns.ID, _ uint32, s *levels.Samples) error {
		shape.Add(s, limits)
		return nil
	})
	if err != nil {
		return err
	}
	partly := len(w.m.missing(named(metric))) > 0 // the series that are left do not tell what the metric is
	was := func(f Form) bool {
		return slices.ContainsFunc(w.before, func(old *Manifest) bool { return old.Form(metric) == f })
	}
	if !floats || partly && was(Histograms) {
		return w.histograms(ctx, metric)
	}
	if shape.LimitsAreWrong() {
		w.m.Unlimited = append(w.m.Unlimited, metric)
		limits = limits.Wide()
	}
	w.build.Values = w.level.Values
	if w.level.Values > 0 && shape.IsCounter() && (!partly || was(Counter)) {
		w.build.Values, w.m.Forms[metric] = 0, Counter
	}
	w.gauge = shape.IsGauge()
	part := parts{w: w.writer, metric: metric}
	_, err = w.of.each(ctx, metric, func(id columns.ID, row uint32, s *levels.Samples) error {
		shape.Conform(s)
		return w.series(&part, id, row, s, limits)
	})
	return errors.Join(err, part.end())
}

// histograms writes what the level keeps of a metric with native histograms.
func (w *levelWriter) histograms(ctx context.Context, metric string) error {
	w.m.Forms[metric] = Histograms
	part := parts{w: w.writer, metric: metric}
	err := w.of.eachHistogram(ctx, metric, func(id columns.ID, row uint32, all []levels.Point) error {
		kept, err := w.level.Thin(all)
		if err != nil {
			return err
		}
		return part.points(id, row, kept)
	})
	return errors.Join(err, part.end())
}

// points appends a row with histograms of a series, if there are any.
func (p *parts) points(id columns.ID, row uint32, all []levels.Point) error {
	if len(all) == 0 {
		return nil
	}
	for _, point := range all {
		p.w.m.Samples += int64(1 + point.Skipped)
	}
	b, err := levels.EncodePoints(all)
	if err != nil {
		return err
	}
	to, err := p.file(columns.Kind{Scale: columns.Chunks})
	if err != nil {
		return err
	}
	return to.w.WriteChunk(id, row, all[0].T, all[len(all)-1].T, b)
}

// series writes the windows of a series.
func (w *levelWriter) series(part *parts, id columns.ID, row uint32, s *levels.Samples, limits levels.Limits) error {
	if !w.build.Build(s, limits) {
		levels.ToFloats(s.Values, s.Scale)
		s.Scale = columns.Floats
		w.build.Build(s, limits)
	}
	w.m.Samples += int64(len(s.Values))
	b := &w.build
	for _, n := range b.Windows.Of[columns.Impossible] {
		if n > 0 {
			w.m.Impossible[part.metric] += n
		}
	}
	if b.Counted.Rounded {
		w.m.Forms[part.metric] = Rounded
	}
	windows := columns.Kind{Scale: s.Scale, Rows: columns.Windows, Rising: !w.gauge && b.Windows.Rising()}
	return errors.Join(
		part.rows(windows, id, row, b.Windows.Rows(windows.Columns())...),
		part.rows(columns.Kind{Scale: s.Scale}, id, row, b.Edges.Times, b.Edges.Values),
		part.rows(columns.Kind{Scale: s.Scale, Rows: columns.Values}, id, row,
			b.Counted.Ends, b.Counted.Values, b.Counted.Counts, b.Counted.Intervals),
	)
}

// rows appends rows of a series to the file of a kind, if there are any.
func (p *parts) rows(kind columns.Kind, id columns.ID, row uint32, numbers ...[]int64) error {
	if len(numbers[0]) == 0 {
		return nil
	}
	to, err := p.file(kind)
	if err != nil {
		return err
	}
	return to.w.Write(id, row, numbers...)
}

// samplesOf reads the floats of a series.
func (s *selection) samplesOf(parts []Stretch, to *levels.Samples) (err error) {
	*to = levels.Samples{Times: to.Times[:0], Values: to.Values[:0]}
	for _, p := range parts {
		begin := len(to.Values)
		if to.Times, to.Values, err = s.cursor(p.Source).Samples(p, s.mint, s.maxt, to.Times, to.Values); err != nil {
			return err
		}
		both := [][]int64{to.Times, to.Values}
		s.sources[p.Source].dropErased(p.Row, begin, both)
		to.Times, to.Values = both[0], both[1]
		to.Join(begin, s.sources[p.Source].Scale)
	}
	return nil
}
