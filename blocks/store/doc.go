// Package history answers queries from what a tenant has in the bucket: days, and parts of days, as columns (see
// package days). It keeps a list of these up to date, and says so when something cannot be read, or is in no column
// yet.
package history
