package querier

// WithCoarsest is max_source_resolution, for tests that call the engine.
var WithCoarsest = withCoarsest
