package gpu_test

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/outofrange"
)

// Each metric of DCGM and of AMD's exporter that the model reads must have been compared with the vendor's own list,
// and its current name must be an alias in the right unit.
func TestCurrentNamesAreRead(t *testing.T) {
	content, err := os.ReadFile("testdata/current-names.txt")
	require.NoError(t, err)
	current := map[string][]string{} // The current name and its factor, if the metric was renamed.
	for line := range strings.Lines(string(content)) {
		if fields := strings.Fields(line); len(fields) > 0 && fields[0] != "#" {
			current[fields[0]] = fields[1:]
		}
	}

	spec := defaultSpec(t, time.Minute)
	selectors := spec.Inputs
	for _, r := range spec.Group.Rules {
		selectors = append(selectors[:len(selectors):len(selectors)], r.Inputs...)
	}
	aliases := alias.NewTable(alias.DCGM())
	unread := map[string]bool{}
	for name := range current {
		unread[name] = true
	}
	for _, selector := range selectors {
		read := selector[0].Value
		name, suffix := read, ""
		if bare, ok := strings.CutSuffix(read, "_total"); ok && current[read] == nil { // As OTLP names a counter.
			name, suffix = bare, "_total"
		}
		isCovered := strings.HasPrefix(name, "DCGM_") || strings.HasPrefix(name, "gpu_") || strings.HasPrefix(name, "pcie_")
		if !isCovered {
			continue
		}
		delete(unread, name)
		renamed, ok := current[name]
		if !assert.True(t, ok, "compare %s with its vendor's list, and add it to current-names.txt", name) {
			continue
		}
		if len(renamed) == 0 {
			continue
		}
		pairs, err := alias.Parse([]string{renamed[0] + suffix + "=" + read + "*" + renamed[1]})
		require.NoError(t, err)
		want := alias.Alias{Name: read, Factor: pairs[0].Factor}
		assert.Contains(t, aliases.Aliases(renamed[0]+suffix), want, "%s lacks the alias %s", read, renamed[0]+suffix)
		if outofrange.ForMetric(name) != nil {
			assert.NotNil(t, outofrange.ForMetric(renamed[0]), "the sentinels of %s are not diverted", renamed[0])
		}
	}
	assert.Empty(t, unread, "the model no longer reads these")
}
