// Package rpc implements both ends of the gRPC services of an ingester. Errors keep their series.Kind.
//
// Distributors write through a WriteClient, as defined in proto/ingester.proto. A remote append reports the same
// per-sample results as a local one.
//
// Queriers read through a ReadClient, a source.Source that is defined in proto/store.proto. Series stay in the
// order of their IDs. Their chunks are re-encoded only if they have to be merged, as after late samples.
package rpc
