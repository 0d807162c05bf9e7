package backup

import (
	"context"
	"fmt"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/format"
)

// DueObject says when the next backup must have succeeded. It is in the live bucket, because servers, which export
// that time for an alert, cannot read the destination.
const DueObject = "__varve__/backup-due.json"

type dueRecord struct {
	Due time.Time `json:"due"`
}

// ReadDue returns when the next backup of live is due, or the zero time if none is expected.
func ReadDue(ctx context.Context, live objstore.Bucket) (time.Time, error) {
	data, err := bucket.ReadObject(ctx, live, DueObject, bucket.MaxMetadataBytes)
	if live.IsObjNotFoundErr(err) {
		return time.Time{}, nil
	}
	if err != nil {
		return time.Time{}, err
	}
	var record dueRecord
	if err := format.Unmarshal(data, &record); err != nil {
		return time.Time{}, fmt.Errorf("read %s: %w; the next backup replaces it", DueObject, err)
	}
	return record.Due, nil
}

// WriteDue records when the next backup of live is due.
func WriteDue(ctx context.Context, live objstore.Bucket, due time.Time) error {
	return format.WriteObject(ctx, live, DueObject, dueRecord{Due: due.UTC()})
}
