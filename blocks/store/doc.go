// Package store serves queries from the blocks in the bucket. It keeps a periodically synced copy of each tenant's
// block list, applies retention rules, and avoids corrupt blocks.
//
// The store does not silently omit data. A query fails if its block list is older than Config.MaxBlockListAge or if it
// needs an unreadable block that no other block covers.
package store
