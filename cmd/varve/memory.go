package main

import (
	"github.com/alecthomas/units"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/budget"
)

// minMemoryLimit is the smallest --memory.limit that leaves space for a TSDB head.
const minMemoryLimit = 128 * units.MiB

// memoryShares divides --memory.limit. All sizes are in bytes.
type memoryShares struct {
	queries       int64 // all running queries and unsent responses
	bodies        int64 // bodies of requests other than writes and queries
	connections   int64 // HTTP connections and the headers of their requests
	ruleGroups    int64 // the rule groups that all tenants have stored through the API
	manifestCache int64 // manifests of the bucket blocks before the recent days
	metadataCache int64 // series tables and Parquet metadata of bucket blocks
	pageCache     int64 // decompressed pages of bucket blocks
	resultsCache  int64
	indexCache    int64 // series that queries have selected from the ingester
	labelCache    int64 // series that the distributor has seen
}

// divideMemory gives larger caches to a process without an ingester, whose head needs most of the memory.
func divideMemory(limit int64, roles gossip.Role) memoryShares {
	shares := memoryShares{
		queries:       limit / 2,
		bodies:        max(limit/32, budget.MaxBufferedMemory),
		connections:   limit / 16,
		ruleGroups:    limit / 4, // One tenant can upload a quarter of this.
		manifestCache: limit / 16,
		metadataCache: limit / 16,
		pageCache:     limit / 32,
		resultsCache:  limit / 32,
		indexCache:    limit / 16,
		labelCache:    limit / 8, // A series takes about a seventh as much there as in the head.
	}
	if roles&gossip.Ingester == 0 {
		shares.manifestCache = limit / 8
		shares.metadataCache = limit / 8
	}
	if roles == gossip.Distributor { // Behind a load balancer, it sees every series of the cluster.
		shares.labelCache = limit / 2
	}
	return shares
}

// maxSharers gives the workloads that share GPUs about a quarter of the memory. Each takes 4 KiB in the GPU model, and
// three times as much in the head for its results.
func maxSharers(limit int64, roles gossip.Role) int {
	if roles&gossip.Ingester == 0 {
		return int(limit / (16 << 10))
	}
	return int(limit / (64 << 10))
}

// maxReadBytes bounds one read of the GPU model. Beside an ingester, it has room for all that the ingester returns.
func maxReadBytes(limit int64, roles gossip.Role) int64 {
	if roles&gossip.Ingester == 0 {
		return limit / 5
	}
	return limit / 10
}
