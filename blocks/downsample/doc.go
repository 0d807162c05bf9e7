// Package downsample defines the 5m and 1h resolutions. For each series it computes aggregates per interval, boundary
// samples (raw samples from the end of each interval) and value distributions (how often each value occurred in a day).
//
// Over whole intervals, the supported PromQL functions return the same result from aggregates as from raw samples,
// apart from rounding. See docs/design/downsampling.md.
package downsample
