// Package remotewrite decodes and encodes Prometheus remote write 1.0 and 2.0 requests. Decoding takes linear time and
// bounded memory for any input, and does not build labels.Labels.
//
// Labels are returned as raw labels: a sequence of protobuf-encoded 1.0 label fields. This is the format of
// series.LabelBytes, but unvalidated and not necessarily sorted.
package remotewrite
