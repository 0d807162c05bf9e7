// Package distributor is the entry point of the write path. It receives remote write 1.0, remote write 2.0 and OTLP
// requests over HTTP, validates them, enforces limits, and passes batches of encoded labels and samples to an Appender.
//
// Every sample received is stored, rejected with a reason, or covered by a retryable error. A response is 429 or 5xx if
// and only if a retry could succeed.
//
// A sample that is stored after rules may have needed it is late. The distributor reports it to the rulers (late.go),
// and package ruler/recompute says what follows. The ingesters decide which samples are too old (ingester/window.go).
//
// Where the specifications are silent or differ from common practice, the distributor behaves as follows:
//
//   - A malformed body (invalid protobuf, a symbol reference out of range, or a message of the other protocol version)
//     fails with 400 and nothing is stored. Invalid series and samples are rejected individually: the response is 400,
//     but the rest of the request is stored.
//   - As in Prometheus, Content-Type defaults to remote write 1.0 and Content-Encoding to snappy. Unknown types and
//     encodings fail with 415.
//   - Empty requests, metadata-only requests and series without samples succeed with 204. A zero-length body is not
//     valid snappy and fails with 400.
//   - Labels are sorted, and labels with empty values are removed. Duplicate label names are rejected.
//   - A 2.0 series with both floats and histograms is rejected, as the specification requires. 1.0 has no such rule, so
//     both are stored.
//   - Invalid exemplars, metadata and start timestamps are dropped and counted, without affecting their samples.
package distributor
