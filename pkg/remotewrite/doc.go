// Package remotewrite decodes and encodes Prometheus remote write 1.0 and 2.0 requests. Decoding takes linear time and
// bounded memory for any input, and does not build labels.Labels.
//
// A label run is a sequence of encoded 1.0 label fields. It has the format of series.LabelBytes but is unvalidated and
// not necessarily canonical.
package remotewrite
