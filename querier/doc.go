// Package querier evaluates PromQL over the ingesters and the bucket. Package api serves it over HTTP.
//
// A query takes this path:
//
//  1. Package api admits the request, and engine.NewRangeQuery (engine.go) parses it, once: later steps copy the syntax
//     tree. query.Exec has package cache find the missing steps of a range query.
//  2. query.evaluate applies the timeout, and splits a large query among queriers (split.go, pieces.go).
//  3. query.execLocally plans and executes it on optimistic assumptions, such as that aggregates give the exact result.
//     An attempt that disproves one records a hint (scans.go), and the next attempt does without that assumption.
//  4. stores.open (open.go) selects the series of each scan, unless it reads projections (projections.go). It selects
//     them again if HA replicas or aliases appear, because merging those needs more samples, or if the bucket hangs.
//  5. selected.scanRecent (open_ingesters.go) reads the ingesters, again if the catalog moves meanwhile, because they
//     skip the blocks that it lists. Their answer decides which blocks to read (open_ranges.go, open_blocks.go).
//  6. Packages merge, reader and exec compute the result, and Prometheus' engine any node they cannot (fallback.go).
//
// Steps 3 to 5 are nested loops, so that each repeats only what it must: the whole query, one selector, or one read of
// the ingesters. The inner two also serve all that needs a storage.Queryable, such as /series, remote read and
// Prometheus' engine (queryable.go). Label names and values need no merge, and are the union of what the same sources
// return (labels.go). A failure of the ingesters or the bucket is never silent: it fails the request or adds a warning.
package querier
