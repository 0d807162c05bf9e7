// Package catalog lists, publishes and fetches blocks and tombstones, and computes which blocks are live.
//
// There is no central index: the live set is derived from the sources recorded in the manifests. A manifest is
// published only after its files, and a block known to be corrupt never supersedes another.
package catalog
