package catalog

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// Version is the state of a tenant's catalog after a commit. It is immutable. The zero value is an empty catalog.
type Version struct {
	// Number and ID identify the last commit.
	Number int64     `json:"number"`
	ID     ulid.ULID `json:"id"`
	// Epoch increases when an operator declares a new history; see Catalog.Reset.
	Epoch int64 `json:"epoch,omitzero"`
	// CopyOf is set if a backup has begun the epoch. It is the commit that was copied.
	CopyOf block.CommitRef `json:"copy_of,omitzero"`

	// Blocks are the live blocks, in the order in which they were added.
	Blocks []Ref `json:"blocks,omitempty"`
	// Retired blocks keep their files for running queries, and in case the blocks that replaced them are corrupt.
	Retired []RetiredRef `json:"retired,omitempty"`
	// Garbage lists the objects that may be deleted at any moment.
	//
	// INVARIANT: No commit adds a block with any of them (Catalog.Add checks this), and their names are never used
	// again (see block.NewUploadID).
	Garbage []string `json:"garbage,omitempty"`
	// Swept is the last commit that took objects off Garbage, or reset the catalog. While it stays the same, a retry of
	// Catalog.Add need not check again that its files exist.
	Swept int64 `json:"swept,omitzero"`
	// Awaited lists the days that had no blocks when a restore began, and that it has yet to add.
	Awaited []block.TimeRange `json:"awaited,omitempty"`

	// Operations are sorted by ID. Those that an admin has requested stay for ever, and the others while they are active.
	Operations []Operation `json:"operations,omitempty"`
	// Settings is nil until a compactor has seen the tenant.
	Settings *Settings `json:"settings,omitempty"`
	// Ages holds, for the commits in Waiting, how long compactors have run since they first saw them. Undo windows are
	// measured in this running time, so that a wrong wall clock cannot end one early.
	Ages map[int64]time.Duration `json:"ages,omitempty"`

	selectors selectorCache
}

// Ref identifies a block, or one day of a monthly block.
type Ref struct {
	Manifest   string `json:"manifest"` // Object name.
	From       int64  `json:"from"`
	To         int64  `json:"to"`
	Resolution int64  `json:"resolution,omitzero"` // In milliseconds; 0 for raw samples.
}

// RefOf returns the reference to a published block or day.
func RefOf(m *block.Manifest) Ref {
	return Ref{Manifest: m.Name(), From: m.From, To: m.To, Resolution: m.Resolution}
}

// Refs returns the references to published blocks, with monthly ones split into days.
func Refs(blocks ...*block.Manifest) (refs []Ref) {
	for _, m := range blocks {
		for _, day := range m.SplitDays() {
			refs = append(refs, RefOf(day))
		}
	}
	return refs
}

// TimeRange returns the time range of the block or day.
func (r Ref) TimeRange() block.TimeRange { return block.TimeRange{From: r.From, To: r.To} }

// RetiredRef is a block that is no longer live.
type RetiredRef struct {
	Ref
	Since int64 `json:"since"` // The commit that retired it.
}

// Settings are the flags by which the compactor removes data.
type Settings struct {
	Retention     []string `json:"retention,omitempty"`
	ReplicaLabels []string `json:"replica_labels,omitempty"` // Sorted.
	// FinalReplicaLabels start as the first ReplicaLabels to be recorded. They follow a change of ReplicaLabels once it
	// has lasted for a whole undo window.
	FinalReplicaLabels []string `json:"final_replica_labels,omitempty"`
	// Since is the commit that recorded Retention and ReplicaLabels, and Window the undo window at that time.
	Since  int64         `json:"since"`
	Window time.Duration `json:"window"`
}

// ReplicaLabelsFinal reports whether a change of the replica labels no longer has to be reversible.
func (s *Settings) ReplicaLabelsFinal() bool {
	return s == nil || slices.Equal(s.ReplicaLabels, s.FinalReplicaLabels)
}

// Commit is one entry of the log. Catalog.Update sets the first group of fields.
type Commit struct {
	Format int       `json:"format"`
	Number int64     `json:"number"` // Starts at 1.
	ID     ulid.ULID `json:"id"`
	Parent ulid.ULID `json:"parent"`
	Time   time.Time `json:"time"` // By the writer's clock, and only for display.
	Writer string    `json:"writer"`
	// Base, if set, makes the commit a catalog checkpoint. The changes apply to it, so readers need no earlier commit.
	Base *Version `json:"base,omitempty"`

	Kind   Kind   `json:"kind"`
	Reason string `json:"reason"`

	Add        []Ref                   `json:"add,omitempty"`
	Retire     []Ref                   `json:"retire,omitempty"`
	Drop       []Ref                   `json:"drop,omitempty"`       // Retired blocks to forget.
	Condemn    []string                `json:"condemn,omitempty"`    // Objects to add to Version.Garbage.
	Deleted    []string                `json:"deleted,omitempty"`    // Objects to take off Version.Garbage.
	Operations []Operation             `json:"operations,omitempty"` // Each replaces the one with its ID.
	Await      []block.TimeRange       `json:"await,omitempty"`      // Days to add to Version.Awaited.
	Restored   []block.TimeRange       `json:"restored,omitempty"`   // Days to take off Version.Awaited.
	Settings   *Settings               `json:"settings,omitempty"`
	Ages       map[int64]time.Duration `json:"ages,omitempty"`
}

// Kind says why a commit was made.
type Kind string

// Kinds of commits that remove no data by themselves. See Operation for the others.
const (
	KindCreate     Kind = "create"
	KindUpload     Kind = "upload"
	KindImport     Kind = "import"
	KindRules      Kind = "rules" // Results of rules that are added, or corrections of the GPU model.
	KindCompaction Kind = "compaction"
	KindCleanup    Kind = "cleanup"
	KindSettings   Kind = "settings"
	KindRestore    Kind = "restore"
	KindUndo       Kind = "undo"
	KindErase      Kind = "erase" // The end of an undo window.
)

// Apply returns the version that follows v by c.
func (v *Version) Apply(c *Commit) *Version {
	// The copy shares its slices with an immutable version, so they are replaced below, never modified.
	next := *v
	if c.Base != nil {
		next = *c.Base
	}
	next.Number = c.Number
	next.ID = c.ID

	// A block that is added again moves to the end, instead of being listed twice.
	next.Blocks = removeAndAppend(next.Blocks, slices.Concat(c.Retire, c.Add), c.Add)

	moved := setOf(slices.Concat(c.Add, c.Retire, c.Drop))
	next.Retired = slices.DeleteFunc(slices.Clone(next.Retired), func(r RetiredRef) bool { return moved[r.Ref] })
	for _, ref := range c.Retire {
		next.Retired = append(next.Retired, RetiredRef{Ref: ref, Since: c.Number})
	}

	next.Garbage = removeAndAppend(next.Garbage, c.Deleted, c.Condemn)
	if len(c.Deleted) > 0 {
		next.Swept = c.Number
	}

	next.Operations = applyOperations(next.Operations, c)
	next.selectors = v.selectors.next(next.Operations)
	next.Settings = cmp.Or(c.Settings, next.Settings)

	next.Awaited = removeAndAppend(next.Awaited, slices.Concat(c.Restored, c.Await), c.Await)
	if next.Erasing() { // The tenant's deletion is final, so there is nothing left to restore.
		next.Awaited = nil
	}

	// Ages never decrease, and are forgotten once nothing waits for them.
	ages := map[int64]time.Duration{}
	for _, n := range next.Waiting() {
		ages[n] = max(next.Ages[n], c.Ages[n])
	}
	next.Ages = ages
	return &next
}

// CheckRestored returns a series.Unavailable error if an awaited day overlaps [mint, maxt], in Unix milliseconds.
func (v *Version) CheckRestored(mint, maxt int64) error {
	for _, day := range slices.Backward(v.Awaited) {
		if day.From <= maxt && mint < day.To {
			return series.Errorf(series.Unavailable, `%s has not been restored yet; let "varve bucket restore" finish, `+
				`or give up the missing days with "varve bucket rebuild" (a preview until you add --confirm)`,
				cliutil.Day(day.From))
		}
	}
	return nil
}

// CheckFullyRestored is like CheckRestored for all time.
func (v *Version) CheckFullyRestored() error { return v.CheckRestored(-EndOfTime, EndOfTime) }

// Waiting returns the sorted commits whose age decides when something becomes irreversible.
func (v *Version) Waiting() []int64 {
	waiting := map[int64]bool{}
	for _, r := range v.Retired {
		waiting[r.Since] = true
	}
	for _, op := range v.Undoable() {
		waiting[op.Since] = true
	}
	// The undo window has ended, but the tenant's files must still outlast the compactor's deletion delay.
	if v.Erasing() {
		waiting[v.TenantDeletion().Since] = true
	}
	if !v.Settings.ReplicaLabelsFinal() {
		waiting[v.Settings.Since] = true
	}
	return slices.Sorted(maps.Keys(waiting))
}

// Unchanged reports whether a block of the given range and resolution that was planned in the version old, from the
// given inputs, is still valid in v. Raw blocks that have been uploaded since do not matter: a later job merges them.
func (v *Version) Unchanged(old *Version, tr block.TimeRange, resolution int64, inputs []Ref) bool {
	isInput := setOf(inputs)
	return slices.Equal(v.planFacts(tr, resolution, isInput), old.planFacts(tr, resolution, isInput))
}

// planFacts lists everything in v that the plan for a block depends on. The list is good only for comparing.
func (v *Version) planFacts(tr block.TimeRange, resolution int64, isInput map[Ref]bool) (facts []any) {
	// Which inputs are live or retired, and which aggregates exist for the same time.
	for _, ref := range v.Blocks {
		isRival := resolution > 0 && ref.Resolution == resolution && ref.TimeRange().Overlaps(tr)
		if isInput[ref] || isRival {
			facts = append(facts, ref)
		}
	}
	for _, r := range v.Retired {
		if isInput[r.Ref] {
			facts = append(facts, r)
		}
	}

	// Which operations have tombstones in the range, and which irreversible ones target the inputs.
	for _, op := range v.Operations {
		if op.Overlaps(tr) {
			facts = append(facts, op.ID)
		}
		for _, t := range op.Targets {
			if isInput[t.Ref] && op.State == block.TombstoneFinal {
				facts = append(facts, op.ID, t.Ref)
			}
		}
	}

	var settingsSince int64
	if v.Settings != nil {
		settingsSince = v.Settings.Since
	}
	return append(facts, v.Epoch, settingsSince)
}

// Retention returns the retention rules that a compactor last recorded.
func (v *Version) Retention() []string {
	if v.Settings == nil {
		return nil
	}
	return v.Settings.Retention
}

// ReplicaLabels returns the sorted replica labels that a compactor last recorded.
func (v *Version) ReplicaLabels() []string {
	if v.Settings == nil {
		return nil
	}
	return v.Settings.ReplicaLabels
}

func setOf[T comparable](list []T) map[T]bool {
	set := make(map[T]bool, len(list))
	for _, e := range list {
		set[e] = true
	}
	return set
}

// without returns the elements of list that are not in remove. It does not modify list.
func without[T comparable](list, remove []T) []T {
	set := setOf(remove)
	return slices.DeleteFunc(slices.Clone(list), func(e T) bool { return set[e] })
}

// removeAndAppend returns the elements of list that are not in remove, followed by add. It does not modify list, and
// copies it at most once: ten years have 11,000 blocks, and a new reader applies up to 50 commits to them.
func removeAndAppend[T comparable](list, remove, add []T) []T {
	if len(remove)+len(add) == 0 {
		return list
	}
	set := setOf(remove)
	result := make([]T, 0, len(list)+len(add))
	for _, e := range list {
		if !set[e] {
			result = append(result, e)
		}
	}
	result = append(result, add...)
	if len(result) == 0 {
		return nil // As in a decoded checkpoint.
	}
	return slices.Clip(result) // Later versions share it, so an append must copy it.
}
