package bucket

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path"

	"github.com/oklog/ulid/v2"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/series"
)

// ReadMeta reads the meta.json of a TSDB block at the bucket root. It returns a series.Corrupt error if the file is
// invalid.
func ReadMeta(ctx context.Context, bkt objstore.BucketReader, id ulid.ULID) (*Meta, error) {
	data, err := ReadObject(ctx, bkt, path.Join(id.String(), MetaFile), MaxMetadataBytes)
	if err != nil {
		return nil, err
	}
	m, err := ParseMeta(data)
	if err != nil {
		return nil, series.Errorf(series.Corrupt, "%w", err)
	}
	if m.ULID != id {
		return nil, series.Errorf(series.Corrupt, "meta.json of block %s has mismatched ULID %s", id, m.ULID)
	}
	return m, nil
}

// MaxMetadataBytes limits the size of metadata objects that are read into memory. A large meta.json is a few hundred
// kilobytes.
const MaxMetadataBytes = 32 << 20

// ReadObject returns the content of an object, which must not exceed limit bytes. Its errors name the object, and
// bkt.IsObjNotFoundErr recognizes that of a missing one.
//
// The content comes from a single response, so it never mixes two versions of an object that is being overwritten.
func ReadObject(ctx context.Context, bkt objstore.BucketReader, name string, limit int64) ([]byte, error) {
	ctx = context.WithValue(ctx, noResumeKey{}, true)
	for retries := 0; ; retries++ {
		data, err := readOnce(ctx, bkt, name, limit)
		if !errors.Is(err, errIncomplete) || retries == maxResumes {
			return data, err
		}
	}
}

// noResumeKey in a context makes a remote bucket fail a truncated response with errIncomplete, instead of requesting
// the rest of the object; see resumingReader.
type noResumeKey struct{}

func readOnce(ctx context.Context, bkt objstore.BucketReader, name string, limit int64) ([]byte, error) {
	r, err := bkt.Get(ctx, name)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	defer r.Close()
	data, err := io.ReadAll(io.LimitReader(r, limit+1))
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	if int64(len(data)) > limit {
		// A retry is futile. But the kind Corrupt would let callers give up on the data, which may be intact.
		return nil, fmt.Errorf("read %s: size exceeds limit of %d bytes: %w", name, limit, series.ErrCorrupt)
	}
	return data, nil
}

// trustEOFKey in a context makes a remote bucket take the end of a response for the end of the object, without asking
// for the object's size; see resumingReader.
type trustEOFKey struct{}

// DecodeObject is like ReadObject for a format with a checksum, and returns the result of decode. That must fail for a
// truncated object. A remote bucket then needs one request instead of two, because it asks for the size of the object
// only in a second attempt, after decode has failed.
func DecodeObject[T any](
	ctx context.Context, bkt objstore.BucketReader, name string, limit int64, decode func([]byte) (T, error),
) (zero T, _ error) {
	data, err := ReadObject(context.WithValue(ctx, trustEOFKey{}, true), bkt, name, limit)
	if err != nil {
		return zero, err
	}
	if v, err := decode(data); err == nil {
		return v, nil
	}
	if data, err = ReadObject(ctx, bkt, name, limit); err != nil {
		return zero, err
	}
	return decode(data)
}
