// Package storewire is the wire between queriers and ingesters. It has a gRPC server before an ingester, and a client
// that offers the ingester's own methods. The messages are in proto/store.proto.
package storewire
