// Package ruler starts the rule groups that this process owns, and merges their status with that of the other rulers.
//
// It connects the other parts of the ruler. Each has one job, and imports only parts further down. Only api imports
// this package.
//
//	api           Serve HTTP.
//	gpumodel      Run and correct the GPU model.
//	groups        Load and store rule groups.
//	live          Evaluate one group on its schedule.
//	recompute     Compute past steps: fills, corrections and backfills.
//	alertmanager  Deliver alerts, and check and manage silences.
//	quarantine    Stop the groups that crash rulers.
//	host          Share the queries, the writes and the bucket of the process.
//
// The rules themselves are evaluated by pkg/rules, and the GPU model by package gpu. See also docs/design/ruler.md.
//
// # Where to look
//
// A built-in alert is a rule in gpu/rules, and needs no code here. Package gpu says how to add one.
//
// A silence is checked in alertmanager/silence.go, which decides what a tenant may create, see and expire, and which of
// its alerts a silence matches. Evaluation ignores silences: the alerts are sent, and Alertmanager mutes them.
//
// A late sample is stored like any other, unless it is too old for the ingesters (ingester/window.go). Its distributor
// reports it to a queue in the bucket (blocks/late). The ruler that owns the tenant's GPU model works off that queue.
// Package recompute says what is computed again.
package ruler
