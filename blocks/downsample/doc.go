// Package levels sums up the samples of a series, window by window, so that questions about years need not read them
// all. What PromQL's functions return for whole windows is the same as from the samples, apart from rounding.
package levels
