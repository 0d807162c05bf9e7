package querier

import "github.com/varvedb/varve/querier/exec"

// Tune divides even the smallest scan among the given number of goroutines. If maxShared is not zero, it limits the
// bytes that are kept of a repeated subexpression.
func (c *Config) Tune(workers int, maxShared int64) {
	c.tune = func(env *exec.Env) {
		env.Workers = workers
		env.RowsPerWorker = 1
		if maxShared > 0 {
			env.MaxShared = maxShared
		}
	}
}

// RejectOverlaps makes duplicate series fail as in a tenant without HA replicas. It must follow Tune.
func (c *Config) RejectOverlaps() {
	tune := c.tune
	c.tune = func(env *exec.Env) {
		tune(env)
		env.HasReplicas = func() (bool, error) { return false, nil }
	}
}

// ConfigHash returns the hash that a piece must have for q to evaluate it.
func (q *Querier) ConfigHash() uint64 { return q.engine.splitter.configHash }
