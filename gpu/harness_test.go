package gpu_test

import (
	"reflect"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
)

type memDB = gputest.DB

var minute = gputest.Minute

func realDB(in []realdata.Series) memDB {
	db := memDB{}
	for _, s := range in {
		ls := series.AppendLabels(nil, s.Labels)
		for i, t := range s.Times {
			db.Sample(ls, t, s.Values[i])
		}
	}
	return db
}

// quietFleet configures a fleet that has nothing to alert on.
func quietFleet(convention fleet.Convention, nodes, gpusPerNode int) fleet.Config {
	c := fleet.DefaultConfig()
	c.Convention = convention
	c.Nodes = nodes
	c.GPUsPerNode = gpusPerNode
	c.ScrapeInterval = time.Minute
	c.Failures = 0
	c.Rollouts = 0
	c.Garbage = 0
	c.NoIdleJobs = true
	return c
}

// scrapeFleet scrapes the GPU exporters of a fleet from the origin until a time.
func scrapeFleet(t *testing.T, c fleet.Config, until int64) (*fleet.Fleet, memDB) {
	t.Helper()
	f, err := fleet.New(c)
	require.NoError(t, err)
	db := memDB{}
	for i := range f.Targets() {
		if target := &f.Targets()[i]; target.Kind == fleet.NodeTarget {
			for s := f.NewScraper(target, 0, minute(0)); s.At() <= until; {
				s.Scrape(db)
			}
		}
	}
	return f, db
}

// defaultModel is shared by the tests, as a ruler's model is by its tenants.
var defaultModel = sync.OnceValues(func() (*gpu.Model, error) { return gpu.New(gpu.DefaultConfig()) })

func modelOf(cfg gpu.Config) (*gpu.Model, error) {
	if reflect.DeepEqual(cfg, gpu.DefaultConfig()) {
		return defaultModel()
	}
	return gpu.New(cfg)
}

// modelSpec returns the model with the given rule and source files.
func modelSpec(t *testing.T, cfg gpu.Config, files ...string) *gpu.Spec {
	t.Helper()
	m, err := modelOf(cfg)
	require.NoError(t, err)
	var overrides []*rules.Group
	var sources [][]byte
	for _, file := range files {
		if gpu.IsSource([]byte(file)) {
			sources = append(sources, []byte(file))
		}
		groups, err := gpu.Parse("test.yml", []byte(file), cfg.Defaults)
		require.NoError(t, err)
		overrides = append(overrides, groups...)
	}
	return m.Spec(overrides, sources)
}

// defaultSpec returns the built-in model. The empty file adds no rule.
func defaultSpec(t *testing.T, interval time.Duration) *gpu.Spec {
	t.Helper()
	cfg := gpu.DefaultConfig()
	cfg.Interval = interval
	return modelSpec(t, cfg, "")
}
