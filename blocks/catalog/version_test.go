package catalog

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
)

// applyAll returns the version after further commits, which it numbers.
func applyAll(v *Version, commits ...Commit) *Version {
	for _, c := range commits {
		c.Number = v.Number + 1
		v = v.Apply(&c)
	}
	return v
}

func recording(ops ...Operation) Commit { return Commit{Operations: ops} }

func TestLifeOfABlock(t *testing.T) {
	a, b := Ref{Manifest: "a"}, Ref{Manifest: "b"}
	v := applyAll(&Version{}, Commit{Add: []Ref{a, b}}, Commit{Add: []Ref{a}})
	require.Equal(t, []Ref{b, a}, v.Blocks)

	v = applyAll(v, Commit{Retire: []Ref{a}})
	require.Equal(t, []Ref{b}, v.Blocks)
	require.Equal(t, []RetiredRef{{Ref: a, Since: 3}}, v.Retired)

	aged := func(age time.Duration) Commit { return Commit{Ages: map[int64]time.Duration{3: age}} }
	v = applyAll(v, aged(time.Hour), aged(time.Minute))
	require.Equal(t, time.Hour, v.Ages[3], "an age must not decrease")

	v = applyAll(v, Commit{Drop: []Ref{a}, Condemn: []string{"a", "file"}})
	require.Empty(t, v.Retired)
	require.Empty(t, v.Ages)
	require.Zero(t, v.Swept)

	v = applyAll(v, Commit{Deleted: []string{"a"}})
	require.Equal(t, []string{"file"}, v.Garbage)
	require.Equal(t, v.Number, v.Swept)
}

func TestWhichOperationsAreKept(t *testing.T) {
	const pending, final, canceled = block.TombstonePending, block.TombstoneFinal, block.TombstoneCanceled
	live := []Target{{Ref: Ref{Manifest: "live"}}}
	dropped := []Target{{Ref: Ref{Manifest: "dropped"}}}
	for _, c := range []struct {
		name        string
		op          Operation
		kept, waits bool
	}{
		{"pending retention", Operation{Kind: KindRetention, State: pending, Targets: live}, true, true},
		{"final retention", Operation{Kind: KindRetention, State: final, Targets: live}, true, false},
		{"undone retention", Operation{Kind: KindRetention, State: canceled, Targets: live}, false, false},
		{"last target is gone", Operation{Kind: KindDeduplication, State: pending, Targets: dropped}, false, false},
		{"orphans", Operation{Kind: KindOrphans, State: pending, Objects: []string{"a"}}, true, true},
		{"no orphans left", Operation{Kind: KindOrphans, State: final}, false, false},
		{"undone deletion", Operation{Kind: KindDeletion, State: canceled}, true, false},
		{"erased tenant", Operation{Kind: KindTenantDeletion, State: final}, true, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			v := applyAll(&Version{}, recording(c.op), Commit{Drop: []Ref{dropped[0].Ref}})
			require.Equal(t, c.kept, len(v.Operations) == 1)
			require.Equal(t, c.waits, len(v.Waiting()) == 1)
		})
	}
}

func TestSettingsLastUntilTheyAreReplaced(t *testing.T) {
	v := &Version{}
	require.Empty(t, v.Retention())
	require.Empty(t, v.ReplicaLabels())

	changed := Settings{Retention: []string{"1y"}, ReplicaLabels: []string{"replica"}, Since: 1}
	v = applyAll(v, Commit{Settings: &changed}, Commit{})
	require.Equal(t, changed.Retention, v.Retention())
	require.Equal(t, changed.ReplicaLabels, v.ReplicaLabels())
	require.Equal(t, []int64{1}, v.Waiting())

	final := changed
	final.FinalReplicaLabels = final.ReplicaLabels
	require.Empty(t, applyAll(v, Commit{Settings: &final}).Waiting())
}

func TestAwaitedDaysAreUnavailable(t *testing.T) {
	days := []block.TimeRange{{From: 10, To: 20}}
	v := applyAll(&Version{}, Commit{Await: days})
	require.NoError(t, v.CheckRestored(0, 9))
	require.Error(t, v.CheckRestored(0, 10))
	require.Error(t, v.CheckRestored(19, 30))
	require.NoError(t, v.CheckRestored(20, 30))

	require.Error(t, v.CheckFullyRestored())
	require.NoError(t, applyAll(v, Commit{Restored: days}).CheckFullyRestored())
	erased := recording(Operation{Kind: KindTenantDeletion, State: block.TombstoneFinal})
	require.NoError(t, applyAll(v, erased).CheckFullyRestored())
}

func TestWhatInvalidatesAPlan(t *testing.T) {
	input := Ref{Manifest: "input", To: 10}
	retiredInput := Ref{Manifest: "retired", To: 10}
	old := applyAll(&Version{}, Commit{Add: []Ref{input}, Retire: []Ref{retiredInput}})
	retention := func(state block.TombstoneState, target Ref) Commit {
		return recording(Operation{Kind: KindRetention, State: state, Targets: []Target{{Ref: target}}})
	}
	for _, c := range []struct {
		name       string
		resolution int64
		commit     Commit
		stillValid bool
	}{
		{"upload", 0, Commit{Add: []Ref{{To: 10}}}, true},
		{"same aggregates", hour, Commit{Add: []Ref{{To: 10, Resolution: hour}}}, false},
		{"other resolution", hour, Commit{Add: []Ref{{To: 10, Resolution: hour / 12}}}, true},
		{"other day", hour, Commit{Add: []Ref{{From: 10, To: 20, Resolution: hour}}}, true},
		{"retired input", 0, Commit{Retire: []Ref{input}}, false},
		{"dropped input", 0, Commit{Drop: []Ref{retiredInput}}, false},
		{"deletion", 0, recording(deletionOf(2, "x")), false},
		{"pending retention", 0, retention(block.TombstonePending, input), true},
		{"final retention", 0, retention(block.TombstoneFinal, input), false},
		{"final retention of another block", 0, retention(block.TombstoneFinal, Ref{}), true},
		{"settings", 0, Commit{Settings: &Settings{Since: 2}}, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			v := applyAll(old, c.commit)
			require.Equal(t, c.stillValid, v.Unchanged(old, input.TimeRange(), c.resolution, []Ref{input, retiredInput}))
		})
	}
}

func TestUndoOfABackfillRetiresItsBlocks(t *testing.T) {
	s := parseScenario(t, "day: a [0,24)\nresults: r [0,24) rule-results")
	op := Operation{ID: 1, Kind: KindRuleBackfill, Targets: []Target{{Ref: RefOf(s.Raw[1])}}}
	v := applyAll(&Version{Blocks: Refs(s.Raw...)}, *Begin(op))
	undoable, others := v.SplitUndoable(s.Raw)
	require.Equal(t, "results", s.format(undoable...))
	require.Equal(t, "day", s.format(others...))

	undo, err := Undo("1")(v)
	require.NoError(t, err)
	require.Equal(t, Refs(others...), applyAll(v, *undo).Blocks)
}

func TestReopenedOperationWarnsOnce(t *testing.T) {
	op := Operation{State: block.TombstoneFinal}.Reopened()
	require.Equal(t, block.TombstonePending, op.State)
	require.Contains(t, op.Reason, "was final")
	require.Equal(t, op, op.Reopened())
}
