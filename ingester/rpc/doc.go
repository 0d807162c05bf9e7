// Package rpc implements both ends of the gRPC services of an ingester. Errors keep their series.Kind.
//
// Distributors write through a WriteClient, as defined in proto/ingester.proto. A remote append reports the same
// per-sample results as a local one.
//
// Queriers read through a ReadClient, a source.Source that is defined in proto/store.proto. Chunks are transferred
// unmodified, and series stay in the order of their IDs.
package rpc
