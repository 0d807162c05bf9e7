package block

import (
	"cmp"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"
	"unique"

	"github.com/varvedb/varve/pkg/series"
)

// The versions of a manifest. A block may be the only copy of its data, so future releases must continue to read them.
const (
	// Version identifies the block format that this release writes, including the rules for merging replicas and
	// deduplicating HA replicas.
	Version = dictionaryVersion

	// listVersion lists the names of the metrics in each file's entry.
	listVersion = 1
	// disposableListVersion is listVersion for disposable blocks. A release that does not know them must refuse them,
	// or it would take them for received samples.
	disposableListVersion = 2
	// dictionaryVersion lists the names once, and has a bitmap in each file's entry. It is for all kinds of blocks.
	dictionaryVersion = 3
)

// StoredManifest is a Manifest as the bucket holds it. Use Manifest.Encode and DecodeManifest to convert.
type StoredManifest struct {
	*Manifest
	// Dictionary has the sorted names that the bitmaps of all files refer to.
	Dictionary []string `json:"metric_names,omitempty"`
	// Replacements takes the place of Manifest.Replacements.
	Replacements []*StoredReplacement `json:"replacements,omitempty"`
}

// MarshalJSON implements json.Marshaler. Outside a StoredManifest there is no dictionary, so a set is a list of names.
func (s *MetricSet) MarshalJSON() ([]byte, error) {
	if s.json != "" {
		return []byte(s.json), nil
	}
	return json.Marshal(s.Names())
}

// UnmarshalJSON implements json.Unmarshaler. It only keeps the JSON, whose meaning depends on the rest of the manifest.
// The set is unusable until DecodeManifest has replaced it.
func (s *MetricSet) UnmarshalJSON(data []byte) error {
	s.json = string(data)
	return nil
}

// fileEntries returns all file entries in the manifest's JSON, including those that are empty or have no effect.
func (m *Manifest) fileEntries() []*File {
	files := []*File{&m.SeriesTable, &m.Projection}
	for i := range m.Shards {
		files = append(files, &m.Shards[i].SeriesTable, &m.Shards[i].Projection)
	}
	for i := range m.Data {
		files = append(files, &m.Data[i])
	}
	for _, day := range m.Days {
		files = append(files, day.fileEntries()...)
	}
	return files
}

// JSON returns the manifest as the bucket would hold it.
func (m *Manifest) JSON() ([]byte, error) {
	stored := StoredManifest{Manifest: m.withOwnFileEntries()}
	stored.Version = m.versionToWrite()
	stored.Replacements = encodeReplacements(m.Replacements)

	// Files may come from other manifests, or may have lost metrics in a view, so the dictionary is always made anew.
	entries := slices.DeleteFunc(stored.fileEntries(), func(f *File) bool { return f.Metrics == nil })
	var files []File
	for _, f := range entries {
		files = append(files, *f)
	}
	stored.Dictionary = metricsOf(files).Names()
	for _, name := range stored.Dictionary {
		if !utf8.ValidString(name) { // JSON would hold another name, and the dictionary might no longer be sorted.
			return nil, series.Errorf(series.Invalid, "metric name %.200q is not valid UTF-8", name)
		}
	}
	for _, f := range entries {
		bitmap := bitmapOf(f.Metrics.All(), stored.Dictionary)
		f.Metrics = &MetricSet{json: `"` + base64.StdEncoding.EncodeToString(bitmap) + `"`}
	}
	return json.Marshal(stored)
}

// withOwnFileEntries returns a copy of m whose fileEntries can be modified.
func (m *Manifest) withOwnFileEntries() *Manifest {
	clone := *m
	clone.Shards = slices.Clone(m.Shards)
	clone.Data = slices.Clone(m.Data)
	clone.Days = slices.Clone(m.Days)
	for i, day := range m.Days {
		clone.Days[i] = day.withOwnFileEntries()
	}
	return &clone
}

// versionToWrite ignores the older version of a manifest that m may be a copy of. Only tests ask for a newer one.
func (m *Manifest) versionToWrite() int { return max(m.Version, Version) }

// decode parses data into m, whose name must be set, and validates the result.
func (m *Manifest) decode(data []byte) error {
	older := listVersion
	if IsDisposable(m.name) {
		older = disposableListVersion
	}

	stored := StoredManifest{Manifest: m}
	parseErr := json.Unmarshal(data, &stored)
	if parseErr != nil {
		// In another version, fields may have different types. Read the version alone, to tell that from corruption.
		var header struct{ Version int }
		_ = json.Unmarshal(data, &header)
		m.Version = cmp.Or(header.Version, Version)
	}
	if m.Version != older && m.Version != dictionaryVersion {
		return fmt.Errorf("%w %d: this release reads versions %d and %d, upgrade Varve",
			ErrUnsupportedVersion, m.Version, older, dictionaryVersion)
	}
	if parseErr != nil {
		return parseErr
	}
	if err := stored.decodeReplacements(); err != nil {
		return err
	}
	if err := m.validate(); err != nil {
		return err
	}
	if err := stored.decodeMetricSets(); err != nil {
		return err
	}
	m.shrink()
	return nil
}

// decodeMetricSets replaces the JSON in each file's Metrics with a set. Files with the same JSON share one, as those
// of different shards usually can.
func (m StoredManifest) decodeMetricSets() error {
	files := slices.DeleteFunc(m.fileEntries(), func(f *File) bool { return f.Metrics == nil })
	sets := map[string]*MetricSet{} // By JSON.
	for _, f := range files {
		sets[f.Metrics.json] = nil
	}

	var err error
	if m.Version == dictionaryVersion {
		err = decodeBitmaps(sets, m.Dictionary)
	} else {
		err = decodeLists(sets)
	}
	if err != nil {
		return fmt.Errorf("metrics of a file: %w", err)
	}
	for _, f := range files {
		f.Metrics = sets[f.Metrics.json]
	}
	return nil
}

// decodeBitmaps sets the value for each key of sets, which is the JSON of a bitmap over the names.
func decodeBitmaps(sets map[string]*MetricSet, names []string) error {
	for i := 1; i < len(names); i++ {
		if names[i-1] >= names[i] {
			return errors.New("metric_names is not sorted, or has duplicates")
		}
	}
	d := newDictionary(names)
	size := len(newBitmap(len(names)))
	for text := range sets {
		var bitmap []byte
		if err := json.Unmarshal([]byte(text), &bitmap); err != nil {
			return err
		}
		if len(bitmap) != size {
			return fmt.Errorf("bitmap has %d bytes, want %d for %d names", len(bitmap), size, len(names))
		}
		if usedBits := len(names) % 8; usedBits > 0 && bitmap[size-1]>>usedBits != 0 {
			return fmt.Errorf("bitmap refers to more than %d names", len(names))
		}
		sets[text] = d.subset(bitmap)
	}
	return nil
}

// decodeLists is like decodeBitmaps for lists of names.
func decodeLists(sets map[string]*MetricSet) error {
	lists := map[string][]string{}
	distinct := map[string]bool{}
	for text := range sets {
		var list []string
		if err := json.Unmarshal([]byte(text), &list); err != nil {
			return err
		}
		lists[text] = list
		for _, name := range list {
			distinct[name] = true
		}
	}
	names := slices.Sorted(maps.Keys(distinct))
	d := newDictionary(names)
	for text, list := range lists {
		sets[text] = d.subset(bitmapOf(slices.Values(list), names))
	}
	return nil
}

// shrink reduces the memory of a decoded manifest, which a compactor keeps for as long as the block exists. It shares
// the strings that other manifests have too, and drops the spare capacity that package json leaves in slices.
func (m *Manifest) shrink() {
	m.Sources = slices.Clone(m.Sources)
	m.OpeningSources = slices.Clone(m.OpeningSources)
	m.NextSources = slices.Clone(m.NextSources)
	m.Shards = slices.Clone(m.Shards)
	m.Data = slices.Clone(m.Data)
	m.Replacements = slices.Clone(m.Replacements)
	for _, r := range m.Replacements {
		r.tombstone = r.Tombstone()
	}

	m.Labels = shareLabelNames(m.Labels)
	m.Omitted = shareMetricNames(m.Omitted)
	m.Kinds = shareMetricKeys(m.Kinds)
	for metric, kind := range m.Kinds {
		m.Kinds[metric] = shareConstant(kind, KindRounded, KindCounter, KindHistogram)
	}
	m.Shard.shrink()
	for i := range m.Shards {
		m.Shards[i].shrink()
	}
	for i, f := range m.Data {
		m.Data[i].RowType = shareConstant(f.RowType, AggregateRows, BoundaryRows, DistributionRows, HistogramRows)
	}
	for _, day := range m.Days {
		day.shrink()
	}
}

func (s *Shard) shrink() {
	s.LargeMetrics = shareMetricKeys(s.LargeMetrics)
	s.MixedMetrics = shareMetricNames(s.MixedMetrics)
}

// shareMetricName returns the copy of a name that dictionaries use. It may drop the handle, because the dictionary of
// the manifest has one that keeps the entry alive.
func shareMetricName(name string) string { return unique.Make(name).Value() }

func shareMetricNames(names []string) []string {
	shared := slices.Clone(names)
	for i, name := range names {
		shared[i] = shareMetricName(name)
	}
	return shared
}

func shareMetricKeys[V any](byMetric map[string]V) map[string]V {
	if byMetric == nil {
		return nil
	}
	shared := make(map[string]V, len(byMetric))
	for name, v := range byMetric {
		shared[shareMetricName(name)] = v
	}
	return shared
}

func shareLabelNames(names []string) []string {
	key := strings.Join(names, "\xff") // Decoded strings are valid UTF-8, so none contains this byte.
	if shared := sharedLabelNames.get(key); len(shared) > 0 && len(names) > 0 {
		return shared
	}
	return sharedLabelNames.put(key, names)
}

func shareConstant[T ~string](s T, constants ...T) T {
	if i := slices.Index(constants, s); i >= 0 {
		return constants[i]
	}
	return s
}
