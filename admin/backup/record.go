package backup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

const recordPrefix = "__varve__/backups/"

// Record describes a finished backup.
type Record struct {
	Number  int              `json:"number" column:"BACKUP"`
	Time    time.Time        `json:"time" column:"TIME"`
	Bytes   int64            `json:"bytes" column:"BYTES"`
	Tenants map[string]Saved `json:"tenants"`
	// Failed lists the tenants that could not be copied. They are as in the previous backup.
	Failed []string `json:"failed,omitempty" column:"FAILED TENANTS"`
	// Rules holds the contents of the objects in ruleDirs by name. Unlike blocks, they are in no catalog.
	Rules map[string][]byte `json:"rules,omitempty"`
}

// Saved locates a tenant in a backup.
type Saved struct {
	// Commit is a catalog checkpoint in the backup's own catalog. If it is 0, the newest version there applies.
	Commit int64 `json:"commit"`
	// The version of the source, by which the next backup notices a rollback.
	SourceEpoch  int64     `json:"source_epoch"`
	SourceCommit int64     `json:"source_commit"`
	SourceID     ulid.ULID `json:"source_id"`
}

// checkAncestorOf returns an error that wraps catalog.ErrDamaged unless v, the newest version in bkt, continues the
// history that was saved.
func (s Saved) checkAncestorOf(ctx context.Context, bkt objstore.Bucket, tenant string, v *catalog.Version) error {
	savedVersion := &catalog.Version{Epoch: s.SourceEpoch, Number: s.SourceCommit}
	if savedVersion.After(v) {
		return series.Errorf(series.Corrupt, "its catalog was rolled back: it ends at commit %d, but an earlier backup "+
			"has commit %d; %w", v.Number, s.SourceCommit, catalog.ErrDamaged)
	}
	// A zero ID leaves nothing to compare, as in a tenant's first backup. A later epoch means that an operator has
	// accepted a new history, which need not have the saved commit.
	if s.SourceID.IsZero() || s.SourceEpoch != v.Epoch {
		return nil
	}
	commit, err := catalog.ReadCommit(ctx, bkt, tenant, s.SourceCommit)
	if err != nil {
		return err
	}
	if commit.ID != s.SourceID {
		return series.Errorf(series.Corrupt, "its catalog was rolled back, or is in a copy of the bucket: an earlier "+
			"backup has another commit %d; %w", s.SourceCommit, catalog.ErrDamaged)
	}
	return nil
}

func recordName(number int) string { return fmt.Sprintf("%s%06d.json", recordPrefix, number) }

// List returns the sorted numbers of the backups in a bucket.
func List(ctx context.Context, bkt objstore.Bucket) (numbers []int, _ error) {
	names, err := bucket.List(ctx, bkt, recordPrefix)
	for _, name := range names {
		var n int
		if _, err := fmt.Sscanf(path.Base(name), "%d.json", &n); err == nil && name == recordName(n) {
			numbers = append(numbers, n)
		}
	}
	slices.Sort(numbers)
	return numbers, err
}

// Read returns one of the backups in a bucket.
func Read(ctx context.Context, bkt objstore.Bucket, number int) (rec Record, _ error) {
	data, err := bucket.ReadObject(ctx, bkt, recordName(number), math.MaxInt32)
	if bkt.IsObjNotFoundErr(err) {
		return rec, series.Errorf(series.Invalid, "there is no backup %d", number)
	}
	if err != nil {
		return rec, err
	}
	err = format.Unmarshal(data, &rec)
	if errors.Is(err, format.ErrNewer) {
		return rec, fmt.Errorf("%s: %w", recordName(number), err)
	}
	if err != nil {
		return rec, series.Errorf(series.Corrupt, "%s is corrupt, delete it: %w", recordName(number), err)
	}
	if err := rec.validate(number); err != nil {
		return Record{}, series.Errorf(series.Corrupt, "%s is invalid, correct or delete it: %w", recordName(number), err)
	}
	return rec, nil
}

// validate checks the names in a decoded record, under which a restore would read and create objects.
func (rec Record) validate(number int) error {
	if rec.Number != number {
		return fmt.Errorf("it describes backup %d", rec.Number)
	}
	for _, name := range slices.Concat(slices.Sorted(maps.Keys(rec.Tenants)), rec.Failed) {
		if err := tenant.Validate(name); err != nil {
			return err
		}
	}
	for _, name := range slices.Sorted(maps.Keys(rec.Rules)) {
		if !isRuleObject(name) {
			return fmt.Errorf("%.200q is not the name of a tenant's rule group, rule state or statement", name)
		}
	}
	return nil
}

// protectedBackups returns the backups, among the sorted numbers, after which a tenant's catalog began a new epoch: it
// was rebuilt, or restored after a loss. Later backups may lack some of their data, so only Forget deletes them.
func protectedBackups(ctx context.Context, bkt objstore.Bucket, numbers []int) (protected []int, _ error) {
	var previous Record
	for _, n := range numbers {
		s, err := Read(ctx, bkt, n)
		if err != nil {
			return nil, err
		}
		for tenant, saved := range previous.Tenants {
			// s has the tenant too, because copier.begin starts each record with the tenants of the previous one.
			if saved.SourceEpoch != s.Tenants[tenant].SourceEpoch {
				protected = append(protected, previous.Number)
				break
			}
		}
		previous = s
	}
	return protected, nil
}

// Forget deletes the record of an earlier backup, if the newest is readable. The objects stay until Backup next removes
// old ones.
func Forget(ctx context.Context, bkt objstore.Bucket, number int) error {
	numbers, err := List(ctx, bkt)
	switch {
	case err != nil:
		return err
	case !slices.Contains(numbers, number):
		return series.Errorf(series.Invalid, "there is no backup %d", number)
	case number == slices.Max(numbers):
		return series.Errorf(series.Invalid, "backup %d is the newest; make another one first", number)
	}
	if err := CheckNewest(ctx, bkt); err != nil {
		return fmt.Errorf("keeping backup %d, because the newest is damaged: %w", number, err)
	}
	return bucket.Delete(ctx, bkt, recordName(number))
}

// CheckNewest fails if a tenant has vanished from the newest backup, which its catalog alone cannot show.
func CheckNewest(ctx context.Context, bkt objstore.Bucket) error {
	numbers, err := List(ctx, bkt)
	if err != nil {
		return err
	}
	if len(numbers) == 0 {
		return errors.New("no backup has finished")
	}
	// usedObjects loads every tenant that the record names, and fails if one is missing or damaged.
	_, err = usedObjects(ctx, bkt, numbers[len(numbers)-1:])
	return err
}

// Current describes the newest state of any bucket, so that a copy by other tools can be restored too.
func Current(ctx context.Context, bkt objstore.Bucket) (rec Record, _ error) {
	tenants, err := catalog.New(bkt).Tenants(ctx)
	if err != nil {
		return rec, err
	}
	rec.Tenants = map[string]Saved{}
	for _, tenant := range tenants {
		rec.Tenants[tenant] = Saved{} // See Record.load.
	}
	rec.Rules, err = readRules(ctx, bkt)
	return rec, err
}

// load returns the listing of a tenant, or its newest one if no commit is recorded.
// known is an earlier listing, possibly empty, whose manifests need not be read again.
func (rec Record) load(
	ctx context.Context, bkt objstore.Bucket, tenant string, known catalog.Listing,
) (catalog.Listing, error) {
	saved, ok := rec.Tenants[tenant]
	if !ok {
		return catalog.Listing{Version: &catalog.Version{}}, nil // The tenant has only rules.
	}
	if saved.Commit == 0 {
		return load(ctx, catalog.New(bkt), tenant, known)
	}
	commit, err := catalog.ReadCommit(ctx, bkt, tenant, saved.Commit)
	if err != nil {
		return known, err
	}
	// One commit is enough: copyTenant writes it with Catalog.Reset, which makes it a catalog checkpoint that holds the
	// whole version.
	return catalog.LoadVersion(ctx, bkt, new(catalog.Version).Apply(commit), known)
}

// readRules returns the objects in ruleDirs by name. Each is in a subdirectory named after its tenant.
func readRules(ctx context.Context, bkt objstore.Bucket) (map[string][]byte, error) {
	objects := map[string][]byte{}
	for _, dir := range ruleDirs() {
		if err := readRuleDir(ctx, bkt, dir, objects); err != nil {
			return nil, err
		}
	}
	return objects, nil
}

// readRuleDir adds the objects in one of ruleDirs to objects. If a listed object has vanished, it lists again: a ruler
// moves the unfinished work of its queue (see package late) to a new object, which the first listing may have missed.
func readRuleDir(ctx context.Context, bkt objstore.Bucket, dir string, objects map[string][]byte) error {
	for {
		names, err := bucket.List(ctx, bkt, "__varve__/"+dir+"/", objstore.WithRecursiveIter())
		if err != nil {
			return err
		}
		if complete, err := readRuleObjects(ctx, bkt, names, objects); complete || err != nil {
			return err
		}
	}
}

// readRuleObjects adds the named objects that are not in objects yet. It stops at one that has been deleted.
func readRuleObjects(
	ctx context.Context, bkt objstore.Bucket, names []string, objects map[string][]byte,
) (complete bool, _ error) {
	for _, name := range names {
		if !isRuleObject(name) || objects[name] != nil {
			continue
		}
		data, err := bucket.ReadObject(ctx, bkt, name, math.MaxInt32)
		if bucket.IsDeletedSinceListing(ctx, bkt, name, err) {
			return false, nil
		}
		if err != nil {
			return false, err
		}
		objects[name] = data
	}
	return true, nil
}

// ruleDirs returns the directories of Record.Rules, in the order in which they are read.
//
//   - corrections has the operators' verdicts on failures. Each is followed by an entry in late.
//   - ruler has the rule group and model checkpoints, which say up to which step rulers have evaluated.
//   - late has the queue of earlier steps that they have yet to compute or correct; see package late.
//   - rules has the rule groups, and statements has the bills of closed months.
//
// A ruler queues the steps that it has missed before it saves a checkpoint beyond them. If the queue were read first, a
// backup could have that checkpoint without those steps, and a restored ruler would never compute them.
func ruleDirs() []string { return []string{"corrections", "ruler", "late", "rules", "statements"} }

// isRuleObject reports whether name is like "__varve__/rules/acme/1f3c.json", and so can be in Record.Rules.
func isRuleObject(name string) bool {
	elements := strings.Split(name, "/")
	if !bucket.ValidName(name) || len(elements) != 4 {
		return false
	}
	inRuleDir := elements[0] == "__varve__" && slices.Contains(ruleDirs(), elements[1])
	isJSON := path.Ext(strings.TrimSuffix(name, ".gz")) == ".json"
	return inRuleDir && isJSON && tenant.Validate(tenantOf(name)) == nil
}

func tenantOf(ruleObject string) string { return path.Base(path.Dir(ruleObject)) }

func isStatement(name string) bool { return strings.HasPrefix(name, "__varve__/statements/") }
