// Package querier evaluates PromQL over the ingesters and the bucket. Package api serves it over HTTP.
//
// Every read of series takes the same path. stores.open chooses the blocks for a selector, scans them and the ingesters
// through source.Source, and returns a merge.Set. A PromQL scan evaluates that set with package reader (scans.go).
// Everything that needs a storage.Queryable, such as /series, remote read and Prometheus' engine, gets the same set
// through one adapter (queryable.go). Label names and values need no merge, and are the union of what the same sources
// return (labels.go). A failure of the ingesters or the bucket is never silent: it fails the request or adds a warning.
package querier
