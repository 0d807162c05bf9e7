package bucket

import (
	"context"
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
	if err == nil && m.ULID != id {
		err = fmt.Errorf("meta.json of block %s has mismatched ULID %s", id, m.ULID)
	}
	if err != nil {
		return nil, series.Errorf(series.Corrupt, "%w", err)
	}
	return m, nil
}

// MaxMetadataBytes limits the size of metadata objects that are read into memory. A large meta.json is a few hundred
// kilobytes.
const MaxMetadataBytes = 32 << 20

// ReadObject returns the content of an object, which must not exceed limit bytes. Its errors name the object, and
// bkt.IsObjNotFoundErr recognizes that of a missing one.
func ReadObject(ctx context.Context, bkt objstore.BucketReader, name string, limit int64) ([]byte, error) {
	r, err := bkt.Get(ctx, name)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	defer r.Close()
	data, err := io.ReadAll(io.LimitReader(r, limit+1))
	if err == nil && int64(len(data)) > limit {
		err = fmt.Errorf("size exceeds limit of %d bytes", limit)
	}
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	return data, nil
}
