package importer

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/promparser"
)

func TestImportSelection(t *testing.T) {
	env := newTestEnv(t)
	source := t.TempDir()
	writeBlock(t, source, map[string]string{"cluster": "eu"}, gauge(0, 72, "util"), gauge(0, 72, "power"))
	unselected := writeBlock(t, source, map[string]string{"cluster": "us"}, gauge(0, 72, "util"))
	index := filepath.Join(unselected, bucket.IndexFile)
	require.NoError(t, os.Rename(index, index+".away")) // The first import must not mind.

	selector, err := promparser.Parser{}.ParseMetricSelector(`util{cluster="eu"}`)
	require.NoError(t, err)
	env.Selectors = []block.Selector{selector}
	env.Range = block.TimeRange{From: baseTime.Add(30 * time.Hour).UnixMilli(), To: baseTime.AddDate(0, 0, 2).UnixMilli()}
	require.NoError(t, env.run(source, ""))
	require.Contains(t, env.out.String(), "the whole UTC days from 2025-06-16 to 2025-06-16")
	require.Equal(t, map[string]int{"16 util{cluster=eu}": 144}, env.sampleCounts())

	require.NoError(t, os.Rename(index+".away", index))
	env.Selectors = nil
	env.Range = block.TimeRange{}
	require.NoError(t, env.run(source, ""))
	require.Len(t, env.sampleCounts(), 3*3)
}

func TestImportCortexPartitions(t *testing.T) {
	env := newTestEnv(t)
	source := t.TempDir()
	want := map[string]int{}
	for i := range 4 {
		dir := writeBlock(t, source, map[string]string{"__org_id__": "team-a"}, gauge(0, 2, "util", "gpu", fmt.Sprint(i)))
		editMeta(t, dir, func(m *bucket.Meta) {
			m.Compaction.Sources = testBlock(0, 0, 2, 7, 8).Compaction.Sources
			m.Thanos.Extensions = fmt.Appendf(nil,
				`{"partition_info": {"partitioned_group_id": 9, "partition_count": 4, "partition_id": %d}}`, i)
		})
		want[fmt.Sprintf("15 util{gpu=%d}", i)] = 12
		// An earlier import of the other partitions must not hide this one.
		require.NoError(t, env.run(source, ""))
		require.Equal(t, want, env.sampleCounts())
	}
}

func TestImportLabelConflicts(t *testing.T) {
	env := newTestEnv(t)
	source := t.TempDir()
	env.Labels = map[string]string{"cluster": "ignored", "team": "default"}
	writeBlock(t, source, map[string]string{"cluster": "eu", "zone": "1"},
		gauge(0, 1, "same", "cluster", "eu", "zone", "1"),
		gauge(0, 1, "taken", "cluster", "db", "exported_cluster", "x"),
		gauge(0, 1, "own", "team", "a"))
	require.NoError(t, env.run(source, ""))
	require.Equal(t, map[string]int{
		"15 same{cluster=eu,team=default,zone=1}":                                                  6,
		"15 taken{cluster=eu,exported_cluster=x,exported_exported_cluster=db,team=default,zone=1}": 6,
		"15 own{cluster=eu,team=a,zone=1}":                                                         6,
	}, env.sampleCounts())
	require.Equal(t, 1, strings.Count(env.out.String(), "differs from the external one"))
}

func TestLikelyReplicaLabels(t *testing.T) {
	for _, c := range []struct {
		name    string
		senders []string
		want    []string
	}{
		{"Thanos Ruler", []string{`{thanos_ruler_replica="x"}`}, []string{"thanos_ruler_replica"}},
		{"abbreviation", []string{`{prom_ha="x", shard="0"}`}, []string{"prom_ha"}},
		{"pods", []string{`{pod="prom-0", site="eu"}`, `{pod="prom-1", site="eu"}`}, []string{"pod"}},
		{"pods of two sites", []string{`{pod="prom-0", site="eu"}`, `{pod="prom-1", site="us"}`}, nil},
		{"clusters", []string{`{cluster="eu-1"}`, `{cluster="eu-2"}`}, nil},
	} {
		var senders []labels.Labels
		for _, text := range c.senders {
			ls, err := promparser.Parser{}.ParseMetric(text)
			require.NoError(t, err)
			senders = append(senders, ls)
		}
		require.Equal(t, c.want, likelyReplicaLabels(senders), c.name)
	}
}
