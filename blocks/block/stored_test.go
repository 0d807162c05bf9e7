package block_test

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/series"
)

// decode decodes JSON under the name that its hash requires. tag is the part of the name after the date.
func decode(tag, text string) (*block.Manifest, error) {
	hash := sha256.Sum256([]byte(text))
	name := fmt.Sprintf("__varve__/blocks/a/manifests/1970-01-01%s-%x.json", tag, hash[:8])
	return block.DecodeManifest(name, []byte(text))
}

// manifestJSON returns a manifest with the given fields, and a data file for each value of its field "metrics".
func manifestJSON(fields string, metrics ...string) string {
	var files []string
	for _, m := range metrics {
		files = append(files, `{"name":"resolution=raw/data","metrics":`+m+`}`)
	}
	return fmt.Sprintf(`{%s,"from":0,"to":1,"series_table":{"name":"resolution=raw/table"},"data":[%s]}`,
		fields, strings.Join(files, ","))
}

const tenNames = `"metric_names":["a","b","c","d","e","f","g","h","i","j"]`

func TestDecodeManifestReadsAllVersions(t *testing.T) {
	lists := []string{`["a","c"]`, `["j"]`, `["b","h","i"]`, `["a","c"]`}
	bitmaps := []string{`"BQA="`, `"AAI="`, `"ggE="`, `"BQA="`} // 05 00, 00 02, 82 01 and 05 00.
	for _, c := range []struct{ name, tag, json string }{
		{"lists", "", manifestJSON(`"version":1`, lists...)},
		{"disposable lists", "-disposable", manifestJSON(`"version":2,"disposable":true`, lists...)},
		{"bitmaps", "", manifestJSON(`"version":3,`+tenNames, bitmaps...)},
		{"disposable bitmaps", "-disposable", manifestJSON(`"version":3,"disposable":true,`+tenNames, bitmaps...)},
	} {
		t.Run(c.name, func(t *testing.T) {
			m, err := decode(c.tag, c.json)
			require.NoError(t, err)
			require.Equal(t, [][]string{{"a", "c"}, {"j"}, {"b", "h", "i"}, {"a", "c"}}, namesByFile(m.Data))
			require.Equal(t, []string{"a", "b", "c", "h", "i", "j"}, m.MetricNames())
		})
	}
}

func namesByFile(files []block.File) (names [][]string) {
	for _, f := range files {
		names = append(names, f.Metrics.Names())
	}
	return names
}

func TestDecodeManifestRejectsInvalidMetrics(t *testing.T) {
	const current = `"version":3,`
	for _, c := range []struct{ name, json, want string }{
		{"short bitmap", manifestJSON(current+tenNames, `"BQ=="`), "bitmap has 1 bytes, want 2"},
		{"long bitmap", manifestJSON(current+tenNames, `"BQAA"`), "bitmap has 3 bytes, want 2"},
		{"bit beyond the dictionary", manifestJSON(current+tenNames, `"AAQ="`), "more than 10 names"},
		{"no dictionary", manifestJSON(`"version":3`, `"AQ=="`), "want 0"},
		{"unsorted dictionary", manifestJSON(current+`"metric_names":["b","a"]`, `"AQ=="`), "not sorted"},
		{"duplicate name", manifestJSON(current+`"metric_names":["a","a"]`, `"AQ=="`), "duplicates"},
		{"not base64", manifestJSON(current+tenNames, `"?"`), "base64"},
		{"list in version 3", manifestJSON(current+tenNames, `["a","b"]`), "cannot unmarshal"},
		{"bitmap in version 1", manifestJSON(`"version":1,`+tenNames, `"BQA="`), "cannot unmarshal"},
		{
			"bitmap of a day's projection",
			manifestJSON(current + `"days":[{"to":1,"projection":{"name":"resolution=5m/p","metrics":"AQ=="}}]`), "want 0",
		},
		{
			"series of an unknown replacement",
			manifestJSON(current + `"replacements":[{"series_of":"00000000010000000000000000"}]`), "does not precede",
		},
		{"disposable only by content", manifestJSON(current + `"disposable":true`), "disagree"},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, err := decode("", c.json)
			require.ErrorContains(t, err, c.want)
			require.Equal(t, series.Corrupt, series.KindOf(err))
			require.NotErrorIs(t, err, block.ErrUnsupportedVersion)
		})
	}
}

func TestDecodeManifestRefusesUnknownVersions(t *testing.T) {
	for _, c := range []struct{ name, tag, json string }{
		{"newer", "", manifestJSON(`"version":4`)},
		{"newer with other types", "", `{"data":7,"version":4}`},
		{"newer and disposable", "-disposable", manifestJSON(`"version":4,"disposable":true`)},
		{"version of disposable blocks", "", manifestJSON(`"version":2`)},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, err := decode(c.tag, c.json)
			require.ErrorIs(t, err, block.ErrUnsupportedVersion)
			require.ErrorContains(t, err, "upgrade Varve")
		})
	}
}

// A purge or a restore publishes files of other manifests, in whose dictionaries the same bit means another name.
func TestEncodeKeepsMetricsOfReusedFiles(t *testing.T) {
	first, err := decode("", manifestJSON(`"version":3,`+tenNames, `"BQI="`))
	require.NoError(t, err)
	second, err := decode("", manifestJSON(`"version":1`, `["b","z"]`))
	require.NoError(t, err)
	projection := block.File{Name: "resolution=5m/projection", Metrics: block.NewMetricSet("only_projected", "a")}

	m := *second
	m.Data = slices.Concat(first.Data, second.Data)
	m.Shards = []block.Shard{{SeriesTable: m.SeriesTable, Projection: projection}}
	m.Days = []*block.Manifest{{To: 1, Shard: block.Shard{Projection: projection}}}
	data, err := m.Encode("a")
	require.NoError(t, err)
	decoded, err := block.DecodeManifest(m.Name(), data)
	require.NoError(t, err)

	for name, m := range map[string]*block.Manifest{"original": &m, "decoded": decoded} {
		require.Equal(t, [][]string{{"a", "c", "j"}, {"b", "z"}}, namesByFile(m.Data), name)
		require.Equal(t, []string{"a", "b", "c", "j", "z"}, m.MetricNames(), name)
		require.Equal(t, []string{"a", "only_projected"}, m.Shards[0].Projection.Metrics.Names(), name)
		require.Equal(t, []string{"a", "only_projected"}, m.Days[0].Projection.Metrics.Names(), name)
	}
}

func TestEncodeWritesVersion3(t *testing.T) {
	for _, c := range []struct{ name, tag, fields string }{
		{"copy of version 1", "", `"version":1`},
		{"copy of version 2", "-disposable", `"version":2,"disposable":true`},
	} {
		t.Run(c.name, func(t *testing.T) {
			m, err := decode(c.tag, manifestJSON(c.fields, `["a","c"]`, `["b","c"]`))
			require.NoError(t, err)
			data, err := m.Encode("a")
			require.NoError(t, err)
			var stored struct {
				Version     int
				MetricNames []string `json:"metric_names"`
				Data        []struct{ Metrics string }
			}
			require.NoError(t, json.Unmarshal(data, &stored))
			require.Equal(t, 3, stored.Version)
			require.Equal(t, []string{"a", "b", "c"}, stored.MetricNames)
			require.Equal(t, []struct{ Metrics string }{{"BQ=="}, {"Bg=="}}, stored.Data)
			require.Equal(t, c.tag != "", block.IsDisposable(m.Name()))
		})
	}
}

func TestEncodeStoresEqualSelectorsOnce(t *testing.T) {
	lists := [][]string{{`{a="1"}`, `{b="2"}`}, {`{a="1"}`}, {`{a="1"}`, `{b="2"}`}, {`{a="1",b="2"}`}, {`{a="1"}`}}
	m, err := decode("", manifestJSON(`"version":1`))
	require.NoError(t, err)
	for i, list := range lists {
		r := &block.Replacement{ID: ulid.MustNew(uint64(1+i), nil), To: 1}
		for _, text := range list {
			r.Series = append(r.Series, selector(t, text))
		}
		m.Replacements = append(m.Replacements, r)
	}
	data, err := m.Encode("a")
	require.NoError(t, err)
	require.Equal(t, 2, strings.Count(string(data), `"series_of"`))
	require.Equal(t, 3, strings.Count(string(data), `"series":[`))

	decoded, err := block.DecodeManifest(m.Name(), data)
	require.NoError(t, err)
	require.Len(t, decoded.Replacements, len(lists))
	for i, list := range lists {
		require.Equal(t, list, m.Replacements[i].Tombstone().Stored().Series)
		require.Equal(t, list, decoded.Replacements[i].Tombstone().Stored().Series)
	}
}

func TestEncodeRejectsNameThatJSONCannotHold(t *testing.T) {
	m := &block.Manifest{To: 1, Data: []block.File{{Metrics: block.NewMetricSet("a\xfe", "a\xff")}}}
	_, err := m.Encode("a")
	require.ErrorContains(t, err, "not valid UTF-8")
}

// siteDay describes a day like those of a whole site, which has 784 metrics.
type siteDay struct {
	shards, replacements int
	downsampled          bool
}

// encode returns the name and JSON of a manifest. No two of its files have the same metrics.
func (d siteDay) encode(t testing.TB, day int) (string, []byte) {
	const metrics, filesPerShard = 784, 18
	m := &block.Manifest{Version: block.Version, From: int64(day) * 86_400_000, To: int64(day+1) * 86_400_000}
	names := make([]string, metrics)
	for i := range names {
		names[i] = fmt.Sprintf("node_subsystem_measurement_%03d_total", i)
	}
	for i := range 150 {
		m.Labels = append(m.Labels, fmt.Sprintf("label_name_%03d", i))
	}
	file := func(n int) block.File {
		const name = "resolution=raw/samples/type=fixed16.2/period=2026-12-20/%032x.abcdefghijkl.parquet"
		return block.File{Name: fmt.Sprintf(name, n), Bytes: 1 << 20, MetadataChecksum: 1 << 31, FooterBytes: 1 << 12}
	}
	for s := range d.shards {
		shard := block.Shard{SeriesTable: file(s)}
		if !d.downsampled {
			shard.LargeMetrics = map[string]int64{}
			for _, name := range names[:40] {
				shard.LargeMetrics[name] = 1 << 20
			}
		}
		m.Shards = append(m.Shards, shard)
		for f := range filesPerShard {
			var inFile []string
			for i := f; i < metrics; i += filesPerShard {
				inFile = append(inFile, names[i], names[(i+s)%metrics])
			}
			data := file(s*filesPerShard + f)
			data.Shard = s
			data.Metrics = block.NewMetricSet(inFile...)
			m.Data = append(m.Data, data)
		}
	}
	if d.downsampled {
		m.Resolution = 300_000
		m.Kinds = map[string]block.AggregateKind{}
		for _, name := range names[:metrics/2] {
			m.Kinds[name] = block.KindCounter
		}
	}
	var replaced []block.Selector
	for i := range 28 { // As in a correction of the GPU model.
		replaced = append(replaced, selector(t, fmt.Sprintf(`{__name__=~"varve:%d.+"}`, i)))
	}
	for i := range d.replacements {
		from := m.From + int64(i)*300_000
		r := &block.Replacement{ID: ulid.MustNew(uint64(from), nil), From: from, To: from + 300_000}
		r.Series = replaced
		m.Replacements = append(m.Replacements, r)
		m.Sources = append(m.Sources, r.ID)
	}
	data, err := m.Encode("a")
	require.NoError(t, err)
	return m.Name(), data
}

func liveHeap() int64 {
	for range 3 { // Pools and the tables of shared values release their entries a cycle later.
		runtime.GC()
	}
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

func TestMemorySize(t *testing.T) {
	for _, c := range []struct {
		name   string
		day    siteDay
		maxKiB int64 // Of heap for each manifest.
	}{
		{"raw", siteDay{shards: 8}, 80},
		{"downsampled", siteDay{shards: 8, downsampled: true}, 80},
		{"64 shards", siteDay{shards: 64}, 550},
		{"replacements", siteDay{shards: 8, replacements: 288}, 150},
	} {
		t.Run(c.name, func(t *testing.T) {
			name, data := c.day.encode(t, 0)
			manifests := make([]*block.Manifest, 20)
			var before, estimate int64
			for i := range manifests {
				m, err := block.DecodeManifest(name, data)
				require.NoError(t, err)
				manifests[i] = m
				heap := liveHeap() // The tables must keep their entries through collections.
				if i == 0 {
					before = heap // Only the first manifest pays for what is shared.
				}
				estimate = m.MemorySize()
			}
			actual := (liveHeap() - before) / int64(len(manifests)-1)
			runtime.KeepAlive(manifests)
			runtime.KeepAlive(data)

			t.Logf("%d bytes of JSON, %d of heap, estimated as %d", len(data), actual, estimate)
			require.Less(t, actual, c.maxKiB<<10)
			require.Greater(t, float64(estimate), 0.9*float64(actual))
			require.Less(t, float64(estimate), 1.6*float64(actual))
		})
	}
}

func TestMemorySizeOfDayIsThatOfItsMonth(t *testing.T) {
	const days = `"days":[{"from":0,"to":1},{"from":1,"to":2,"omitted":["a"]}]`
	month, err := decode("-1h-month", manifestJSON(`"version":1,`+days, `["a"]`))
	require.NoError(t, err)
	daily, err := decode("-1h-month", manifestJSON(`"version":1`, `["a"]`))
	require.NoError(t, err)
	require.Equal(t, month.MemorySize(), month.SplitDays()[1].MemorySize())
	require.Greater(t, month.MemorySize(), daily.MemorySize())
}

// Tenants choose their names and selectors, so a table that kept them all would be a leak.
func TestSharedValuesAreReleased(t *testing.T) {
	const count, size = 100, 20_000
	before := liveHeap()
	for i := range count {
		long := fmt.Sprint(strings.Repeat("x", size), i)
		fields := fmt.Sprintf(`"version":1,"labels":[%q],"replacements":[{"series":["{a='%s'}"]}]`, long, long)
		_, err := decode("", manifestJSON(fields, `["`+long+`"]`))
		require.NoError(t, err)
	}
	// Each table would keep at least count*size bytes. Entries are removed in the background.
	require.Eventually(t, func() bool { return liveHeap()-before < count*size/2 }, time.Minute, time.Millisecond)
}

// BenchmarkDecodeManifest decodes a day of 8 shards. A year has about 740 such manifests.
func BenchmarkDecodeManifest(b *testing.B) {
	name, data := siteDay{shards: 8, downsampled: true}.encode(b, 0)
	resident, err := block.DecodeManifest(name, data)
	require.NoError(b, err)
	for b.Loop() {
		_, err = block.DecodeManifest(name, data)
	}
	require.NoError(b, err)
	runtime.KeepAlive(resident)
}
