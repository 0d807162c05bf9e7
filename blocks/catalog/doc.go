// Package catalog lists, publishes and fetches blocks and tombstones, and computes which blocks are live, that is, not
// superseded by other blocks.
//
// There is no central index: each manifest lists its sources, the TSDB blocks it was built from, and these determine
// what is live. A manifest is published after its files, and a block known to be corrupt never supersedes another.
package catalog
