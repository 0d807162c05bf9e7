package tenant

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const example = `tenants:
  a: &large
    max_series: 1e6
    max_query_memory: 2GiB
    retention:
      - up raw 30d, downsampled 5y
    metric_relabel_configs:
      - action: drop
        source_labels: [__name__]
        regex: debug_.+
  b:
    <<: *large
    ingestion_rate: 0
    retention: []
  c:
defaults:
  ingestion_rate: 2.5
  max_query_length: 31d
`

var flags = Limits{MaxSeries: 7, IngestionBurstSize: 100, Retention: []string{"{} raw 1d"}}

func TestParseLimits(t *testing.T) {
	s, err := ParseLimits([]byte(example), flags)
	require.NoError(t, err)
	want := flags
	want.IngestionRate = 2.5
	want.MaxQueryLength = 31 * 24 * time.Hour
	require.Equal(t, &want, s.For("unlisted"))
	require.Equal(t, &want, s.For("c"))

	a := s.For("a")
	b := s.For("b")
	require.Len(t, a.Relabeling.Rules, 1)
	want.MaxSeries = 1_000_000
	want.MaxQueryMemory = 2 << 30
	want.Relabeling = a.Relabeling
	want.Retention = []string{"up raw 30d, downsampled 5y"}
	want.RetentionLine = 6
	require.Equal(t, &want, a)
	require.Equal(t, 1_000_000, b.MaxSeries)
	require.Zero(t, b.IngestionRate)
	require.Empty(t, b.Retention)
	require.Equal(t, a.Relabeling.Key, b.Relabeling.Key)
	require.Equal(t, []string{"{} raw 1d"}, flags.Retention)

	changed, err := ParseLimits([]byte(strings.Replace(example, "debug_", "trace_", 1)), flags)
	require.NoError(t, err)
	require.NotEqual(t, a.Relabeling.Key, changed.For("a").Relabeling.Key)

	for _, empty := range []string{"{}", "tenants:", "defaults: {}\r\n...\r\n"} {
		s, err := ParseLimits([]byte(empty), flags)
		require.NoError(t, err, empty)
		require.Equal(t, &flags, s.For("a"))
	}
}

func TestParseLimitsErrors(t *testing.T) {
	const (
		a     = "tenants:\n a:\n  "                 // Continues on line 3, in the section of tenant a.
		rules = a + "metric_relabel_configs:\n  - " // Continues on line 4, in its first relabeling rule.
	)
	for content, want := range map[string]string{
		"tenant:\n a: {}":                "line 1: tenant: unknown key",
		"":                               "the file is empty",
		"- a":                            "line 1: expected keys and values",
		"tenants: [a]":                   "line 1: expected keys and values",
		"tenants:\n ../b: {}":            "line 2: ../b: tenant name",
		"tenants:\n a: {}\n a: {}":       `line 3: mapping key "a" already defined at line 2`,
		"tenants: {}\n---\ndefaults: {}": "line 2: multiple YAML documents",
		"tenants:\n\ta: {}":              "line 2: found character that cannot start any token",
		a + "max_seris: 1":               "line 3: max_seris: unknown limit",
		a + "max_series:":                "line 3: max_series: missing value",
		a + "max_series: -1":             "line 3: max_series: expected a non-negative number",
		a + "max_series: 1M":             "line 3: max_series: expected a number",
		a + "max_series: 0.5":            "line 3: max_series: expected an integer",
		a + "ingestion_rate: .nan":       "line 3: ingestion_rate: expected a number",
		a + "max_query_memory: 5":        "line 3: max_query_memory: expected a size",
		a + "max_query_memory: [1GiB]":   "line 3: max_query_memory: expected a size",
		a + "max_query_length: 1 day":    "line 3: max_query_length: invalid duration",
		a + "retention: up raw 1d":       "line 3: retention: expected a list",
		a + "retention:\n  - [x]":        "line 4: cannot unmarshal",
		a + "retention:\n  -":            "line 3: retention: missing rule",
		a + "{ingestion_rate: 1, ingestion_burst_size: 0}": "line 2: a: ingestion_burst_size must be positive",
		rules + "action: drop\n    regexp: x":              "line 5: regexp: unknown key in relabeling rule",
		rules + "action: delete":                           `line 4: relabeling rule: unknown relabel action "delete"`,
		rules + "{action: drop, regex: '('}":               "line 4: relabeling rule: error parsing regexp",
		rules + "{action: labeldrop, modulus: 2}":          "line 4: relabeling rule: labeldrop action requires only",
		rules: "line 4: relabeling rule: relabel action cannot be empty",
	} {
		_, err := ParseLimits([]byte(content+"\n"), flags)
		require.ErrorContains(t, err, want, content)
	}
}

func FuzzParseLimits(f *testing.F) {
	f.Add([]byte(example))
	// An anchor that contains and merges itself must not cause endless recursion.
	f.Add([]byte("tenants: &a\n a: *a\n <<: *a\n..."))
	f.Fuzz(func(t *testing.T, content []byte) {
		if s, err := ParseLimits(content, flags); err == nil {
			require.NoError(t, s.For("a").Validate())
		}
	})
}
