// Package sitetest has only tests. They run the GPU model and its reports on the metrics of a simulated site, and
// compare the results with what has really happened there. See benchmarks/results/operations.md.
package sitetest
