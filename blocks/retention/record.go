package retention

import (
	"context"
	"encoding/json"
	"fmt"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
)

// GracePeriod is how long data stays in the bucket after it expires or after the rules change, so that an operator can
// revert a mistaken rule.
const GracePeriod = 7 * 24 * time.Hour

// ruleRecord stores a tenant's rules. Each change writes a new object, named after the time it took effect.
type ruleRecord struct {
	Rules []string `json:"rules"`
}

// RecordPrefix returns the bucket prefix of a tenant's rule records.
func RecordPrefix(tenant string) string { return path.Join(block.TenantPrefix(tenant), "retention") }

// ActiveSince returns the time at which rules took effect for a tenant. ok is false if the latest record holds
// different rules. A missing or corrupt record holds none.
func ActiveSince(
	ctx context.Context, bkt objstore.BucketReader, tenant string, rules Rules,
) (since time.Time, ok bool, err error) {
	texts, since, err := readRecord(ctx, bkt, tenant)
	return since, slices.Equal(texts, rules.Strings()), err
}

// Recorded returns the rules that a compactor last recorded for a tenant, if any.
func Recorded(ctx context.Context, bkt objstore.BucketReader, tenant string) (Rules, error) {
	texts, _, err := readRecord(ctx, bkt, tenant)
	if err != nil {
		return nil, err
	}
	return Parse(texts)
}

// readRecord returns the rules in the latest record and its time. texts is nil if there is no valid record.
func readRecord(
	ctx context.Context, bkt objstore.BucketReader, tenant string,
) (texts []string, since time.Time, err error) {
	names, err := bucket.List(ctx, bkt, RecordPrefix(tenant)+"/")
	if err != nil || len(names) == 0 {
		return nil, since, err
	}
	latest := slices.Max(names)
	data, err := bucket.ReadObject(ctx, bkt, latest, bucket.MaxMetadataBytes)
	if err != nil {
		return nil, since, err
	}
	var record ruleRecord
	ms, parseErr := strconv.ParseInt(strings.TrimSuffix(path.Base(latest), ".json"), 10, 64)
	if json.Unmarshal(data, &record) != nil || parseErr != nil {
		return nil, since, nil // Treat a corrupt record like a rule change, which restarts the grace period.
	}
	return record.Rules, time.UnixMilli(ms), nil
}

// Record stores rules as the tenant's rules as of now and deletes earlier records.
func Record(ctx context.Context, bkt objstore.Bucket, tenant string, rules Rules, now time.Time) error {
	previous, err := bucket.List(ctx, bkt, RecordPrefix(tenant)+"/")
	if err != nil {
		return err
	}
	data, err := json.Marshal(ruleRecord{rules.Strings()})
	if err != nil {
		return err
	}
	name := path.Join(RecordPrefix(tenant), fmt.Sprintf("%020d.json", now.UnixMilli()))
	if err := bucket.WriteObject(ctx, bkt, name, data); err != nil {
		return err
	}
	return bucket.Delete(ctx, bkt, slices.DeleteFunc(previous, func(old string) bool { return old == name })...)
}

// Deletable returns a filter for the expired series of m whose grace period has elapsed, given that the rules last
// changed at since. The days of a monthly block are rewritten together, so they become deletable together.
func (rules Rules) Deletable(m *block.Manifest, downsampled []*block.Manifest, since, now time.Time) block.Filter {
	if now.Sub(graceStart(m, since)) < GracePeriod {
		return nil
	}
	whole := *m.WholeBlock()
	whole.ReplicaLabels = m.ReplicaLabels
	return rules.expired(&whole, downsampled, now.Add(-GracePeriod))
}

// graceStart returns the earliest start of the grace period of m, given that the rules last changed at since. For raw
// samples it also restarts with each backfill, so that an old day can arrive in several parts.
func graceStart(m *block.Manifest, since time.Time) time.Time {
	if arrived := time.UnixMilli(m.NewestSourceTime()); m.Resolution == 0 && arrived.After(since) {
		return arrived
	}
	return since
}
