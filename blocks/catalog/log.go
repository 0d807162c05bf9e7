package catalog

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// Commits are never deleted, so a paused writer cannot create a number for a second time.
const (
	logFormat = 1
	// checkpointInterval bounds the commits that a new reader needs: each multiple of it is a checkpoint.
	// A checkpoint is a commit whose Base holds a whole version, so that no earlier commit is needed.
	checkpointInterval = 50
	// segmentSize is the number of commits in a directory, so that one request lists it.
	segmentSize  = 1000
	commitSuffix = ".json.gz" // The checksum of gzip detects corruption.
	logDir       = "catalog"
)

// LogPrefix returns the bucket prefix of a tenant's commits.
func LogPrefix(tenant string) string { return path.Join(block.TenantPrefix(tenant), logDir) }

// CommitName returns the object name of a commit.
func CommitName(tenant string, number int64) string {
	return fmt.Sprintf("%s/%09d/%012d%s", LogPrefix(tenant), number/segmentSize, number, commitSuffix)
}

// ErrDamaged marks a catalog that is missing, corrupt or rolled back. Such errors are of kind series.Corrupt.
var ErrDamaged = errors.New(`check the bucket's configuration, restore a backup, or run "varve bucket rebuild"`)

func damaged(tenant, format string, args ...any) error {
	return series.Errorf(series.Corrupt, "catalog of tenant %s %s; %w", tenant, fmt.Sprintf(format, args...), ErrDamaged)
}

// LastCommit returns the highest number in a tenant's log, or 0 if it is empty.
func LastCommit(ctx context.Context, bkt objstore.BucketReader, tenant string) (last int64, _ error) {
	segments, err := bucket.List(bucket.WithEmptyDirs(ctx), bkt, LogPrefix(tenant)+"/")
	if err != nil {
		return 0, err
	}
	segments = slices.DeleteFunc(segments, func(name string) bool { return !strings.HasSuffix(name, "/") })
	slices.Sort(segments)

	// The newest directory may be empty or hold only an unfinished upload, so go back until one has a commit.
	for _, segment := range slices.Backward(segments) {
		names, err := bucket.List(ctx, bkt, segment)
		if err != nil {
			return 0, err
		}
		for _, name := range names {
			n, _ := strconv.ParseInt(strings.TrimSuffix(path.Base(name), commitSuffix), 10, 64)
			if name == CommitName(tenant, n) {
				last = max(last, n)
			}
		}
		if last > 0 {
			break
		}
	}
	return last, nil
}

// ReadCommit returns one commit. The error wraps ErrDamaged if it is missing or corrupt, and
// block.ErrUnsupportedVersion if a newer release has written it.
func ReadCommit(ctx context.Context, bkt objstore.BucketReader, tenant string, number int64) (*Commit, error) {
	name := CommitName(tenant, number)
	decode := func(data []byte) (*Commit, error) { return decodeCommit(tenant, number, data) }
	c, err := bucket.DecodeObject(ctx, bkt, name, maxManifestBytes, decode)
	if bkt.IsObjNotFoundErr(err) {
		return nil, damaged(tenant, "is damaged: %s is missing", name)
	}
	return c, err
}

func decodeCommit(tenant string, number int64, data []byte) (*Commit, error) {
	name := CommitName(tenant, number)
	var c Commit
	// Format comes first, so it is set even if other fields have changed their types.
	err := unmarshalCompressed(data, &c)
	switch {
	case c.Format > logFormat:
		return nil, fmt.Errorf("%s: %w %d, upgrade Varve", name, block.ErrUnsupportedVersion, c.Format)
	case err != nil:
		return nil, damaged(tenant, "is damaged: %s is corrupt: %v", name, err)
	case c.Number != number:
		return nil, damaged(tenant, "is damaged: %s holds commit %d", name, c.Number)
	}
	if err := c.validate(tenant); err != nil {
		return nil, damaged(tenant, "is damaged: %s is invalid: %v", name, err)
	}
	return &c, nil
}

func unmarshalCompressed(compressed []byte, c *Commit) error {
	data, err := decompress(compressed)
	if err != nil {
		return err
	}
	return json.Unmarshal(data, c)
}

// ReadCommits calls ReadCommit concurrently for the numbers in [first, last], and returns all results.
func ReadCommits(
	ctx context.Context, bkt objstore.BucketReader, tenant string, first, last int64,
) ([]*Commit, []error) {
	n := max(0, last-first+1)
	commits := make([]*Commit, n)
	errs := make([]error, n)
	var group errgroup.Group
	group.SetLimit(checkpointInterval)
	for i := range n {
		group.Go(func() error {
			commits[i], errs[i] = ReadCommit(ctx, bkt, tenant, first+i)
			return nil
		})
	}
	_ = group.Wait() // The errors are in errs.
	return commits, errs
}

// ReadVersion returns the version after a commit. The files of its blocks may have been deleted since.
func ReadVersion(ctx context.Context, bkt objstore.BucketReader, tenant string, number int64) (*Version, error) {
	regularCheckpoint := number - number%checkpointInterval
	commits, errs := ReadCommits(ctx, bkt, tenant, max(1, regularCheckpoint), number)

	// Start at the last checkpoint, which Reset may have written at any number. Damage before it does not matter.
	start := 0
	v := &Version{}
	for i, c := range commits {
		if c != nil && c.Base != nil {
			start = i
			v.ID = c.Parent // Makes replay accept the checkpoint.
		}
	}
	return replay(tenant, v, commits[start:], errs[start:])
}

// replay applies the result of ReadCommits to v.
func replay(tenant string, v *Version, commits []*Commit, errs []error) (*Version, error) {
	for i, c := range commits {
		if errs[i] != nil {
			return nil, errs[i]
		}
		if c.Parent != v.ID {
			return nil, damaged(tenant, "mixes two histories: commit %d does not follow commit %d", c.Number, c.Number-1)
		}
		v = v.Apply(c)
	}
	return v, nil
}

// ErrConflict means that another commit came first.
var ErrConflict = errors.New("the catalog has changed")

// writeCommit creates a commit, or returns ErrConflict. After any other error, the commit may still appear.
func writeCommit(ctx context.Context, bkt objstore.Bucket, tenant string, c *Commit) error {
	if err := c.validate(tenant); err != nil {
		return fmt.Errorf("invalid commit: %w", err)
	}
	data, err := json.Marshal(c)
	if err != nil {
		return fmt.Errorf("encode commit: %w", err)
	}
	// A commit that nobody can read would stop the tenant.
	if err := json.Unmarshal(data, new(Commit)); err != nil {
		return fmt.Errorf("encode commit: %w", err)
	}

	// The commit's random ID makes its content unique.
	err = bucket.CreateObject(ctx, bkt, CommitName(tenant, c.Number), compress(data))
	if errors.Is(err, bucket.ErrExists) {
		return ErrConflict
	}
	return err
}
