package gpu

import (
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/source"
)

func TestAlertsAreDocumented(t *testing.T) {
	runbook, err := os.ReadFile("../docs/guides/gpu-alerts.md")
	require.NoError(t, err)
	// names has all alerts. The value is true for one that is in none of the tables that tell the doctor which fields an
	// alert cannot fire without.
	names := map[string]bool{}
	m, err := New(DefaultConfig())
	require.NoError(t, err)
	for _, r := range m.Spec(nil, nil).Group.Rules {
		if !r.Alerting {
			continue
		}
		names[r.Name] = true
		assert.Regexp(t, `^(critical|warning|info|{{[^}]*}})+$`, r.Labels.Get("severity"), r.Name)
		assert.NotEmpty(t, r.Annotations.Get("summary"), r.Name)
		assert.NotEmpty(t, r.Annotations.Get("action"), r.Name)
		assert.Equal(t, "{{ $externalURL }}/runbook#"+strings.ToLower(r.Name), r.Annotations.Get("runbook_url"))
		_, rest, _ := strings.Cut(string(runbook), "\n### "+r.Name+"\n\n")
		entry, _, _ := strings.Cut(rest, "\n\n#")
		assert.Contains(t, entry, "\n\n", "%s needs a runbook entry with a meaning and an action, for the UI", r.Name)
		for _, input := range r.Inputs {
			assert.Regexp(t, `__name__=~?"varve:`, input.String(), r.Name)
		}
	}
	assert.Len(t, names, strings.Count(string(runbook), "\n### "))

	// Each GPU alert must be in one of the tables, or among those below that need no particular field.
	for _, need := range alertNeeds {
		assert.Subset(t, slices.Collect(maps.Keys(names)), strings.Fields(need.alerts))
		fields := slices.Collect(maps.Keys(source.Traits))
		assert.Subset(t, append(fields, needRack, needWorkload, needWhole, inMIGMode), need.oneOf)
		for name := range strings.FieldsSeq(need.alerts) {
			names[name] = false
		}
	}
	for _, need := range slices.Concat(fleetNeeds, optionalNeeds) {
		assert.Contains(t, source.Traits, need.field)
		for name := range strings.FieldsSeq(need.alerts) {
			assert.Contains(t, names, name)
			names[name] = false
		}
	}
	maps.DeleteFunc(names, func(_ string, needsNothing bool) bool { return !needsNothing })
	assert.Equal(t, []string{
		"BudgetExceeded", "BudgetWillBeExceeded", "DailySpendHigh",
		"GPUClusterSilent", "GPUInputsLost", "GPUMissing", "GPUNodeIncomplete", "GPUNodeSilent", "GPUResultsRefused",
		"GPUSourceFailing", "HAPairNotDeduplicated", "MonthCanBeClosed", "MonthClosed",
	}, slices.Sorted(maps.Keys(names)))
}
