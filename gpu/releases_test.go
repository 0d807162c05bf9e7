package gpu_test

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/outofrange"
)

// Each file in testdata/releases has pages in the shape of one release of an exporter. Its README has the format.

const releasesDir, lastPageMinute = "testdata/releases", 20

var dcgmAliases = alias.NewTable(alias.DCGM())

// page holds the samples of a scrape, by metric name.
type page map[string][]pageSample

// pageSample starts at its value, and grows by its slope each minute.
type pageSample struct {
	labels       string
	value, slope float64
}

// release holds the pages of a file, and the labels that its variables stand for.
type release struct {
	pages     map[string]page
	variables map[string][]string
}

var (
	sampleLine = regexp.MustCompile(`^(\w+)\{(.*)\} (\+?)(\S+)$`)
	variable   = regexp.MustCompile(`\$\w+`)
)

// read parses a page, and adds the samples of the earlier page that it extends.
func (r *release) read(t *testing.T, d *datadriven.TestData) page {
	var extends string
	d.MaybeScanArgs(t, "extends", &extends)
	p := page{}
	for name, samples := range r.pages[extends] {
		p[name] = slices.Clone(samples)
	}
	for line := range strings.SplitSeq(strings.ReplaceAll(d.Input, "\n  ", ""), "\n") {
		if name, labels, ok := strings.Cut(line, " = "); ok {
			r.variables[name] = append(r.variables[name], r.expand(t, labels)...)
			continue
		}
		parts := sampleLine.FindStringSubmatch(line)
		require.NotNil(t, parts, "%s: %s", d.Pos, line)
		v, err := strconv.ParseFloat(parts[4], 64)
		require.NoError(t, err, d.Pos)
		for _, labels := range r.expand(t, parts[2]) {
			s := pageSample{labels: labels, value: v}
			if parts[3] == "+" {
				s.slope = v
			}
			p[parts[1]] = append(p[parts[1]], s)
		}
	}
	r.pages[d.Cmd] = p
	return p
}

// expand returns the labels once for each definition of their variable.
func (r *release) expand(t *testing.T, labels string) (all []string) {
	name := variable.FindString(labels)
	if name == "" {
		return []string{labels}
	}
	require.Contains(t, r.variables, name)
	for _, definition := range r.variables[name] {
		all = append(all, strings.Replace(labels, name, definition, 1))
	}
	return all
}

func newRelease() *release {
	return &release{pages: map[string]page{}, variables: map[string][]string{}}
}

func readRelease(t *testing.T, file string) *release {
	r := newRelease()
	datadriven.RunTest(t, filepath.Join(releasesDir, file), func(t *testing.T, d *datadriven.TestData) string {
		r.read(t, d)
		return d.Expected
	})
	return r
}

// scrape repeats the page each minute. Like a querier, the result has each metric under its aliases too.
func (p page) scrape() memDB {
	db := memDB{}
	for name, samples := range p {
		for _, as := range append([]alias.Alias{{Name: name, Factor: 1}}, dcgmAliases.Aliases(name)...) {
			for _, s := range samples {
				db.Scrape(as.Name+"{"+s.labels+"}", 0, lastPageMinute, 1, func(m int) float64 {
					return (s.value + s.slope*float64(m)) / as.Factor
				})
			}
		}
	}
	return db
}

// advice returns the lines that the doctor wants added to the exporter's configuration.
func advice(t *testing.T, db memDB) (lines []string) {
	m, err := defaultModel()
	require.NoError(t, err)
	d, err := m.Diagnose(t.Context(), db.Query, time.UnixMilli(minute(lastPageMinute)), gpu.Patient{})
	require.NoError(t, err)
	for _, p := range d.Problems {
		assert.NotRegexp(t, "seems to hold|out of range|ignores", p.Summary)
		if strings.HasSuffix(p.Summary, ":") {
			lines = append(lines, strings.Split(p.Fix, "\n")...)
		}
	}
	return lines
}

// pageResults selects the readings, the ledger and the schedulers' totals.
const pageResults = `{__name__=~"varve:(` +
	`gpu_(.*_(ratio|bytes|watts|hertz|celsius|errors|rows|replays)|power_brake|hardware_slowdown|row_remap_.*)|` +
	`node_(.*_per_second|power_limit_watts)|ledger_(gpu_seconds|quota_gpus)|scheduler_gpus|` +
	`usage_workload_(memory_bytes|active_seconds))", __name__!~"varve:gpu_(workload|model|busy)_.*"}`

// describe prints a line for each metric. A value follows the labels that tell its series from the others.
func describe(results promql.Matrix) (lines []string) {
	values := map[string][]string{}
	for _, s := range results {
		var key []string
		for _, name := range []string{"node", "gpu", "state", "team", "workload", "user", "reading", "queue"} {
			if v := s.Metric.Get(name); v != "" {
				key = append(key, v)
			}
		}
		name := strings.TrimPrefix(s.Metric.Get("__name__"), "varve:")
		values[name] = append(values[name], fmt.Sprintf("%s=%.3g", cmp.Or(strings.Join(key, "/"), "all"), s.Floats[0].F))
	}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		slices.Sort(values[name])
		lines = append(lines, name+" "+strings.Join(values[name], " "))
	}
	return lines
}

func TestReleases(t *testing.T) {
	t.Parallel()
	spec := defaultSpec(t, time.Minute)
	needed := spec.NeededMetrics()
	files, err := filepath.Glob(releasesDir + "/*[0-9]")
	require.NoError(t, err)
	require.NotEmpty(t, files)
	for _, file := range files {
		t.Run(filepath.Base(file), func(t *testing.T) {
			r := newRelease()
			datadriven.RunTest(t, file, func(t *testing.T, d *datadriven.TestData) string {
				// The sender keeps only what varve gpu metrics lists.
				sent := maps.Clone(r.read(t, d))
				maps.DeleteFunc(sent, func(name string, _ []pageSample) bool { return !slices.Contains(needed, name) })
				db := sent.scrape()
				o := gputest.Replay(t, spec, db, minute(0), minute(lastPageMinute))
				lines := describe(o.At(minute(lastPageMinute), pageResults))
				lines = append(lines, "alerts: "+cmp.Or(o.Alerts(), "none"))
				if d.HasArg("doctor") {
					lines = append(lines, "advice:")
					lines = append(lines, advice(t, db)...)
				}
				return strings.Join(lines, "\n")
			})
		})
	}
}

// A source may read only what some release exports.
func TestEveryMetricIsOnAPage(t *testing.T) {
	t.Parallel()
	for source, file := range map[string]string{
		"dcgm":       "dcgm-exporter-4.8",
		"nvidia-smi": "nvidia_gpu_exporter-2.2",
		"amd":        "device-metrics-exporter-1.5",
	} {
		var exported []string
		for _, p := range readRelease(t, file).pages {
			for name := range p {
				exported = append(exported, strings.TrimPrefix(name, "amd_"))
			}
		}
		content, err := os.ReadFile("sources/" + source + ".yml")
		require.NoError(t, err)
		read := regexp.MustCompile(`metric: (?:>-\s+|')?(\w+)`).FindAllStringSubmatch(string(content), -1)
		require.NotEmpty(t, read)
		for _, match := range read {
			assert.True(t, slices.Contains(exported, match[1]), "%s is on no page of %s", match[1], file)
		}
	}
}

// refusedSince49 is the field on these pages with which dcgm-exporter 4.9 and 4.10 do not start.
const refusedSince49 = "DCGM_FI_DEV_CLOCKS_EVENT_REASONS"

// The pages of dcgm-exporter show the same GPUs, so a query for an old name has the same result on all of them.
func TestOldNamesOnCurrentPages(t *testing.T) {
	t.Parallel()
	old := readRelease(t, "dcgm-exporter-4.8").pages["all"]
	sum := func(db memDB, name string) float64 {
		return gputest.Outcome{T: t, Recorded: db}.By(minute(lastPageMinute), name)[""]
	}
	oldDB := old.scrape()
	for _, file := range []string{"dcgm-exporter-4.9", "dcgm-exporter-4.10"} {
		db := readRelease(t, file).pages["all"].scrape()
		for name := range old {
			if name != refusedSince49 {
				want := sum(oldDB, name)
				assert.Contains(t, slices.Collect(maps.Keys(db)), name, file)
				assert.InDelta(t, want, sum(db, name), want*1e-9, "%s in %s", name, file)
			}
		}
	}
	for _, p := range alias.DCGM() {
		assert.NotNil(t, outofrange.ForMetric(p.Name), "the sentinels of %s are not diverted", p.Name)
	}
}

// checkCounters applies the rules by which dcgm-exporter 4.10 refuses a counters file: it must know each field, and two
// lines for one field must be identical. The names of one field are the aliases that have the same unit.
func checkCounters(t *testing.T, known, lines []string) {
	t.Helper()
	lineOf := map[string]string{}
	for _, line := range lines {
		if line == "" || line[0] == '#' {
			continue
		}
		columns := strings.Split(line, ", ")
		require.Len(t, columns, 3, line)
		name := columns[0]
		assert.True(t, columns[1] == "label" || slices.Contains(known, name), "%s is unknown or refused", name)
		assert.Equal(t, cmp.Or(lineOf[name], line), line, "two lines for one field")
		lineOf[name] = line
		for _, other := range dcgmAliases.Aliases(name) {
			if other.Factor == 1 {
				lineOf[other.Name] = line
			}
		}
	}
}

func TestExporterStartsWithAdvice(t *testing.T) {
	t.Parallel()
	content, err := os.ReadFile("../deploy/examples/dcgm-exporter/counters.csv")
	require.NoError(t, err)
	example := strings.Split(strings.ReplaceAll(string(content), "\n#DCGM_", "\nDCGM_"), "\n")

	// All releases know the names of 4.8.
	known := slices.Collect(maps.Keys(readRelease(t, "dcgm-exporter-4.8").pages["all"]))
	known = slices.DeleteFunc(known, func(name string) bool { return name == refusedSince49 })
	files := [][]string{example}
	for _, file := range []string{"dcgm-exporter-4.8", "dcgm-exporter-4.9", "dcgm-exporter-4.10"} {
		var defaults []string
		for name := range readRelease(t, file).pages["default"] {
			known = append(known, name)
			defaults = append(defaults, name+", gauge, The exporter's own text.")
		}
		files = append(files, defaults)
	}

	for model, linkCounter := range map[string]string{
		"Tesla V100-SXM2-32GB":    "NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL",
		"NVIDIA A100-SXM4-80GB":   "NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL",
		"NVIDIA H100 80GB HBM3":   "NVLINK_ERROR_DL_CRC",
		"NVIDIA GH200 480GB":      "NVLINK_ERROR_DL_CRC",
		"NVIDIA H20-3e":           "NVLINK_ERROR_DL_CRC",
		"NVIDIA B200":             "NVLINK_COUNT_RX_ERRORS",
		"NVIDIA GB300":            "NVLINK_COUNT_RX_ERRORS",
		"NVIDIA B300 SXM6 AC":     "NVLINK_COUNT_RX_ERRORS",
		"A model from the future": "NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL",
	} {
		t.Run(model, func(t *testing.T) {
			// The GPU has no value for most fields, so the doctor cannot see which of them the file has.
			labels := fmt.Sprintf(`UUID="GPU-1",hostname="n1",modelName=%q`, model)
			lines := advice(t, page{"DCGM_FI_DEV_GPU_UTIL": {{labels: labels, value: 90}}}.scrape())
			for _, file := range files {
				checkCounters(t, known, slices.Concat(file, lines))
			}
			text := strings.Join(lines, "\n")
			ofGenerations := regexp.MustCompile(`NVLINK_(CRC_FLIT\w+|ERROR_DL_CRC|COUNT_RX_ERRORS)`)
			assert.Equal(t, []string{linkCounter}, ofGenerations.FindAllString(text, -1))
			assert.NotContains(t, text, "XID")
			assert.Contains(t, text, "# Only if you have removed this default: DCGM_FI_DEV_GPU_TEMP, gauge, ")
		})
	}
}
