package merge

import (
	"cmp"
	"math"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/querier/stream"
)

// The copies of a period have the same From, which identifies the period and is not the time of a sample. Three ranges
// go with it, each containing the one before:
//
//   - Bounds is what the period contributes to the query.
//   - aliasRange adds a margin if aliases are merged, because the choice of an alias depends on nearby samples.
//     Deduplication must produce this range.
//   - ReadRange extends that to whole hours if there are HA replicas. Deduplication takes it as its input.

// Bounds returns the part of the query's time range that belongs to the period of a copy. It is inclusive, in Unix ms.
func (s *Set) Bounds(c source.Copy) (mint, maxt int64) {
	if merged := s.mergedRangeOf(c); merged != nil {
		return merged.MinTime, merged.MaxTime
	}
	r := Columns(c).Range().TimeRange // A compacted range is always read from a Parquet block.
	return max(r.From, s.Start), min(r.MaxTime(), s.End)
}

// mergedRangeOf returns nil for a copy in a compacted range.
func (s *Set) mergedRangeOf(c source.Copy) *Range {
	i, ok := slices.BinarySearchFunc(s.in.Merged, c.From, func(r Range, from int64) int {
		return cmp.Compare(r.MinTime, from)
	})
	if !ok {
		return nil
	}
	return &s.in.Merged[i]
}

// IsClean reports whether no rule applies to the copies of one period, because they are the float samples of one series
// in one block. They can then be read column by column, multiplied by the columns' Factor.
func (s *Set) IsClean(period []source.Copy) bool {
	first := Columns(period[0])
	if first == nil {
		return false
	}
	for _, c := range period {
		columns := Columns(c)
		if columns == nil || columns.Scale == encoding.ChunkScale { // Such a file holds encoded chunks, not numbers.
			return false
		}
		sameSeries := c.Row == period[0].Row && columns.Table == first.Table && columns.Metric == first.Metric
		if !sameSeries {
			return false
		}
	}
	// A compacted range needs no check: the querier plans one only if no tombstone masks its raw samples
	// (cleanPeriods), and no aliases must be merged (mergesAliasesIn). In a merged range, the zero Needs rules out HA
	// replicas and aliases.
	isCompacted := s.mergedRangeOf(period[0]) == nil
	return isCompacted || (s.Needs == Needs{} && !first.Masked())
}

// Samples returns the merged raw samples of one period. Only those within Bounds are valid. The result implements
// samples.Reader, and is valid as long as the copies. Samples reorders the copies.
func (s *Set) Samples(period []source.Copy) (chunkenc.Iterable, error) {
	return s.SamplesWith(&Scratch{}, period)
}

// Scratch holds the memory of a result of SamplesWith. The zero value is ready to use.
type Scratch struct {
	merged       mergedCopies
	deduplicated deduplicated
	replicas     []*lazyReplica
}

// SamplesWith is like Samples, but invalidates the previous result that it has returned for scratch.
func (s *Set) SamplesWith(scratch *Scratch, period []source.Copy) (chunkenc.Iterable, error) {
	if s.MergesAliases() {
		return s.mergeAliases(period)
	}
	return s.deduplicate(scratch, period)
}

// deduplicate merges the copies of a series that is stored under one name. In a digest read, outputBuilder in
// ingester/rpc does the same.
func (s *Set) deduplicate(scratch *Scratch, copies []source.Copy) (chunkenc.Iterable, error) {
	mint, maxt := s.Bounds(copies[0])
	readMint, readMaxt := s.ReadRange(mint, maxt)
	if !s.HAReplicas || s.mergedRangeOf(copies[0]) == nil {
		return s.mergeCopies(&scratch.merged, copies, readMint, readMaxt)
	}
	if hasOneReplica(copies) { // A sender without a partner should not pay for whole hours.
		readMint, readMaxt = s.aliasRange(mint, maxt)
		return s.mergeCopies(&scratch.merged, copies, readMint, readMaxt)
	}

	d := &scratch.deduplicated
	d.Series = dedup.Series{Now: s.Now, Replicas: d.Replicas[:0]}
	// Deduplication treats up specially, because a 0 there means only that one HA replica's scrape failed.
	d.Up = copies[0].Table.Get(copies[0].Row, model.MetricNameLabel) == "up"
	d.MinTime, d.MaxTime = s.aliasRange(mint, maxt)
	for i := 0; len(copies) > 0; i++ {
		if i == len(scratch.replicas) {
			scratch.replicas = append(scratch.replicas, &lazyReplica{})
		}
		id, n := gatherReplica(copies)
		lazy := scratch.replicas[i]
		lazy.reset(s, copies[:n], readMint, readMaxt)
		d.Replicas = append(d.Replicas, dedup.Replica{ID: id, Samples: lazy})
		copies = copies[n:]
	}
	return d, nil
}

func hasOneReplica(copies []source.Copy) bool {
	id := copies[0].Table.HAReplica(copies[0].Row)
	for _, c := range copies[1:] {
		if c.Table.HAReplica(c.Row) != id {
			return false
		}
	}
	return true
}

// gatherReplica moves the n copies of one HA replica to the front, and keeps the order otherwise.
func gatherReplica(copies []source.Copy) (id string, n int) {
	id = copies[0].Table.HAReplica(copies[0].Row)
	n = 1
	for i := 1; i < len(copies); i++ {
		if c := copies[i]; c.Table.HAReplica(c.Row) == id {
			copy(copies[n+1:], copies[n:i])
			copies[n] = c
			n++
		}
	}
	return id, n
}

// mergedCopies holds the memory of a result of mergeCopies.
type mergedCopies struct {
	local  source.Stored // See localCopy.
	series replicas.Series
	chunks []replicas.Chunk
	rules  *Rules
	named  source.Copy // Any of the copies, for its labels.
}

// ObserveTie implements replicas.TieObserver.
func (m *mergedCopies) ObserveTie(t int64) {
	isInMargin := t < m.rules.Start || t > m.rules.End // See Rules.ReadRange.
	if isInMargin || m.rules.OnTie == nil {
		return
	}
	table, row := m.named.Table, m.named.Row
	m.rules.OnTie(stream.Labels{Name: table.Get(row, model.MetricNameLabel), Table: table, Row: row}, t)
}

// localCopy returns the index of the only copy that is not in the bucket, if that is in this process, or else -1.
// Such a copy is decoded where it lies. Those of several ingesters are loaded, to decode identical chunks only once.
func localCopy(copies []source.Copy) int {
	local := -1
	for i := range copies {
		if Columns(copies[i]) != nil {
			continue
		}
		if local >= 0 || source.DecoderOf(copies[i].Table) == nil {
			return -1
		}
		local = i
	}
	return local
}

// mergedSamples is a result of mergeCopies.
type mergedSamples interface {
	chunkenc.Iterable
	samples.Reader
}

// mergeCopies merges the unmasked samples in [mint, maxt] that the sources have of one HA replica.
func (s *Set) mergeCopies(dst *mergedCopies, copies []source.Copy, mint, maxt int64) (_ mergedSamples, err error) {
	local := localCopy(copies)
	if local >= 0 {
		dst.local.Reset(copies[local], mint, maxt)
		if len(copies) == 1 && len(s.deleted(copies[local])) == 0 {
			return &dst.local, nil
		}
	}
	chunks := slices.Grow(dst.chunks[:0], 2*len(copies))
	for i, c := range copies {
		start := len(chunks)
		if i == local {
			chunks = dst.local.AppendChunk(chunks)
		} else if chunks, err = c.Table.AppendChunks(chunks, c.Ref, mint, maxt); err != nil {
			return nil, err
		}
		source.Mask(chunks[start:], s.deleted(c))
	}
	dst.chunks = chunks
	dst.rules = &s.Rules
	dst.named = copies[0]
	dst.series.Reset(chunks, mint, maxt)
	dst.series.Unconfirmed = s.Summary.Unconfirmed
	dst.series.Ties = dst
	return &dst.series, nil
}

// deleted returns the time ranges that tombstones mask in a copy.
func (s *Set) deleted(c source.Copy) (ranges []block.TimeRange) {
	tombstones := s.Tombstones
	if columns := Columns(c); columns != nil {
		if !columns.Masked() { // Spares loading the labels.
			return nil
		}
		tombstones = columns.Range().Tombstones()
	}
	for _, t := range tombstones {
		if t.Matches(func(name string) string { return c.Table.Get(c.Row, name) }) {
			ranges = append(ranges, t.TimeRange())
		}
	}
	return ranges
}

// IsDeleted reports whether tombstones mask all raw samples of a series in the query's time range.
func (s *Set) IsDeleted(copies []source.Copy) (bool, error) {
	for _, c := range copies {
		if IsDownsampled(c) || len(s.deleted(c)) == 0 {
			return false, nil
		}
		unmasked, err := s.mergeCopies(&mergedCopies{}, []source.Copy{c}, s.Start, s.End)
		if err != nil {
			return false, err
		}
		if it := unmasked.Iterator(nil); it.Next() != chunkenc.ValNone || it.Err() != nil {
			return false, it.Err()
		}
	}
	return true, nil
}

// deduplicated skips the hours that a query does not need.
type deduplicated struct{ dedup.Series }

// minSkippedTime is the shortest time, in ms, that is worth skipping in HA replicas. Deduplication reads whole hours,
// so even a short span usually takes two.
const minSkippedTime = 3 * 60 * 60 * 1000

func (d *deduplicated) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	needed := dst.Needed.IfApartBy(minSkippedTime)
	for first, last := range needed.Within(max(mint, d.MinTime), min(maxt, d.MaxTime)) {
		if err := d.Series.AppendFloats(dst, first, last, limit); err != nil {
			return err
		}
	}
	return nil
}

// lazyReplica loads an HA replica on demand, because deduplication usually needs little or nothing of all but the
// first. It implements samples.Reader and dedup.Pacer.
type lazyReplica struct {
	set        *Set
	copies     []source.Copy
	mint, maxt int64

	// What Pace needs.
	isPaced  bool            // All copies are in the bucket, but for at most one that is local and not masked.
	local    source.Ref      // That copy.
	decoder  source.Decoder  // Its Decoder, or nil.
	inBucket block.TimeRange // Encloses the other copies.

	// first is the memory for loads, which is reused across series. An iterator may read it until then, because Iterator
	// loads the whole range, after which nothing is loaded again.
	first        mergedCopies
	merged       mergedSamples // Nil until loaded.
	since, until int64         // merged has only the samples in this inclusive range.
}

func (r *lazyReplica) reset(s *Set, copies []source.Copy, mint, maxt int64) {
	r.set, r.copies, r.mint, r.maxt = s, copies, mint, maxt
	r.merged, r.decoder = nil, nil
	r.isPaced = true
	r.inBucket = block.TimeRange{From: math.MaxInt64, To: math.MinInt64}
	for _, c := range copies {
		if columns := Columns(c); columns != nil {
			times := columns.Range().TimeRange
			r.inBucket = block.TimeRange{From: min(r.inBucket.From, times.From), To: max(r.inBucket.To, times.To)}
			continue
		}
		isFirst := r.decoder == nil
		r.local, r.decoder = c.Ref, source.DecoderOf(c.Table)
		r.isPaced = r.isPaced && isFirst && r.decoder != nil && len(s.deleted(c)) == 0
	}
}

// load makes r.merged hold the samples in [since, until]. It loads them again if an earlier call has left any out.
func (r *lazyReplica) load(since, until int64) (err error) {
	since, until = max(since, r.mint), min(until, r.maxt)
	if r.merged != nil && since >= r.since && until <= r.until {
		return nil
	}
	r.since, r.until = since, until
	r.merged, err = r.set.mergeCopies(&r.first, r.copies, since, until)
	return err
}

func (r *lazyReplica) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	if err := r.load(r.mint, r.maxt); err != nil {
		return samples.ErrIterator(err)
	}
	return r.merged.Iterator(it)
}

func (r *lazyReplica) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	// A few samples from the start of a block need none of the ingesters' chunks after it.
	if until, ok := r.blockEndAt(mint); ok && until < maxt && limit != samples.All {
		start := dst.Len()
		if err := r.appendUntil(dst, mint, until, limit); err != nil || dst.Len()-start >= limit {
			return err
		}
		dst.Truncate(start)
	}
	return r.appendUntil(dst, mint, maxt, limit)
}

func (r *lazyReplica) appendUntil(dst *samples.Floats, mint, maxt int64, limit int) error {
	if err := r.load(mint, maxt); err != nil {
		return err
	}
	return r.merged.AppendFloats(dst, mint, maxt, limit)
}

// blockEndAt returns the last timestamp of a block that covers t.
func (r *lazyReplica) blockEndAt(t int64) (_ int64, ok bool) {
	for _, c := range r.copies {
		if columns := Columns(c); columns != nil && columns.Range().Overlaps(block.Inclusive(t, t)) {
			return columns.Range().TimeRange.MaxTime(), true
		}
	}
	return 0, false
}

// HasHistograms returns false if the chunks cannot be loaded. Reading the samples then returns the error.
func (r *lazyReplica) HasHistograms() bool {
	return r.load(r.mint, r.maxt) == nil && r.merged.HasHistograms()
}

// Pace asks the source how regularly the series was scraped, which spares decoding it. A source knows neither
// tombstones nor the other copies, so it must be the only one that can have samples in that time.
func (r *lazyReplica) Pace(mint int64) (_ *dedup.Tail, maxt int64) {
	maxt = r.maxt
	if mint < r.inBucket.To {
		maxt = min(maxt, r.inBucket.From-1)
	}
	switch {
	case !r.isPaced || mint < r.mint || mint > maxt:
		return nil, 0
	case r.decoder == nil:
		return dedup.NoSamples, maxt
	}
	pace, paceMaxt := r.decoder.Pace(r.local, mint)
	return pace, min(maxt, paceMaxt)
}
