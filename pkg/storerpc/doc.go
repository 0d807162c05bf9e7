// Package storerpc implements the gRPC client and server through which queriers read from ingesters. Chunks are
// transferred unmodified, series stay sorted, and errors keep their series.Kind. The protocol is defined in
// proto/store.proto.
package storerpc
