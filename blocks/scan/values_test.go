package scan_test

import (
	"fmt"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/pkg/budget"
)

// A query that matches on a runaway label does not hold its values, and one that needs them counts them.
func TestLargeLabel(t *testing.T) {
	const valueBytes, runaways = 8000, 1000
	all := churn{
		{labels: labels.FromStrings("__name__", "up", "node", "a", "path", "/")},
		{labels: labels.FromStrings("__name__", "up", "node", "b")},
	}
	for i := range runaways {
		path := fmt.Sprintf("%0*d", valueBytes, i)
		all = append(all, oneSample{labels: labels.FromStrings("__name__", "requests", "node", "c", "path", path)})
	}
	dir := t.TempDir()
	ranges := scan.FullRanges([]*block.Manifest{writeRaw(t, dir, all)})
	open := func() scan.Blocks {
		return scan.Blocks{Reader: scan.NewReader(scan.Dir(dir), 32<<20, nil), Ranges: ranges}
	}

	cached := open() // The queries must not change each other's masks.
	for query, want := range map[string]int{
		`up{path="/"}`: 1, `up{path=""}`: 1, `up{path="/other"}`: 0, `up{path!~"0.*"}`: 2, `requests{path=~".*7"}`: 100,
		`up{path!~"0.*",node="a"}`: 1, `up{node="b",path!~"0.*"}`: 1,
	} {
		for _, blocks := range []scan.Blocks{open(), cached, cached} {
			found, err := scantest.Select(t.Context(), blocks, scantest.Request("t", 0, day, selector(t, query)...))
			require.NoError(t, err, query)
			require.Len(t, found, want, query)
		}
	}

	blocks := open()
	small := budget.NewContext(t.Context(), budget.NewPool(1<<30).NewBudget(1<<20))
	req := scantest.Request("t", 0, day, selector(t, `up{path="/"}`)...)
	names, _, err := blocks.Labels(small, req, "")
	require.NoError(t, err)
	require.Equal(t, []string{"__name__", "node", "path"}, names)
	_, _, err = blocks.Labels(small, req, "path")
	require.ErrorIs(t, err, budget.ErrExceeded)
	require.Less(t, blocks.Reader.MetadataBytes(), int64(valueBytes*runaways/10))

	values, _, err := blocks.Labels(t.Context(), req, "path")
	require.NoError(t, err)
	require.Equal(t, []string{"/"}, values)
}
