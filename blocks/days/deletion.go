package days

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/thanos-io/objstore"

	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// Deletion hides samples that were stored before somebody deleted them. A manifest that was written without them has
// its ID among the sources: so it replaces the one before, and levels follow.
type Deletion struct {
	ID     ulid.ULID `json:"-"`      // it has the time of the deletion
	From   int64     `json:"from"`   // Unix ms
	To     int64     `json:"to"`     // this sample stays
	Series Selector  `json:"series"` // those that match
}

// FolderOfDeletions is where those of a tenant are in the bucket.
func FolderOfDeletions(tenant string) string { return path.Join(FolderOf(tenant), "deletions") }

func (d *Deletion) object(tenant string) string {
	return path.Join(FolderOfDeletions(tenant), d.ID.String()+".json")
}

// NewDeletion returns a deletion of the samples between mint and maxt, in Unix ms, which ends now at the latest.
func NewDeletion(mint, maxt int64, matchers []*labels.Matcher, now time.Time) (*Deletion, error) {
	d := &Deletion{From: mint, To: min(maxt, now.UnixMilli()-1) + 1, Series: matchers}
	if !slices.ContainsFunc(matchers, func(m *labels.Matcher) bool { return !m.Matches("") }) {
		return nil, series.Errorf(series.Invalid,
			"delete series: %s matches all of them; {__name__=~\".+\"} says that this is meant", d.Series)
	}
	if d.From >= d.To {
		return nil, series.Errorf(series.Invalid, "delete series: the time from %s to %s is empty, or in the future",
			time.UnixMilli(mint).UTC().Format(time.RFC3339), time.UnixMilli(maxt).UTC().Format(time.RFC3339))
	}
	var err error
	d.ID, err = ulid.New(uint64(now.UnixMilli()), ulid.DefaultEntropy())
	return d, err
}

// Publish puts the deletion into the bucket, where readers find it.
func (d *Deletion) Publish(ctx context.Context, bkt objstore.Bucket, tenant string) error {
	document, err := json.Marshal(d)
	if err != nil {
		return err
	}
	if err := bkt.Upload(ctx, d.object(tenant), bytes.NewReader(document)); err != nil {
		return fmt.Errorf("upload %s: %w", d.object(tenant), err)
	}
	return nil
}

// Forget removes the deletion: nothing that it hides is left.
func (d *Deletion) Forget(ctx context.Context, bkt objstore.Bucket, tenant string) error {
	if err := bkt.Delete(ctx, d.object(tenant)); err != nil && !bkt.IsObjNotFoundErr(err) {
		return fmt.Errorf("delete %s: %w", d.object(tenant), err)
	}
	return nil
}

// Deletions returns those of a tenant, by the time when they were made. The error is a corrupt one only if all others
// were read.
func Deletions(ctx context.Context, bkt objstore.BucketReader, tenant string) (all []*Deletion, err error) {
	var corrupt []error
	err = bkt.Iter(ctx, FolderOfDeletions(tenant)+"/", func(name string) error {
		id, err := ulid.ParseStrict(strings.TrimSuffix(path.Base(name), ".json"))
		if err != nil {
			return nil // nobody made this
		}
		d, err := readDeletion(ctx, bkt, name)
		switch {
		case bkt.IsObjNotFoundErr(err):
			return nil // nothing that it hides is left
		case series.KindOf(err) == series.Corrupt:
			corrupt = append(corrupt, err)
			return nil
		case err != nil:
			return fmt.Errorf("read %s: %w", name, err)
		}
		d.ID = id
		all = append(all, d)
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("list deletions of tenant %s: %w", tenant, err)
	}
	return all, errors.Join(corrupt...)
}

func readDeletion(ctx context.Context, bkt objstore.BucketReader, name string) (*Deletion, error) {
	r, err := bkt.Get(ctx, name)
	if err != nil {
		return nil, err
	}
	defer r.Close()
	document, err := bucket.ReadBounded(r, bucket.MostDocument)
	if err != nil {
		return nil, err
	}
	d := &Deletion{}
	if err := json.Unmarshal(document, d); err != nil {
		return nil, series.Errorf(series.Corrupt, "parse %s, so that what it deletes is shown: %w", name, err)
	}
	return d, nil
}

// An ingester cuts blocks some hours after their samples came, and later if it was down. So blocks of the last hours
// before a deletion count as older, too, if they were cut within a day after it.
const (
	uncut  = 12 * time.Hour
	cutTil = 24 * time.Hour
)

// hides tells whether a manifest has samples that were stored before the deletion.
func (d *Deletion) hides(m *Manifest) bool {
	made := int64(d.ID.Time())
	recent := m.To > made-uncut.Milliseconds()
	return slices.ContainsFunc(m.Sources, func(id ulid.ULID) bool {
		at := int64(id.Time())
		return at <= made || recent && at <= made+cutTil.Milliseconds()
	})
}

// mark returns manifests with those deletions that they do not know, of their time.
func mark(all []*Manifest, deletions []*Deletion) []*Manifest {
	marked := slices.Clone(all)
	for i, m := range all {
		of := slices.DeleteFunc(slices.Clone(deletions), func(d *Deletion) bool {
			return d.From >= m.To || d.To <= m.From || m.has(d.ID)
		})
		if len(of) > 0 || len(m.deletions) > 0 {
			with := *m
			with.deletions = of
			marked[i] = &with
		}
	}
	return marked
}

// Erased returns the deletions that hide samples of series that match, as far as a manifest tells without its table.
func (m *Manifest) Erased(matchers []*labels.Matcher) (of []*Deletion) {
	for _, d := range m.deletions {
		apart := slices.ContainsFunc(d.Series, func(a *labels.Matcher) bool {
			return slices.ContainsFunc(matchers, func(b *labels.Matcher) bool { return excludes(a, b) })
		})
		if !apart && d.hides(m) && (m.damage != nil || slices.ContainsFunc(m.Data, func(o Object) bool {
			return len(metricsOf(o, d.Series)) > 0 && len(metricsOf(o, matchers)) > 0
		})) {
			of = append(of, d)
		}
	}
	return of
}

// Unmarked returns the manifest without the deletions that it does not know.
func (m *Manifest) Unmarked() *Manifest {
	unmarked := *m
	unmarked.deletions = nil
	return &unmarked
}

// Survived tells whether all of a manifest came after a deletion of samples of its time.
func (m *Manifest) Survived() bool {
	return slices.ContainsFunc(m.deletions, func(d *Deletion) bool { return !d.hides(m) })
}

// erasure is what a deletion hides of a metric: samples of some rows of the table.
type erasure struct {
	Span
	rows []bool // nil: all
}

// erased returns what deletions hide of a metric.
func (t *Table) erased(ctx context.Context, metric string) (all []erasure, err error) {
	if len(t.day.deletions) == 0 {
		return nil, nil
	}
	for _, d := range t.day.Erased(named(metric)) {
		rows, err := t.matching(ctx, d.Series)
		if err != nil {
			return nil, err
		}
		all = append(all, erasure{Span{d.From, d.To}, rows})
	}
	return all, nil
}

// Erased tells whether deletions may hide some of its rows.
func (s *Source) Erased() bool { return len(s.erased) > 0 }

// gaps returns the times of which no samples of a series are shown.
func (s *Source) gaps(row uint32) (gaps []Span) {
	for _, e := range s.erased {
		if e.rows == nil || e.rows[row] {
			gaps = append(gaps, e.Span)
		}
	}
	return gaps
}

// in tells whether a time is in any of these.
func in(gaps []Span, t int64) bool {
	return slices.ContainsFunc(gaps, func(g Span) bool { return t >= g.From && t < g.To })
}

// erasesAll tells whether one deletion hides all rows of a series that have these times.
func (s *Source) erasesAll(row uint32, of Span) bool {
	if s.Rows != columns.Samples { // a row stands for the time before its own
		of = Span{of.From - 1, of.To - 1}
	}
	return slices.ContainsFunc(s.gaps(row), func(g Span) bool { return g.From <= of.From && g.To >= of.To })
}

// dropErased drops the rows of a series, from one on, that stand for any time which is deleted: nothing can be taken
// out of a window. The first column has their times. Empty columns stay as they are.
func (s *Source) dropErased(row uint32, from int, numbers [][]int64) {
	gaps := s.gaps(row)
	if len(gaps) == 0 {
		return
	}
	times := slices.Clone(numbers[0])
	for c, column := range numbers {
		kept := column[:min(from, len(column))]
		for i := from; i < len(column); i++ {
			if !slices.ContainsFunc(gaps, s.spanOf(times[i]).overlaps) {
				kept = append(kept, column[i])
			}
		}
		numbers[c] = kept
	}
}

// spanOf returns the time for which a row stands.
func (s *Source) spanOf(t int64) Span {
	if s.Rows != columns.Samples && t != levels.End(t) {
		return Span{levels.End(t), t}
	}
	return Span{t - s.width() + 1, t + 1}
}

// Outside returns the samples of an iterator that are in no gap.
func Outside(it chunkenc.Iterator, gaps []Span) chunkenc.Iterator {
	if len(gaps) == 0 {
		return it
	}
	return outside{it, gaps}
}

type outside struct {
	chunkenc.Iterator
	gaps []Span
}

func (o outside) Next() chunkenc.ValueType        { return o.pass(o.Iterator.Next()) }
func (o outside) Seek(t int64) chunkenc.ValueType { return o.pass(o.Iterator.Seek(t)) }

// pass goes on to the next sample that is shown.
func (o outside) pass(kind chunkenc.ValueType) chunkenc.ValueType {
	for kind != chunkenc.ValNone && in(o.gaps, o.AtT()) {
		if last := o.gaps[len(o.gaps)-1]; last.To == math.MaxInt64 && o.AtT() >= last.From {
			return chunkenc.ValNone // the rest need not be decoded
		}
		kind = o.Iterator.Next()
	}
	return kind
}

// Untouched returns those of some times of which no deletion hides samples of series that match and are still in
// columns. It looks into the files: a day that has nothing of a deletion is not written anew, and never learns of it.
func (r *Reader) Untouched(
	ctx context.Context, tenant string, f Finished, times []Span, matchers []*labels.Matcher,
) []Span {
	known := map[string]bool{}
	hides := func(m *Manifest, d Deletion) bool {
		if slices.ContainsFunc(d.Series, func(of *labels.Matcher) bool { return slices.Contains(m.ReplicaLabels, of.Name) }) {
			return true // its files do not say of which HA twin a sample is
		}
		key := m.Name() + d.ID.String()
		if _, ok := known[key]; !ok {
			d.Series = slices.Concat(d.Series, matchers)
			found, err := r.Hides(ctx, tenant, m.Stored(), &d)
			known[key] = found || err != nil // who reads the day meets the error
		}
		return known[key]
	}
	lists := append([][]*Manifest{f.Samples}, f.Levels...)
	times = slices.Clone(times)
	for _, m := range slices.Concat(lists...) {
		of := Span{m.From, m.To}
		for _, d := range m.Erased(matchers) {
			// One look into a month saves a look into each of its days.
			spared := func(c *Manifest) bool {
				return c.Replaces(m) && !c.has(d.ID) && c.Covers(m, matchers) && !m.Exceeds(c, matchers) && !hides(c, *d)
			}
			if slices.ContainsFunc(times, of.overlaps) &&
				!slices.ContainsFunc(around(lists[len(lists)-1], m.From, m.To), spared) && hides(m, *d) {
				times = slices.DeleteFunc(times, of.overlaps)
			}
		}
	}
	return times
}

// Hides tells whether a manifest has samples of the series and the time of a deletion. It reads metadata of files. Of a
// damaged manifest nobody knows.
func (r *Reader) Hides(ctx context.Context, tenant string, m *Manifest, d *Deletion) (bool, error) {
	if m.damage != nil {
		return true, nil
	}
	found := false
	err := r.eachSource(ctx, tenant, m.Unmarked(), d.Series, d.From, min(d.To, latest), func(*Source) { found = true })
	return found, err
}
