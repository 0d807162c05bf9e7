// Package querier provides a storage.Queryable over the ingesters and the bucket, and a PromQL engine that pushes scans
// down to Parquet blocks. Package api serves both over HTTP.
//
// A read merges two stores, the ingesters and the bucket, then masks tombstoned samples and deduplicates HA replicas.
// It opens the ingesters first, so a block uploaded during the query is visible in at least one of the two. A store
// failure is never silent: it fails the query or adds a warning.
package querier
