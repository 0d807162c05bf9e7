// Package querier provides a storage.Queryable over the ingesters and the bucket, and a PromQL engine that pushes scans
// down to Parquet blocks. Package api serves both over HTTP.
//
// Reads merge all stores, mask tombstoned samples and deduplicate HA replicas. Ingesters are opened before the bucket,
// so a block shipped during a query is visible in at least one of them. A store failure is never silent: it fails the
// query or adds a warning.
package querier
