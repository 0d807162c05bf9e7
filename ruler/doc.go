// Package ruler starts the rule groups that this process owns, and merges their status with that of the other rulers.
// It connects the other parts of the ruler, each of which has one job and imports only parts further down:
//
//	api           Serve HTTP.
//	gpumodel      Run and correct the GPU model. Its built-in alerts are rules, in gpu/rules (alerts.yml, signals.yml).
//	groups        Load and store rule groups.
//	live          Evaluate one group on its schedule.
//	recompute     Compute past steps: fills, corrections and backfills.
//	alertmanager  Deliver alerts, and check and manage silences.
//	quarantine    Stop the groups that crash rulers.
//	host          Share the queries, the writes and the bucket of the process.
//
// Of these, only api imports this package. The rules themselves are evaluated by pkg/rules. For what happens to a late
// sample, see package recompute. See also docs/design/ruler.md.
package ruler
