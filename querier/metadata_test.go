package querier_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	v1 "github.com/prometheus/prometheus/web/api/v1"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
	"github.com/varvedb/varve/querier/quorum"
)

// The tests in this file compare the metadata endpoints with a plain scan of what was written.

// scrape is a set of series with one sample each.
type scrape struct {
	at     int64
	series []labels.Labels
}

// newScrape returns n series, 16 for each pod. Half of them have the metric name "shared", and the others name. The
// last series also has a label called name.
func newScrape(name string, at int64, n int) scrape {
	s := scrape{at: at}
	for i := range n {
		pairs := []string{
			"__name__", []string{"shared", name}[i%2], "gpu", fmt.Sprint(i / 2 % 8), "pod", fmt.Sprint(name, i/16),
		}
		if i == n-1 {
			pairs = append(pairs, name, "rare")
		}
		s.series = append(s.series, labelSet(pairs...))
	}
	return s
}

func (s scrape) fill(t testing.TB) func(storage.AppenderV2) {
	return func(app storage.AppenderV2) {
		for _, ls := range s.series {
			mustAppend(t, app, ls, s.at, 1)
		}
	}
}

// openWithScrapes returns a TSDB that has received the scrapes in the given order.
func openWithScrapes(t testing.TB, scrapes ...scrape) *tsdb.DB {
	opts := queriertest.TSDBOptions(chunkenc.EncXOR2)
	// Cut blocks and accept late samples as an ingester does.
	opts.MinBlockDuration = 2 * hour
	opts.MaxBlockDuration = 2 * hour
	opts.OutOfOrderTimeWindow = 1 << 50
	db, err := tsdb.Open(t.TempDir(), nil, nil, opts, nil)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	db.DisableCompactions()
	for _, s := range scrapes {
		queriertest.Fill(t, db, s.fill(t))
	}
	return db
}

// plainScan returns the series in [mint, maxt] that match a selector, which may be empty.
func plainScan(t testing.TB, scrapes []scrape, selector string, mint, maxt int64) (found []labels.Labels) {
	var matchers block.Selector
	if selector != "" {
		require.NoError(t, matchers.UnmarshalText([]byte(selector)))
	}
	for _, s := range scrapes {
		for _, ls := range s.series {
			if mint <= s.at && s.at <= maxt && labels.Selector(matchers).Matches(ls) {
				found = append(found, ls)
			}
		}
	}
	return found
}

// labelsIn returns the sorted values of a label, or the label names if name is empty.
func labelsIn(series []labels.Labels, name string) []string {
	found := map[string]bool{}
	for _, ls := range series {
		ls.Range(func(l labels.Label) {
			switch name {
			case "":
				found[l.Name] = true
			case l.Name:
				found[l.Value] = true
			}
		})
	}
	return slices.Sorted(maps.Keys(found))
}

// listLabels is labelsIn over HTTP. It checks that search and a request with a limit agree with the result.
func (s *server) listLabels(form url.Values, name string) []string {
	path := "/api/v1/label/" + name + "/values"
	search := "label_values"
	switch name {
	case "":
		path = "/api/v1/labels"
		search = "label_names"
	case "__name__":
		search = "metric_names"
	}
	all := s.Get(path, form).Strings(s.T)
	form = maps.Clone(form)
	form.Set("limit", "2")
	require.Equal(s.T, source.Truncate(all, 2), s.Get(path, form).Strings(s.T), "%s %v", path, form)

	form.Set("limit", "1000")
	form.Set("label", name)
	found := []string{}
	for line := range strings.Lines(s.Get("/api/v1/search/"+search, form).Body) {
		var batch struct {
			Results []struct{ Name, Value string }
		}
		require.NoError(s.T, json.Unmarshal([]byte(line), &batch))
		for _, r := range batch.Results {
			found = append(found, r.Name+r.Value)
		}
	}
	require.Equal(s.T, all, found, "%s %v", search, form)
	return all
}

// requireMetadata checks series, labels and search. Unless exact is set, labels may include those of other times.
func (s *server) requireMetadata(scrapes []scrape, selector string, mint, maxt int64, exact bool) {
	t := s.T
	form := queriertest.RangeParams(mint, maxt)
	want := plainScan(t, scrapes, selector, mint, maxt)
	allowed := want
	if !exact {
		allowed = plainScan(t, scrapes, selector, math.MinInt64, math.MaxInt64)
	}
	if selector != "" {
		form.Set("match[]", selector)
		slices.SortFunc(want, labels.Compare)
		encoded, err := json.Marshal(append([]labels.Labels{}, want...))
		require.NoError(t, err)
		require.Equal(t, string(encoded), string(s.Get("/api/v1/series", form).Data), form)
	}
	for _, name := range []string{"", "__name__", "pod", "late"} {
		got := s.listLabels(form, name)
		require.Subset(t, got, labelsIn(want, name), "missing: label %q, %v", name, form)
		require.Subset(t, labelsIn(allowed, name), got, "unexpected: label %q, %v", name, form)
	}
}

func TestMetadataMatchesPlainScan(t *testing.T) {
	t.Parallel()
	// Each is on a day of its own. late has more than the 1,500 series up to which an ingester inspects those of its
	// blocks individually; see maxExactSeries in ingester/local.
	current := newScrape("current", midnight+hour+minute, 4)
	late := newScrape("late", current.at-5*hour, 1600)
	old := newScrape("old", current.at-30*hour, 40)
	all := []scrape{old, late, current}
	upload := func(s *server) {
		for _, scrape := range all {
			s.Upload(scrape.fill(s.T))
		}
	}
	backlog := func(s *server) { s.Ingester.DB = openWithScrapes(s.T, current, late, old) }
	remote := func(s *server) {
		s.Listen(func(c *querier.Config, o *querier.Options) {
			// newServer has already registered the metrics of a querier.
			o.Registerer = nil
			remoteIngester(s.T, 0, nil)(c, o)
		})
	}
	compact := func(rules ...string) func(*server) {
		return func(s *server) { s.compactFully(new(time.UnixMilli(midnight+day)), rules...) }
	}
	compactBacklog := func(s *server) { require.NoError(s.T, s.Ingester.DB.CompactOOOHead(s.T.Context())) }
	compactHead := func(s *server) {
		require.NoError(s.T, s.Ingester.DB.CompactHead(rangeHead(s.Ingester.DB, midnight, midnight+2*hour)))
	}
	type steps = []func(*server)
	for name, layout := range map[string]struct {
		steps steps
		// Labels must be exact if a request ends before this time, so 0 means never. Other requests may also list the
		// labels of other scrapes, which may share a block or a head.
		exactBefore int64
	}{
		"head":                   {steps{func(s *server) { s.Ingester.DB = openWithScrapes(s.T, all...) }}, old.at},
		"out-of-order head":      {steps{backlog}, current.at},
		"remote":                 {steps{backlog, remote}, current.at},
		"only out-of-order head": {steps{backlog, compactHead}, current.at},
		"out-of-order blocks":    {steps{backlog, compactBacklog}, math.MaxInt64},
		"local blocks":           {steps{backlog, compactBacklog, compactHead, remote}, math.MaxInt64},
		"bucket":                 {steps{upload}, math.MaxInt64},
		"compacted":              {steps{upload, compact()}, math.MaxInt64},
		"downsampled":            {steps{upload, compact("{} raw 1d, downsampled 10y")}, 0},
		"partly downsampled":     {steps{upload, compact(`{gpu="7"} raw 1d, downsampled 10y`)}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			s := newServer(t, nil)
			for _, step := range layout.steps {
				step(s)
			}
			for _, r := range [][2]int64{
				{late.at - minute, late.at + hour}, {old.at, old.at}, {current.at, current.at + hour},
				{old.at, late.at}, {0, current.at + day}, {0, old.at - day},
			} {
				for _, selector := range []string{"", `{__name__="shared",gpu!="0"}`, `{pod=~".+"}`, `{gpu="7",old=""}`} {
					s.requireMetadata(all, selector, r[0], r[1], r[1] < layout.exactBefore)
				}
			}
		})
	}
}

// newServerWithIngesters stores each pod on three of n ingesters, or on the only one.
func newServerWithIngesters(t *testing.T, n int, scrapes ...scrape) (*server, *quorum.View) {
	view := &quorum.View{ReplicationFactor: min(n, 3)}
	for member := range n {
		owned := make([]scrape, len(scrapes))
		for k, s := range scrapes {
			owned[k].at = s.at
			for i, ls := range s.series {
				pod := i / 16 // See newScrape.
				if (pod+member)%n < 3 {
					owned[k].series = append(owned[k].series, ls)
				}
			}
		}
		ing := queriertest.NewIngester(t, openWithScrapes(t, owned...))
		view.Members = append(view.Members, serveIngester(t, fmt.Sprint(member), ing))
	}
	return newServer(t, func(_ *querier.Config, o *querier.Options) {
		o.Ingesters = quorum.New(quorum.DefaultConfig(), func() *quorum.View { return view }, nil)
	}), view
}

// requireCardinality checks the two largest entries of each statistic, and returns the warnings.
func (s *server) requireCardinality(series []labels.Labels) []string {
	type counts = map[string]uint64
	metrics := counts{}
	values := counts{}
	bytes := counts{}
	pairs := counts{}
	for _, ls := range series {
		metrics[ls.Get("__name__")]++
		ls.Range(func(l labels.Label) { pairs[l.Name+"="+l.Value]++ })
	}
	for pair, n := range pairs {
		name, value, _ := strings.Cut(pair, "=")
		values[name]++
		bytes[name] += labels.SizeOfLabels(name, value, n)
	}
	var got v1.TSDBStatus
	resp := s.Get("/api/v1/status/tsdb", url.Values{"limit": {"2"}})
	require.NoError(s.T, json.Unmarshal(resp.Data, &got), resp.Body)
	requireTop := func(want counts, got []v1.TSDBStat) {
		require.Len(s.T, got, 2)
		for i, stat := range got {
			require.Equal(s.T, want[stat.Name], stat.Value, stat.Name)
			require.Equal(s.T, slices.Sorted(maps.Values(want))[len(want)-1-i], stat.Value, "rank of %s", stat.Name)
		}
	}
	require.EqualValues(s.T, len(series), got.HeadStats.NumSeries)
	requireTop(values, got.LabelValueCountByLabelName)
	requireTop(metrics, got.SeriesCountByMetricName)
	largest := got.MemoryInBytesByLabelName[0]
	require.InEpsilon(s.T, bytes[largest.Name], largest.Value, 0.1) // Each ingester has its own copy of a string.
	requireTop(pairs, got.SeriesCountByLabelValuePair)
	require.Equal(s.T, len(pairs), got.HeadStats.NumLabelPairs)
	return resp.Warnings
}

func TestCardinalityMatchesPlainScan(t *testing.T) {
	t.Parallel()
	// Which of the two metrics is larger depends on the ingester.
	all := []scrape{newScrape("current", base, 400), newScrape("late", base-5*hour, 416)}
	for _, n := range []int{1, 3, 12} {
		t.Run(fmt.Sprint(n, " ingesters"), func(t *testing.T) {
			s, _ := newServerWithIngesters(t, n, all...)
			for _, restriction := range []string{"", `{gpu=~"0|[2-7]"}`} {
				want := plainScan(t, all, restriction, 0, base)
				require.Empty(t, s.view(restriction, testTenant).requireCardinality(want))
			}
			s.requireMetadata(all, `{gpu="7"}`, 0, base-hour, true)
		})
	}
	t.Run("unreachable ingester", func(t *testing.T) {
		s, view := newServerWithIngesters(t, 3, all...)
		view.Members[0].Ingester = nil
		require.Len(t, s.requireCardinality(plainScan(t, all, "", 0, base)), 1)
	})
}

func TestCardinalityOfManyValues(t *testing.T) {
	t.Parallel()
	many := scrape{at: base}
	for i := range 32_000 { // More pairs than one ingester reports.
		many.series = append(many.series, labelSet("__name__", fmt.Sprint("m", i%2), "id", fmt.Sprint(i)))
	}
	s, _ := newServerWithIngesters(t, 1, many)
	require.Empty(t, s.requireCardinality(many.series), "one ingester needs no estimates")

	s, _ = newServerWithIngesters(t, 5, many)
	var got v1.TSDBStatus
	resp := s.Get("/api/v1/status/tsdb", nil)
	require.NoError(t, json.Unmarshal(resp.Data, &got), resp.Body)
	// source.Distinct keeps 10,000 hashes, so its standard error is 1%. Allow three times that.
	require.InEpsilon(t, len(many.series), got.LabelValueCountByLabelName[0].Value, 0.03)
	require.Contains(t, resp.Body, "estimates")
}
