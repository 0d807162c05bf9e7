// Package catalog records which blocks and deletions a tenant has, as a numbered log of immutable commits in the
// bucket. A writer creates the next number with a conditional PUT, so every change is a compare-and-swap.
//
// Nothing is removed in one step. An Operation first hides data, and can be undone because it has changed no file. Only
// after its undo window may the compactor rewrite blocks. See docs/design/catalog.md.
//
// A Version is the state after a commit, a Listing adds the manifests of its blocks, and Periods decides which of those
// blocks are up to date for each time range.
//
// The log follows Delta Lake's, and Commit follows Pebble's VersionEdit.
package catalog
