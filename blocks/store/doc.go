// Package store serves queries from the blocks in the bucket. It keeps a periodically synced Snapshot of each tenant's
// catalog, applies retention rules, and avoids corrupt blocks.
//
// The store's memory does not grow with the age of the data. A snapshot has the manifests of only the recent days. A
// request asks for the View of a time range, and the store loads and caches the older manifests that the view needs.
//
// The store does not silently omit data. A query fails if its snapshot is older than Config.MaxBlockListAge, or if it
// needs an unreadable block that no other block covers.
package store
