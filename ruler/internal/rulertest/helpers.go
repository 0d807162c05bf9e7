package rulertest

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"math"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/gpumodel"
)

// Rules for World.SetRules. With HotRule, a GPU that is hot from step 0 fires at step 5, and pages in minute 6.
const (
	HotRule   = "{alert: Hot, expr: temp > 90, for: 5m}"
	CountRule = "{record: gpus, expr: count(temp)}"
	BombRule  = "{alert: Bomb, expr: bomb}"
)

const (
	// Forever ends no range of World.Temp.
	Forever = math.MaxInt
	// ConfigPath is the root of the configuration API.
	ConfigPath = "/config/v1/rules"
	// NewerObject is an object in a format that this release cannot read.
	NewerObject = `{"format":2}`
	// NewerError is part of the error about NewerObject.
	NewerError = "written by a newer release"
)

// Also adds a change to the settings of the rulers that start later.
func (w *World) Also(change func(*ruler.Config, *ruler.Options)) {
	previous := w.Configure
	w.Configure = func(c *ruler.Config, o *ruler.Options) {
		if previous != nil {
			previous(c, o)
		}
		change(c, o)
	}
}

// OnQuery calls f before each query of the rulers that start later.
func (w *World) OnQuery(f func(ctx context.Context, expr string)) {
	w.Also(func(_ *ruler.Config, o *ruler.Options) {
		query := o.Query
		o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
			f(ctx, q.Expr)
			return query(ctx, q)
		}
	})
}

// FailGPUs enables the GPU model, and gives tenant a GPUs that raise GPURowRemapFailed from the given minute.
func (w *World) FailGPUs(n, from int) {
	w.WithModel()
	writeOnes := func(name string, gpu, firstMinute int) {
		s := promql.Series{Metric: labels.FromStrings(
			"__name__", name, "UUID", fmt.Sprint("GPU-", gpu), "gpu", fmt.Sprint(gpu), "Hostname", "n")}
		for minute := firstMinute; minute < 30; minute++ {
			s.Floats = append(s.Floats, promql.FPoint{T: w.Minute(float64(minute)).UnixMilli(), F: 1})
		}
		_ = w.Write("a", promql.Matrix{s})
	}
	for gpu := range n {
		writeOnes("DCGM_FI_DEV_GPU_TEMP", gpu, 0)
		writeOnes("DCGM_FI_DEV_ROW_REMAP_FAILURE", gpu, from)
	}
}

// Pages returns the histories of the alerts with a name.
// "5-6" fired at minute 5 and resolved at 6, and "4-" is still firing.
func (w *World) Pages(name string) (histories []string) {
	for ls, history := range w.Alertmanager("am:9093").History() {
		if strings.Contains(ls, `alertname="`+name+`"`) {
			histories = append(histories, history)
		}
	}
	return histories
}

// LastError returns the error that the rules API shows for a rule of tenant a.
func (m *Member) LastError(name string) string {
	for _, g := range m.Get("a", "rules").Data.Groups {
		for _, r := range g.Rules {
			if r.Name == name {
				return r.LastError
			}
		}
	}
	return "no such rule"
}

// OnBomb calls f for each query of bombRule, and returns their number.
func (w *World) OnBomb(f func(context.Context)) *atomic.Int64 {
	var calls atomic.Int64
	w.OnQuery(func(ctx context.Context, expr string) {
		if expr == "bomb" {
			calls.Add(1)
			f(ctx)
		}
	})
	return &calls
}

// WithModel enables the GPU model on the rulers that start later.
func (w *World) WithModel() {
	w.Also(func(c *ruler.Config, o *ruler.Options) {
		c.GPU = gpumodel.Config{Config: gpu.DefaultConfig(), Enabled: true}
		o.Tenants = func(context.Context) ([]string, error) { return []string{"a"}, nil }
	})
}

// Send gives a series of tenant a one sample per minute in [first, last]. Like a distributor, it reports late ones.
// Samples may lie in the future, where queries find them once their time has come.
func (w *World) Send(name string, first, last int, v func(minute int) float64) {
	ls, err := parser.NewParser(parser.Options{}).ParseMetric(name)
	require.NoError(w.T, err)
	s := promql.Series{Metric: ls}
	for n := first; n <= last; n++ {
		s.Floats = append(s.Floats, promql.FPoint{T: w.Minute(float64(n)).UnixMilli(), F: v(n)})
	}
	_ = w.Write("a", promql.Matrix{s})
	now := time.Now().UnixMilli()
	if s.Floats[0].T <= now-time.Minute.Milliseconds() {
		_, err := late.Add(w.T.Context(), w.Bucket, "a", late.Entries{Samples: []late.Samples{{
			Metrics: []string{ls.Get("__name__")}, Cluster: ls.Get("cluster"), Example: name,
			MinTime: s.Floats[0].T, MaxTime: min(now, s.Floats[last-first].T), Stored: now,
		}}})
		require.NoError(w.T, err)
	}
}

// Constant returns values for Send that never change.
func Constant(v float64) func(int) float64 { return func(int) float64 { return v } }

// ChangeAt returns values for send that change from before to after at the given minute.
func ChangeAt(minute int, before, after float64) func(int) float64 {
	return func(n int) float64 {
		if n < minute {
			return before
		}
		return after
	}
}

// Value returns the result of an expression at a minute, or 0.
func (w *World) Value(expr string, minute float64) float64 {
	m, err := w.QueryTenant(w.T.Context(), "a", rules.Query{Expr: expr, Steps: rules.At(w.Minute(minute).UnixMilli())})
	require.NoError(w.T, err)
	if len(m) == 0 {
		return 0
	}
	return m[0].Floats[0].F
}

// RequireEmptyQueue checks that no tenant has gaps or late samples left.
func (w *World) RequireEmptyQueue() {
	w.T.Helper()
	queues, err := late.List(w.T.Context(), w.Bucket, "")
	require.NoError(w.T, err)
	require.Empty(w.T, queues)
}

// Outage records the steps 0 to 9, and then has no ruler until the given minute.
func (w *World) Outage(until float64) {
	w.Until(1.5)
	m := w.Run("r1")
	w.Until(10.5)
	m.Kill()
	w.Until(until)
}

// Expect sends a request to the configuration API, and checks the status and that the response contains text.
func (m *Member) Expect(tenant, method, path, body string, status int, text string) {
	m.World.T.Helper()
	rec := m.Request(tenant, method, ConfigPath+path, body)
	assert.Equal(m.World.T, status, rec.Code, "%s %s: %s", method, path, rec.Body)
	assert.Contains(m.World.T, rec.Body.String(), text)
}

// Post stores a group that records the series "one".
func (m *Member) Post(tenant, namespace, name string) {
	m.World.T.Helper()
	m.Expect(tenant, http.MethodPost, "/"+url.PathEscape(namespace),
		fmt.Sprintf("{name: %q, rules: [{record: one, expr: '1'}]}", name), http.StatusAccepted, `"status":"success"`)
}

// SimulateDamage runs f once for each way in which its argument can corrupt the objects under a prefix.
func SimulateDamage(t *testing.T, f func(_ *testing.T, _ *World, damage func(prefix string))) {
	for name, change := range map[string]func([]byte) []byte{
		"empty":       func([]byte) []byte { return nil },
		"truncated":   func(b []byte) []byte { return b[:len(b)/2] },
		"zero-filled": func(b []byte) []byte { return make([]byte, len(b)) },
		"garbage":     func([]byte) []byte { return []byte("\xff[garbage") },
	} {
		SimulateCase(t, name, func(t *testing.T, w *World) {
			f(t, w, func(prefix string) {
				objects := w.Bucket.Objects()
				maps.DeleteFunc(objects, func(name string, _ []byte) bool { return !strings.HasPrefix(name, prefix) })
				require.NotEmpty(t, objects)
				for name, data := range objects {
					require.NoError(t, w.Bucket.Upload(t.Context(), name, bytes.NewReader(change(data))))
				}
			})
		})
	}
}
