package main

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/klauspost/compress/gzip"
	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/tenant"
)

const (
	commitsPerDay = 91
	// uploadsPerRange is the number of ingesters that upload each two-hour range, each of which is a source.
	uploadsPerRange = 3
	// checkpointInterval is that of blocks/catalog.
	checkpointInterval = 50
)

// repeatedHistory is a tenant's blocks and catalog, made by repeating a seed. Only its manifests are stored. Its other
// objects are made when they are read; see read.
type repeatedHistory struct {
	Version       catalog.Version // After the last commit.
	Objects       []string        // The sorted names of all objects.
	Manifests     int
	ManifestBytes int64

	dir         string
	seed        *seed
	corrections int               // For each day.
	seedFiles   map[string]string // Paths, by content hash.
}

// openHistory returns the history in dir, which it creates if necessary.
func openHistory(ctx context.Context, s *seed, dir string, days, corrections int) (*repeatedHistory, error) {
	h := &repeatedHistory{dir: dir, seed: s, corrections: corrections, seedFiles: map[string]string{}}
	err := filepath.WalkDir(bucketDir(s.dir), func(file string, _ os.DirEntry, err error) error {
		if _, ok := block.UploadID(file); ok {
			h.seedFiles[contentHash(file)] = file
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return h, loadOrCreate(filepath.Join(dir, "history.json"), h, func() error { return h.create(ctx, days) })
}

// contentHash returns the start of the base name of a block's file.
func contentHash(file string) string {
	hash, _, _ := strings.Cut(path.Base(file), ".")
	return hash
}

func (h *repeatedHistory) create(ctx context.Context, days int) error {
	slog.Info("repeating the seed", "days", days, "corrections", h.corrections)
	bkt, err := bucket.OpenDir(bucketDir(h.seed.dir))
	if err != nil {
		return err
	}
	v, err := catalog.New(bkt).Read(ctx, tenant.Default)
	if err != nil {
		return err
	}
	copies := planCopies(v.Blocks, days)
	var mu sync.Mutex
	err = inParallel(ctx, len(copies), func(i int) error {
		name, data, err := h.render(copies[i])
		if err != nil {
			return fmt.Errorf("repeat %s: %w", copies[i].original.Manifest, err)
		}
		files := fileName.FindAll(data, -1)
		if err := os.WriteFile(filepath.Join(h.dir, path.Base(name)), data, 0o666); err != nil {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		h.add(copies[i], name, files)
		h.ManifestBytes += int64(len(data))
		return nil
	})
	if err != nil {
		return err
	}

	h.Version.Number = int64(days) * commitsPerDay
	h.Version.ID = commitID(h.Version.Number)
	h.Version.Settings = v.Settings
	h.Version.Settings.Since = 1
	h.Version.Settings.Window = catalog.DefaultUndoWindow
	slices.SortFunc(h.Version.Blocks, func(a, b catalog.Ref) int {
		return cmp.Or(cmp.Compare(a.From, b.From), cmp.Compare(a.Manifest, b.Manifest))
	})
	for n := range h.Version.Number {
		h.Objects = append(h.Objects, catalog.CommitName(tenant.Default, n+1))
	}
	slices.Sort(h.Objects)
	h.Objects = slices.Compact(h.Objects)
	return nil
}

// add records a manifest, its backup and its files.
func (h *repeatedHistory) add(c blockCopy, manifest string, files [][]byte) {
	prefix := block.TenantPrefix(tenant.Default)
	h.Manifests++
	h.Objects = append(h.Objects, manifest, path.Join(prefix, "backup", strings.TrimPrefix(manifest, prefix))+".gz")
	for _, file := range files {
		h.Objects = append(h.Objects, path.Join(prefix, string(file)))
	}
	for _, part := range c.parts {
		ref := catalog.Ref{Manifest: manifest, From: part.From, To: part.To, Resolution: c.original.Resolution}
		h.Version.Blocks = append(h.Version.Blocks, ref)
	}
}

// blockCopy is a block of the seed, moved to another time range.
type blockCopy struct {
	original catalog.Ref
	block.TimeRange
	parts []block.TimeRange // The days of a monthly block, or else only TimeRange.
}

// planCopies returns the blocks that a compactor has left of today and of the given number of days before it.
func planCopies(seedBlocks []catalog.Ref, days int) (copies []blockCopy) {
	// repeat adds copies of those blocks that the seed has in one range and that are selected.
	repeat := func(from block.TimeRange, selected func(catalog.Ref) bool, to block.TimeRange, parts ...block.TimeRange) {
		for _, ref := range seedBlocks {
			if ref.TimeRange() == from && selected(ref) {
				copies = append(copies, blockCopy{original: ref, TimeRange: to, parts: parts})
			}
		}
	}
	hourly := func(ref catalog.Ref) bool { return ref.Resolution == time.Hour.Milliseconds() }
	finer := func(ref catalog.Ref) bool { return !hourly(ref) }

	seed := newSeedRanges()
	repeat(seed.newest, finer, seed.newest, seed.newest)
	for tr := seed.settled; tr.From >= dayBefore(0).From; tr = block.UTCDays.Base(tr.From - 1) {
		repeat(seed.settled, finer, tr, tr)
	}

	pastMonths := map[block.TimeRange][]block.TimeRange{}
	for daysAgo := days; daysAgo > 0; daysAgo-- {
		day := dayBefore(daysAgo)
		if present().Sub(time.UnixMilli(day.To)) > rawRetention {
			repeat(seed.old, finer, day, day)
		} else {
			repeat(seed.yesterday, finer, day, day)
		}
		if month := block.MonthRange(day.From); month.To <= present().UnixMilli() {
			pastMonths[month] = append(pastMonths[month], day)
		} else {
			repeat(seed.yesterday, hourly, day, day)
		}
	}
	for month, days := range pastMonths {
		repeat(seed.old, hourly, month, days...)
	}
	return copies
}

var (
	fileName = regexp.MustCompile(block.FileDirPrefix + `[^"]+`)
	// filePeriod matches what makes the name of a file unique, around the hash of its content.
	filePeriod = regexp.MustCompile(`period=[\d-]+/([0-9a-f]{32})\.\w+\.`)
	// manifestTags finds "-1h-month" in "2025-04-01-1h-month-5f0c2a91d7e3b684.json".
	manifestTags = regexp.MustCompile(`^[\d-]{10}(?:T[\d.-]{12})?(.*)-[0-9a-f]{16}\.json$`)
)

// fields is a JSON object, of which the harness interprets only the fields that depend on time.
type fields map[string]any

// update replaces a field, unless f lacks it.
func (f fields) update(key string, value any) {
	if _, ok := f[key]; ok {
		f[key] = value
	}
}

// objects returns the elements of a field that is a list of objects.
func (f fields) objects(key string) (list []fields) {
	elements, _ := f[key].([]any)
	for _, element := range elements {
		object, _ := element.(map[string]any)
		list = append(list, object)
	}
	return list
}

// render returns the name and the content of the manifest of c.
func (h *repeatedHistory) render(c blockCopy) (name string, data []byte, err error) {
	original, err := os.ReadFile(filepath.Join(bucketDir(h.seed.dir), c.original.Manifest))
	if err != nil {
		return "", nil, err
	}
	start := time.UnixMilli(c.From).UTC()
	period := start.Format(time.DateOnly)
	if c.TimeRange == block.MonthRange(c.From) {
		period = start.Format("2006-01")
	}
	uploadID := start.Format("200601021504")
	original = filePeriod.ReplaceAll(original, []byte("period="+period+"/${1}."+uploadID+"."))

	var m fields
	decoder := json.NewDecoder(bytes.NewReader(original))
	decoder.UseNumber()
	if err := decoder.Decode(&m); err != nil {
		return "", nil, err
	}
	h.move(m, c)
	if data, err = json.Marshal(m); err != nil {
		return "", nil, err
	}

	prefix := start.Format("2006-01-02T15-04-05.000")
	if c.From == block.UTCDays.Day(c.From).From {
		prefix = start.Format(time.DateOnly)
	}
	dir, base := path.Split(c.original.Manifest)
	hash := sha256.Sum256(data)
	return fmt.Sprintf("%s%s%s-%x.json", dir, prefix, manifestTags.ReplaceAllString(base, "$1"), hash[:8]), data, nil
}

// move turns the manifest of c.original into that of c.
func (h *repeatedHistory) move(m fields, c blockCopy) {
	m["after"] = block.CommitRef{Number: 1, ID: commitID(1)}
	h.setRange(m, c.TimeRange)
	if days := m.objects("days"); len(days) > 0 {
		var moved []fields
		for _, tr := range c.parts {
			day := maps.Clone(days[0])
			h.setRange(day, tr)
			moved = append(moved, day)
		}
		m["days"] = moved
	}
	if c.original.Resolution == 0 { // The seed has too few samples for any metric to be large.
		for _, shard := range append(m.objects("shards"), m) {
			shard["large_metrics"] = h.seed.LargeMetrics
		}
	}
}

// setRange gives a manifest, or a day of a monthly one, a time range with the uploads and corrections in it.
func (h *repeatedHistory) setRange(m fields, tr block.TimeRange) {
	m["from"] = tr.From
	m["to"] = tr.To
	m.update("sources", h.sources(tr))
	m.update("opening_sources", h.sources(block.UTCDays.Base(tr.From)))
	m.update("next_sources", h.sources(block.UTCDays.Base(tr.To)))

	if seeded := m.objects("replacements"); len(seeded) > 0 {
		var replacements []fields
		for _, r := range h.correctionsIn(tr) {
			entry := fields{"id": r.ID, "from": r.From, "to": r.To}
			if _, isVersion3 := m["metric_names"]; isVersion3 && len(replacements) > 0 {
				entry["series_of"] = replacements[0]["id"]
			} else {
				entry["series"] = seeded[0]["series"]
			}
			replacements = append(replacements, entry)
		}
		m["replacements"] = replacements
	}
}

// correctionsIn returns the replacements of the corrections in tr, without selectors. Each covers the time until the
// next one.
func (h *repeatedHistory) correctionsIn(tr block.TimeRange) (list []block.Replacement) {
	if h.corrections == 0 {
		return nil
	}
	length := dayLength.Milliseconds() / int64(h.corrections)
	for from := tr.From; from < tr.To; from += length {
		list = append(list, block.Replacement{ID: madeUpID(from, 0), From: from, To: from + length})
	}
	return list
}

// sources returns the sorted sources of the samples in tr. A correction has two; see ruler's backfill.publish.
func (h *repeatedHistory) sources(tr block.TimeRange) (ids []ulid.ULID) {
	for _, r := range h.correctionsIn(tr) {
		ids = append(ids, r.ID, madeUpID(r.From, 1))
	}
	for from := tr.From; from < tr.To; from += ingesterBlockDuration.Milliseconds() {
		for i := range int64(uploadsPerRange) {
			ids = append(ids, madeUpID(from, 2+i))
		}
	}
	slices.SortFunc(ids, ulid.ULID.Compare)
	return ids
}

// madeUpID returns the nth ID that was created at a time in Unix milliseconds.
func madeUpID(t, n int64) ulid.ULID {
	entropy := sha256.Sum256(binary.AppendVarint(binary.AppendVarint(nil, t), n))
	return ulid.MustNew(uint64(t), bytes.NewReader(entropy[:]))
}

func commitID(number int64) ulid.ULID {
	if number == 0 {
		return ulid.ULID{}
	}
	return madeUpID(0, number)
}

func (h *repeatedHistory) has(object string) bool {
	_, ok := slices.BinarySearch(h.Objects, object)
	return ok
}

// read returns the content of one of h.Objects. A block's file is that of the seed, with the seed's timestamps.
func (h *repeatedHistory) read(object string) ([]byte, error) {
	if block.IsManifest(object) {
		return os.ReadFile(filepath.Join(h.dir, path.Base(object)))
	}
	if manifest, ok := catalog.BackupOf(tenant.Default, object); ok {
		return gzipped(h.read(manifest))
	}
	if _, ok := block.UploadID(object); ok {
		return os.ReadFile(h.seedFiles[contentHash(object)])
	}
	number, err := strconv.ParseInt(strings.TrimSuffix(path.Base(object), ".json.gz"), 10, 64)
	if err != nil {
		return nil, err
	}
	return gzipped(json.Marshal(h.commit(number)))
}

// commit returns a commit of the log. None changes anything, because every checkpoint already has the last version.
func (h *repeatedHistory) commit(number int64) catalog.Commit {
	age := time.Duration(h.Version.Number-number) * (dayLength / commitsPerDay)
	c := catalog.Commit{
		Format: 1, Number: number, ID: commitID(number), Parent: commitID(number - 1), Time: present().Add(-age),
		Writer: "benchmark", Kind: catalog.KindCleanup, Reason: "time has passed",
	}
	if number%checkpointInterval == 0 {
		c.Base = &catalog.Version{Number: number - 1, ID: c.Parent, Blocks: h.Version.Blocks, Settings: h.Version.Settings}
	}
	return c
}

func gzipped(data []byte, err error) ([]byte, error) {
	if err != nil {
		return nil, err
	}
	var buf bytes.Buffer
	w := gzip.NewWriter(&buf)
	_, err = w.Write(data)
	err = errors.Join(err, w.Close())
	return buf.Bytes(), err
}
