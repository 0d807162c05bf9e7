// Package downsample defines the 5m and 1h resolutions and computes their aggregates, boundary samples and value
// distributions. It performs no I/O.
//
// Over whole intervals, the supported PromQL functions return the same result from aggregates as from raw samples,
// apart from rounding and the exclusion of out-of-range samples. See docs/design/downsampling.md.
package downsample
