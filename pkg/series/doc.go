// Package series defines the types that all of Varve's components share: encoded label sets, write batches, append
// results and error kinds. It imports no other Varve package.
//
// An appender is whatever stores a Batch, such as an ingester.
package series
