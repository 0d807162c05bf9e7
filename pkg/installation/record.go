// Package installation keeps processes away from buckets that are not theirs. An installation is a single process or a
// cluster. Its random ID is in its bucket and on each of its disks. See docs/design/catalog.md.
package installation

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/format"
)

const (
	// File is the name of the record in a data directory. Its format is that of the whole directory.
	File = "installation.json"
	// Object is the name of the record in a bucket. Its format is that of the whole bucket.
	Object = "__varve__/" + File

	// dirFormat is the format of a data directory.
	dirFormat = 4
	// bucketFormat is the format of a bucket. An ingester raises an older format when it is admitted, and a backup
	// raises that of its destination. Older builds then refuse the bucket instead of misreading it.
	// This release both reads up to it and writes it. To allow a rollback, a later format must be read one release
	// before it is written; see docs/reference/compatibility.md.
	bucketFormat = 2

	idLength = 12 // 60 bits. IDs are gossiped, where space is scarce.
)

// Record says whom a bucket belongs to. It is zero if the bucket has not been claimed.
type Record struct {
	Format int `json:"format"`

	// ID is the installation's name, such as "5QX2". After a takeover with new disks it has a suffix, as in "5QX2-K7",
	// which shuts out the old disks. Backups and commands go by the name alone.
	ID string `json:"id"`
	// Holder is the only disk that may use the bucket, because no other knows of its recent samples. It is empty in a
	// running cluster.
	Holder string `json:"holder,omitzero"`
	// Backup marks a copy, which no server changes unless it is told to take it over.
	Backup bool `json:"backup,omitzero"`
	// Nonce changes with every write. A process that is refused prints a takeover code, with which an operator can
	// override the refusal. The code is derived from the nonce, so it works only once.
	Nonce string `json:"nonce"`
}

// nameOf returns an ID without its suffix.
func nameOf(id string) string {
	name, _, _ := strings.Cut(id, "-")
	return name
}

// successorID returns the ID after a takeover with new disks. It is the same for members that take over at once.
func (r Record) successorID() string {
	sum := sha256.Sum256([]byte(r.Nonce))
	return fmt.Sprintf("%s-%X", nameOf(r.ID), sum[:3])
}

var errCorrupt = fmt.Errorf("%w: %s is corrupt; delete it and try again", ErrRefused, Object)

// Read returns the record of a bucket.
func Read(ctx context.Context, bkt objstore.BucketReader) (r Record, _ error) {
	data, err := bucket.ReadObject(ctx, bkt, Object, bucket.MaxMetadataBytes)
	if bkt.IsObjNotFoundErr(err) {
		return r, nil
	}
	if err != nil {
		return r, err
	}
	if err := format.CheckUpTo(data, bucketFormat); err != nil {
		return r, fmt.Errorf("%w: %s: %w", ErrRefused, Object, err)
	}
	if err := json.Unmarshal(data, &r); err != nil || r.ID == "" {
		return r, errCorrupt
	}
	return r, nil
}

// CheckFormats fails if a newer release has written the data directory or the bucket, whoever they belong to.
func CheckFormats(ctx context.Context, dir string, bkt objstore.BucketReader) error {
	if _, err := readDisk(dir); errors.Is(err, format.ErrNewer) {
		return err
	}
	return checkBucketFormat(ctx, bkt)
}

// checkBucketFormat fails if a newer release has written the bucket. Unlike Read, it accepts a corrupt record.
func checkBucketFormat(ctx context.Context, bkt objstore.BucketReader) error {
	if _, err := Read(ctx, bkt); !errors.Is(err, errCorrupt) {
		return err
	}
	return nil
}

// replace writes r in place of old. Of several processes that find a bucket unclaimed, only one succeeds.
func (r Record) replace(ctx context.Context, bkt objstore.Bucket, old Record) error {
	r.Format = bucketFormat
	r.Nonce = rand.Text()[:idLength]
	data, _ := json.Marshal(r) // Cannot fail.
	if old.ID == "" {
		return bucket.CreateObject(ctx, bkt, Object, data)
	}
	if err := checkBucketFormat(ctx, bkt); err != nil { // old may have been read long ago.
		return err
	}
	return bucket.WriteObject(ctx, bkt, Object, data)
}

// MarkBackup declares dst a backup of src. Call it before anything else is written to dst, and do not copy Object. It
// fails if a server uses dst, or if dst is a backup of another installation.
func MarkBackup(ctx context.Context, src objstore.BucketReader, dst objstore.Bucket) error {
	from, srcErr := Read(ctx, src)
	to, dstErr := Read(ctx, dst)
	if err := errors.Join(srcErr, dstErr); err != nil {
		return err
	}
	switch {
	case to.ID != "" && !to.Backup:
		return fmt.Errorf("the destination is not a backup, but the bucket of installation %s; choose an empty one", to.ID)
	case to.ID == "" || to.ID == unclaimedSourceID:
		return Record{ID: cmp.Or(from.ID, unclaimedSourceID), Backup: true}.replace(ctx, dst, to)
	case nameOf(to.ID) != nameOf(from.ID):
		return fmt.Errorf("the destination is a backup of another installation, %s; choose a new one", to.ID)
	case to.Format < bucketFormat:
		return to.replace(ctx, dst, to)
	}
	return nil
}

// TransferBackup is like MarkBackup, but dst may be a backup of another installation, which src has replaced.
func TransferBackup(ctx context.Context, src objstore.BucketReader, dst objstore.Bucket) error {
	from, srcErr := Read(ctx, src)
	to, dstErr := Read(ctx, dst)
	if err := errors.Join(srcErr, dstErr); err != nil {
		return err
	}
	if !to.Backup || nameOf(to.ID) == nameOf(from.ID) {
		return MarkBackup(ctx, src, dst)
	}
	return Record{ID: cmp.Or(from.ID, unclaimedSourceID), Backup: true}.replace(ctx, dst, to)
}

// CheckSource fails if src, a backup or a copy of a bucket, belongs to another installation than dst, unless that
// installation is the accepted one. It also fails if src has a newer format than dst, which an older build could then
// misread.
func CheckSource(ctx context.Context, src, dst objstore.BucketReader, accepted string) error {
	from, srcErr := Read(ctx, src)
	to, dstErr := Read(ctx, dst)
	if err := errors.Join(srcErr, dstErr); err != nil {
		return err
	}
	if to.ID != "" && to.Format < from.Format {
		return fmt.Errorf("the backup has format %d, but the bucket still has format %d; start this release of Varve "+
			"on the bucket once, which raises its format, and then restore", from.Format, to.Format)
	}
	source := nameOf(from.ID)
	eitherUnclaimed := to.ID == "" || source == "" || source == unclaimedSourceID
	if eitherUnclaimed || source == nameOf(to.ID) || source == nameOf(accepted) {
		return nil
	}
	return fmt.Errorf("the backup is of installation %s, but the bucket belongs to installation %s. A restore would add "+
		"the samples, rule groups and deletions of the one to the other, and cannot be undone. If that is right, for "+
		"example because this installation replaces a lost one, add --source-installation=%[1]s", from.ID, to.ID)
}

// Reclaim gives a bucket that has lost its record the ID of the data directory, if that has one. It precedes a restore.
func Reclaim(ctx context.Context, cfg Config, bkt objstore.Bucket) error {
	onDisk, diskErr := readDisk(cfg.Dir)
	current, bucketErr := Read(ctx, bkt)
	if err := errors.Join(diskErr, bucketErr); err != nil {
		return err
	}
	if current.ID != "" || onDisk.ID == "" {
		return nil
	}

	r := Record{ID: onDisk.ID}
	if onDisk.Single {
		r.Holder = onDisk.Disk
	}
	if err := r.replace(ctx, bkt, current); err != nil {
		return err
	}
	// Without a record in the bucket, the takeover code is derived from SpentCode. Change that, so that the same code
	// does not work again when the bucket next looks empty.
	g := &Guard{cfg: cfg, disk: onDisk}
	return g.save(func(d *diskRecord) { d.SpentCode = cfg.TakeOver })
}

// unclaimedSourceID is the ID in a backup of a bucket that no server has used yet.
const unclaimedSourceID = "none"

// diskRecord is the content of File.
type diskRecord struct {
	Format int `json:"format"`

	ID   string `json:"id,omitzero"` // Empty until the process is first admitted.
	Disk string `json:"disk"`        // Random. An installation is named after the disk that founds it.
	// Single is whether the process was last admitted as a single process.
	Single bool `json:"single,omitzero"`
	// Probed describes the configuration that has last worked.
	Probed string `json:"probed,omitzero"`
	// SpentCode is the last takeover code with which the process was admitted.
	SpentCode string `json:"spent_code,omitzero"`
	// INVARIANT: Heartbeat is saved before it is uploaded. A newer one in the bucket thus reveals a copy of this
	// directory; see heartbeat.go.
	Heartbeat heartbeat `json:"heartbeat,omitzero"`
}

func readDisk(dir string) (r diskRecord, _ error) {
	name := filepath.Join(dir, File)
	data, err := os.ReadFile(name)
	if errors.Is(err, fs.ErrNotExist) {
		return r, nil
	}
	if err != nil {
		return r, fmt.Errorf("%w; make the file readable, or else delete it, and try again", err)
	}
	if err := format.CheckUpTo(data, dirFormat); err != nil {
		return r, fmt.Errorf("data directory %s: %w", dir, err)
	}
	if err := json.Unmarshal(data, &r); err != nil {
		return r, fmt.Errorf("%s is corrupt (%w); delete it and try again", name, err)
	}
	return r, nil
}
