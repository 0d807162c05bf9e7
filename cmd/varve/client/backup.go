package client

import (
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/admin/backup"
	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/installation"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// CheckFlags say how backup, restore and rebuild deal with files.
type CheckFlags struct {
	Checksums   bool `help:"Read the files that are already in place, to find corrupt ones. By default, only their sizes are checked."`
	Concurrency int  `default:"8" help:"Number of files to copy or check at a time."`
}

func (f CheckFlags) options(e *bucketEnv, dryRun bool) backup.Options {
	show := func(tenant string, done, total int64) {
		e.progress.Show(fmt.Sprintf("tenant %s: %s of %s", tenant, cliutil.Bytes(done), cliutil.Bytes(total)))
	}
	return backup.Options{DryRun: dryRun, Checksums: f.Checksums, Concurrency: f.Concurrency, Progress: show}
}

// Values of openLocation's create.
const (
	mustExist       = false
	createIfMissing = true
)

// openLocation opens a directory, or the bucket that a file configures. With create, the directory may be new.
func openLocation(e cli.Env, name string, create bool) (*bucket.Client, error) {
	if strings.Contains(name, ":/") {
		return nil, series.Errorf(series.Invalid,
			"expected a directory or a file like --objstore.config-file, not a URL")
	}
	info, err := os.Stat(name)
	if err != nil {
		// A mistyped name of a configuration file must not become a directory.
		ext := filepath.Ext(name)
		looksLikeFile := ext == ".yml" || ext == ".yaml"
		if create && !looksLikeFile {
			return bucket.OpenDir(name)
		}
		return nil, err
	}
	if info.IsDir() {
		return bucket.OpenDir(name)
	}

	config, err := os.ReadFile(name)
	if err != nil {
		return nil, err
	}
	return bucket.Open(e.Ctx, config)
}

// requireLive fails if the bucket is a backup.
func (e *bucketEnv) requireLive() error {
	record, err := installation.Read(e.Ctx, e.bucket)
	if record.Backup {
		return series.Errorf(series.Invalid, "the storage flags select a backup, but must select the live bucket; "+
			"if this backup is to become that, first start a server on it")
	}
	return err
}

// existingTenants is like tenants, but fails if there are none, as after a typo.
func (e *bucketEnv) existingTenants(name string) ([]string, error) {
	tenants, err := e.catalog.Tenants(e.Ctx)
	switch {
	case err != nil:
		return nil, err
	case len(tenants) == 0:
		return nil, series.Errorf(series.Invalid, "%s has nothing under %s/: check the location, or wait for an upload",
			e.bucket.Where(), block.RootPrefix)
	case name != allTenants && !slices.Contains(tenants, name):
		return nil, series.Errorf(series.Invalid,
			`tenant %s has no blocks; run "varve bucket ls" to list tenants`, name)
	}
	return e.tenants(name)
}

// printChanges prints what a command has done, even if it then failed with err.
func (e *bucketEnv) printChanges(changes []backup.Change, err error, summary string) error {
	e.progress.End()
	if len(changes) > 0 || e.flags.wantsJSON() {
		err = errors.Join(err, printRows(e, changes))
	}
	if err != nil {
		return err
	}
	fmt.Fprintln(e.Stderr, summary)
	return nil
}

type bucketBackupCmd struct {
	Dest string `arg:"" help:"Directory, or a file like --objstore.config-file."`
	Keep uint16 `placeholder:"N" help:"After a successful backup, delete all but the newest N. The last backup before a catalog was rebuilt, or restored after a loss, also stays. By default, nothing is ever deleted."`

	AlertAfter time.Duration `placeholder:"DURATION" help:"For scheduled backups: have VarveBackupOverdue fire unless another backup succeeds within this time, such as 48h. By default, a backup leaves that alert as it is."`
	CheckFlags
}

func (c *bucketBackupCmd) Run(e cli.Env, parent *bucketCmd) error { return parent.run(e, c.backup) }

func (c *bucketBackupCmd) backup(e *bucketEnv) error {
	if c.AlertAfter < 0 {
		return series.Errorf(series.Invalid, "--alert-after must not be negative, got %s", c.AlertAfter)
	}
	if _, err := e.existingTenants(allTenants); err != nil {
		return err
	}
	if err := e.requireLive(); err != nil {
		return err
	}
	// A job that fails from its first run on must become overdue too. An unreadable time is replaced after a success.
	if due, err := backup.ReadDue(e.Ctx, e.bucket); err == nil && due.IsZero() {
		c.setDue(e)
	}
	dst, err := c.claimDestination(e)
	if err != nil {
		return err
	}

	dstCatalog := e.flags.OpenCatalog(dst, e.Now)
	dstCatalog.Dir = "" // The local copy of the catalog describes the live bucket, not the destination.
	s, copied, err := backup.Backup(e.Ctx, e.catalog, dstCatalog, int(c.Keep), c.options(e, false))
	madeBackup := s.Number != 0
	if !madeBackup {
		return err
	}

	// If only some tenants have failed, there is both a backup to print and an error to return.
	s.Rules = nil // It holds whole objects, which JSON output would print.
	err = errors.Join(err, printRows(e, []backup.Record{s}))
	fmt.Fprintf(e.Stderr, "copied %s; samples that ingesters have yet to upload are not included\n",
		cliutil.Bytes(copied))
	if err != nil {
		return err
	}
	c.setDue(e)
	if c.Keep > 0 {
		return c.explainProtected(e, dst)
	}
	return nil
}

// setDue tells the servers when the next backup is due. It only warns of a failure, because read access to the live
// bucket is enough for a backup.
func (c *bucketBackupCmd) setDue(e *bucketEnv) {
	if c.AlertAfter == 0 {
		return
	}
	if err := backup.WriteDue(e.Ctx, e.bucket, e.Now().Add(c.AlertAfter)); err != nil {
		fmt.Fprintf(e.Stderr, "warning: VarveBackupOverdue will not know of this backup: %v; "+
			"allow writes to %s, or omit --alert-after\n", err, backup.DueObject)
	}
}

// explainProtected names the backups that have stayed in spite of --keep.
func (c *bucketBackupCmd) explainProtected(e *bucketEnv, dst *bucket.Client) error {
	numbers, err := backup.List(e.Ctx, dst)
	// The numbers ascend, and Backup has already deleted what it may, so all before the newest c.Keep are protected.
	protected := numbers[:max(0, len(numbers)-int(c.Keep))]
	for _, n := range protected {
		fmt.Fprintf(e.Stderr, "kept backup %d: a catalog was restored or rebuilt after it, "+
			"so later backups may lack some of its data; once you no longer need it, "+
			"run \"%s\"\n",
			n, cliutil.Command("varve", "bucket", "backups", cliutil.PathArg(c.Dest), fmt.Sprint("--delete=", n)))
	}
	return err
}

// claimDestination opens the destination, and marks it as that of this installation's backups.
func (c *bucketBackupCmd) claimDestination(e *bucketEnv) (*bucket.Client, error) {
	dir := c.Dest
	if info, err := os.Stat(c.Dest); err == nil && info.Mode().IsRegular() {
		config, _ := os.ReadFile(c.Dest) // openLocation reports the error.
		dir = bucket.DirOf(config)
	}
	// dir is empty if the file configures a remote bucket.
	if dir != "" {
		if err := e.flags.CheckBackupDir(dir); err != nil {
			return nil, err
		}
	}

	dst, backups, err := openBackups(e.Env, c.Dest, createIfMissing)
	if err != nil {
		return nil, err
	}
	if err := backups.Claim(e.Ctx, e.bucket); err != nil {
		return nil, err
	}
	return dst, dst.CheckCommits(e.Ctx)
}

// openBackups is like openLocation, and also opens the backups there. Its messages name the location, so that nobody
// applies their advice to the live bucket.
func openBackups(e cli.Env, name string, create bool) (*bucket.Client, *backup.Destination, error) {
	bkt, err := openLocation(e, name, create)
	if err != nil {
		return nil, nil, err
	}
	backups, err := backup.OpenDestination(e.Ctx, bkt)
	if err != nil {
		return nil, nil, fmt.Errorf("backup in %s: %w", bkt.Where(), err)
	}
	if backups.LacksInstallation() {
		fmt.Fprintf(e.Stderr, "warning: %s has lost %s, which says whose backups these are; "+
			"\"varve bucket backup\" writes it again\n", bkt.Where(), installation.Object)
	}
	return bkt, backups, nil
}

// warnOfRoot warns that the server may be unable to use files that root has restored. CheckUser cannot catch this on a
// new disk, where nothing shows which user the server will run as.
func warnOfRoot(e cli.Env, bkt *bucket.Client) {
	if os.Geteuid() != 0 || bkt.LocalDir == "" {
		return
	}
	fmt.Fprintf(e.Stderr, "warning: the new files belong to root; if Varve runs as another user, "+
		"run \"chown -R USER\" on %s and on --storage.path\n", cliutil.Command(bkt.LocalDir))
}

type bucketBackupsCmd struct {
	Source string `arg:"" help:"Directory, or a file like --objstore.config-file."`
	Delete int    `placeholder:"N" help:"First delete backup N, which must not be the newest. The next backup with --keep frees its space."`
}

func (c *bucketBackupsCmd) Run(e cli.Env, parent *bucketCmd) error {
	src, err := openLocation(e, c.Source, mustExist)
	if err != nil {
		return err
	}
	if c.Delete != 0 {
		if err := backup.Forget(e.Ctx, src, c.Delete); err != nil {
			return err
		}
	}
	numbers, err := listBackups(e, src)
	if err != nil {
		return err
	}

	var rows []backup.Record
	for _, n := range numbers {
		s, readErr := backup.Read(e.Ctx, src, n)
		s.Number = n
		s.Rules = nil // It holds whole objects, which JSON output would print.
		rows = append(rows, s)
		err = errors.Join(err, readErr)
	}
	return errors.Join(err, cliutil.List(e.Stdout, parent.wantsJSON(), rows))
}

func listBackups(e cli.Env, src *bucket.Client) ([]int, error) {
	numbers, err := backup.List(e.Ctx, src)
	if err != nil {
		return nil, err
	}
	if len(numbers) == 0 {
		return nil, series.Errorf(series.Invalid, "%s has no finished backup", src.Where())
	}
	return numbers, nil
}

type bucketRestoreCmd struct {
	Source string `arg:"" help:"Directory, or a file like --objstore.config-file. It holds backups, or any other copy of a bucket."`
	Backup int    `placeholder:"N" help:"Number of the backup, from \"varve bucket backups\". Defaults to the newest."`

	Tenant  []string         `placeholder:"NAME" help:"Restore only these tenants."`
	Start   cliutil.TimeFlag `placeholder:"TIME" help:"Start of the time range, such as 2026-12-20 or -7d. Each UTC day that overlaps the range is restored whole. With --start or --end, rule groups are not restored."`
	End     cliutil.TimeFlag `placeholder:"TIME" help:"End of the time range, exclusive: with 2026-12-01, the last day is November 30."`
	Replace bool             `help:"Replace the days that cannot be merged with the backup. Their newer samples then exist only in the newest backup, which must have them."`
	Salvage bool             `help:"If the catalog of the backup is damaged, restore all complete blocks in the source. Data that was deleted may come back."`
	DryRun  bool             `help:"Only show what would be restored."`

	SourceInstallation string `placeholder:"ID" help:"Accept a backup of this other installation, such as a lost one that the present one replaces."`
	CheckFlags
}

func (c *bucketRestoreCmd) Run(e cli.Env, parent *bucketCmd) error {
	src, backups, err := openBackups(e, c.Source, mustExist)
	if err != nil {
		return err
	}
	s, err := c.selectBackup(e, src, backups)
	if err != nil {
		return fmt.Errorf("backup in %s: %w", src.Where(), err)
	}

	if !c.DryRun {
		if err := parent.CheckUser(); err != nil {
			return err
		}
	}
	cfg := parent.Installation()
	// A refusal of the bucket must not advise running this very command.
	cfg.Restore = true
	dst, err := parent.OpenBucketAs(e.Ctx, cfg) // Unlike for other commands, it may be new.
	if err != nil {
		return err
	}
	return parent.runOn(e, dst, func(e *bucketEnv) error { return c.restore(e, src, backups, s) })
}

// selectBackup selects what to restore: the backup that --backup names, the newest one, or the current state of a
// source that is a plain copy of a bucket.
func (c *bucketRestoreCmd) selectBackup(
	e cli.Env, src *bucket.Client, backups *backup.Destination,
) (rec backup.Record, err error) {
	switch {
	case c.Backup != 0:
		rec, err = backup.Read(e.Ctx, src, c.Backup)
	case backups.IsBackup():
		rec, err = backups.Newest(e.Ctx)
	default:
		rec, err = backup.Current(e.Ctx, src)
	}

	// rec has no Number if it was derived from the catalogs, for lack of a stored record.
	switch {
	case err != nil:
		return rec, err
	case rec.Number > 0:
		fmt.Fprintf(e.Stderr, "using backup %d of %s\n", rec.Number, cliutil.Time(rec.Time.UnixMilli()))
	case len(rec.Tenants) == 0:
		return rec, series.Errorf(series.Invalid,
			"it has no finished backup; name the directory or prefix that contains __varve__")
	case backups.IsBackup():
		fmt.Fprintln(e.Stderr, "warning: the newest backup has not finished, or has lost its record; "+
			"using the last complete copy of each tenant, so check that no tenant is missing")
	}
	return rec, nil
}

func (c *bucketRestoreCmd) restore(
	e *bucketEnv, src *bucket.Client, backups *backup.Destination, rec backup.Record,
) error {
	sel := backup.Selection{Tenants: c.Tenant, Replace: c.Replace, Salvage: c.Salvage}
	if c.Start != "" || c.End != "" {
		// The defaults are halved so that they do not overflow when Restore rounds them to whole days.
		sel.Days = &block.TimeRange{
			From: c.Start.Millis(e.Now(), math.MinInt64/2),
			To:   c.End.Millis(e.Now(), math.MaxInt64/2),
		}
		if sel.Days.From >= sel.Days.To {
			return series.Errorf(series.Invalid, "--start must be before --end, which is exclusive")
		}
	}
	if err := c.prepareBucket(e, src); err != nil {
		return err
	}

	// A restore that fails may still have made changes, which are recorded and printed like any others.
	changes, err := backup.Restore(e.Ctx, src, rec, e.catalog, sel, c.options(e, c.DryRun))
	copied := slices.ContainsFunc(changes, func(c backup.Change) bool { return c.Action == "restore" })
	if copied && !c.DryRun {
		defer warnOfRoot(e.Env, e.bucket)
	}

	// A bucket on new disks is a new installation, whose backups the destination would refuse. After a restore of all
	// tenants and days, record its origin, by which Destination.Claim lets it continue these backups.
	selectsAll := len(sel.Tenants) == 0 && sel.Days == nil
	tookEffect := !c.DryRun && (copied || err == nil)
	if selectsAll && tookEffect && backups.IsBackup() {
		err = errors.Join(err, backups.RecordRestore(e.Ctx, e.bucket))
	}
	return e.printChanges(changes, err, c.summarize(changes, e.bucket))
}

// prepareBucket checks that the live bucket may be restored from src. If the bucket has lost its installation ID, it
// first gets that of the data directory.
func (c *bucketRestoreCmd) prepareBucket(e *bucketEnv, src *bucket.Client) error {
	if err := e.requireLive(); err != nil {
		return err
	}
	if !c.DryRun {
		if err := e.bucket.CheckCommits(e.Ctx); err != nil {
			return err
		}
		if err := installation.Reclaim(e.Ctx, e.flags.Installation(), e.bucket); err != nil {
			return err
		}
	}
	return installation.CheckSource(e.Ctx, src, e.bucket, c.SourceInstallation)
}

func (c *bucketRestoreCmd) summarize(changes []backup.Change, dst *bucket.Client) string {
	hasChanges := slices.ContainsFunc(changes, func(c backup.Change) bool { return c.Action != "warn" })
	if !hasChanges {
		return "nothing to restore; try an earlier --backup, or --checksums if files are corrupt"
	}
	if c.DryRun {
		return "dry run: nothing was changed"
	}
	return fmt.Sprintf("restored into %s; running servers apply changes within two minutes", dst.Where())
}

type bucketRebuildCmd struct {
	Tenant  string `placeholder:"NAME" help:"Rebuild only this tenant."`
	Confirm bool   `help:"Make the changes. Without this flag, the command only shows them."`
	CheckFlags
}

func (c *bucketRebuildCmd) Run(e cli.Env, parent *bucketCmd) error {
	if c.Confirm {
		if err := parent.CheckUser(); err != nil {
			return err
		}
	}
	return parent.run(e, c.rebuild)
}

// selectTenants accepts a --tenant that the bucket does not list, because all of its objects may have vanished.
func (c *bucketRebuildCmd) selectTenants(e *bucketEnv) ([]string, error) {
	if c.Tenant == "" {
		return e.existingTenants(allTenants)
	}
	return []string{c.Tenant}, tenant.Validate(c.Tenant)
}

func (c *bucketRebuildCmd) rebuild(e *bucketEnv) error {
	tenants, err := c.selectTenants(e)
	if err != nil {
		return err
	}
	if err := e.requireLive(); err != nil {
		return err
	}

	var all []backup.Change
	for i, name := range tenants {
		e.showProgress(i, len(tenants), "tenants")
		changes, tenantErr := backup.Rebuild(e.Ctx, e.catalog, name, c.options(e, !c.Confirm))
		all = append(all, changes...)
		err = errors.Join(err, tenantErr)
	}

	outcome := "rebuilt; running servers apply changes within two minutes"
	if !c.Confirm {
		outcome = "preview only: pass --confirm to accept the bucket as it is, with any changes above"
	}
	return e.printChanges(all, err, c.summarizeLoss(all)+"\n"+outcome)
}

// summarizeLoss says whether the changes of a rebuild give up any samples.
func (c *bucketRebuildCmd) summarizeLoss(changes []backup.Change) string {
	summary := "no samples were lost"
	for _, change := range changes {
		if change.Action == backup.ActionLost {
			return `samples were lost: see "lost" above; a backup may still have them`
		}
		lostCommits := change.Action == "accept" // backup.Rebuild reports a damaged catalog this way.
		if lostCommits {
			summary = "no samples were lost from any known block, " +
				"but the lost commits may have added blocks that are gone"
		}
	}
	if !c.Checksums {
		summary += "; only file sizes were checked, see --checksums"
	}
	return summary
}
