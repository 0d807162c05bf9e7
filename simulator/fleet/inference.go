package fleet

import (
	"math"
)

type vllmModel struct{ short, name string }

var vllmModels = [...]vllmModel{
	{"llama-8b", "meta-llama/Llama-3.1-8B-Instruct"}, {"llama-70b", "meta-llama/Llama-3.3-70B-Instruct"},
	{"qwen-32b", "Qwen/Qwen3-32B"}, {"mixtral", "mistralai/Mixtral-8x22B-Instruct-v0.1"},
}

// vllmSource simulates a node's vLLM inference engines, one per pod.
type vllmSource struct {
	baseSource
	engines []*engine
	valid   span // times during which the set of engines does not change
}

// engine is one vLLM process.
type engine struct {
	job        *job
	group      *group
	histograms []engineHistogram
}

type engineHistogram struct {
	classicHistogram
	mixture    mixture
	cdf        bucketCDF
	perRequest float64 // observations per request
}

var (
	vllmGauges = [...]family{
		{name: "vllm:num_requests_running", kind: gauge, help: "Requests being executed."},
		{name: "vllm:num_requests_waiting", kind: gauge, help: "Requests in the queue."},
		{name: "vllm:kv_cache_usage_perc", kind: gauge, help: "Fraction of the KV cache in use."},
	}
	vllmCounters = [...]struct {
		family
		perRequest float64
		slow       bool // counts slow requests only
	}{
		{family{name: "vllm:prompt_tokens_total", kind: counter, help: "Prompt tokens."}, 900, false},
		{family{name: "vllm:generation_tokens_total", kind: counter, help: "Tokens generated."}, 310, false},
		{family{name: "vllm:num_preemptions_total", kind: counter, help: "Requests preempted."}, 0.4, true},
		{family{name: "vllm:prefix_cache_queries_total", kind: counter, help: "Prefix cache lookups."}, 900, false},
		{family{name: "vllm:prefix_cache_hits_total", kind: counter, help: "Prefix cache hits."}, 380, false},
	}
	vllmSuccess = family{name: "vllm:request_success_total", kind: counter, help: "Requests finished, by reason."}
	vllmReasons = [...]struct {
		name       string
		perRequest float64
	}{{"stop", 0.9}, {"length", 0.085}, {"abort", 0.015}}

	latencyBounds    = []float64{.3, .5, .8, 1, 1.5, 2, 2.5, 5, 10, 15, 20, 30, 40, 50, 60, 120, 240, 480, 960, 1920, 7680}
	firstTokenBounds = []float64{
		.001, .005, .01, .02, .04, .06, .08, .1, .25, .5, .75, 1, 2.5, 5, 7.5, 10, 20, 40, 80, 160, 640, 2560,
	}

	vllmHistograms = [...]struct {
		family     family
		bounds     []float64
		mixture    mixture
		perRequest float64
	}{
		// A mixture lists the lognormal median (in seconds) and sigma of typical requests, and then of slow ones.
		{histogramFamily("time_to_first_token_seconds"), firstTokenBounds, mixture{0.25, 0.5, 2.5, 0.9}, 1},
		{histogramFamily("time_per_output_token_seconds"), nil, mixture{0.03, 0.3, 0.09, 0.5}, 310}, // Only its mean is read.
		{histogramFamily("e2e_request_latency_seconds"), latencyBounds, mixture{9, 0.7, 30, 0.8}, 1},
	}
)

func histogramFamily(name string) family {
	return family{name: "vllm:" + name, kind: "histogram", help: "Distribution over requests."}
}

// refresh sets the engines' values for time t, rounded down to the second. It returns false if the node is down.
func (s *vllmSource) refresh(t int64) bool {
	if s.nodeDownAt(t) {
		return false
	}
	if !s.valid.contains(t) {
		s.build(t)
	}
	if at := floorDiv(t, second) * second; s.startCollection(at) {
		for _, e := range s.engines {
			e.fill(at)
		}
	}
	return true
}

// servingJobs returns the inference jobs on n that are ready at t. n must not be a training node, where a job's units
// are nodes instead of GPUs.
func (f *Fleet) servingJobs(n *gpuNode, t int64) (jobs []*job, valid span) {
	valid = always
	for gpu := 0; gpu < f.cfg.GPUsPerNode; {
		j := f.jobAt(n, gpu, t)
		gpu = j.firstUnit + j.numUnits
		valid = valid.intersect(span{j.start, j.end}).intersect(splitAt(j.readyAt(), t))
		if j.kind == jobInference && t >= j.readyAt() {
			jobs = append(jobs, j)
		}
	}
	return jobs, valid
}

// build updates the engine list for t, reusing engines that are still running.
func (s *vllmSource) build(t int64) {
	old := s.engines
	s.engines = nil
	s.current = nil
	s.filled = false
	var jobs []*job
	jobs, s.valid = s.fleet.servingJobs(s.node, t)
	for _, j := range jobs {
		e := s.findEngine(old, j)
		if e == nil {
			e = s.newEngine(j)
		}
		s.engines = append(s.engines, e)
		s.current = append(s.current, e.group)
	}
}

func (s *vllmSource) findEngine(old []*engine, j *job) *engine {
	for _, e := range old {
		if e.job.key == j.key {
			return e
		}
	}
	return nil
}

// newEngine defines the series of a job's engine, in the order in which fill sets their values.
func (s *vllmSource) newEngine(j *job) *engine {
	e := &engine{job: j}
	// This repeats the draw of nameJob, so that the engine serves the model after which its pod is named.
	model := vllmModels[j.key.child(23).pick(len(vllmModels))]
	pod := j.pod(s.node.indexInCluster)
	ls := []label{{"model_name", model.name}, {"engine", "0"}}
	if j.slurmID != "" {
		ls = append(ls, label{"slurm_job_id", j.slurmID})
	} else {
		ls = append(ls, label{"namespace", j.namespace}, label{"pod", pod})
	}

	var extra []extraSeries
	for i := range vllmGauges {
		extra = append(extra, extraSeries{family: &vllmGauges[i], name: vllmGauges[i].name})
	}
	for i := range vllmCounters {
		f := &vllmCounters[i].family
		extra = append(extra, extraSeries{family: f, name: f.name})
	}
	for _, r := range vllmReasons {
		reason := []label{{"finished_reason", r.name}}
		extra = append(extra, extraSeries{family: &vllmSuccess, name: vllmSuccess.name, labels: reason})
	}
	for i := range vllmHistograms {
		def := &vllmHistograms[i]
		h := engineHistogram{
			classicHistogram: classicHistogram{family: &def.family, bounds: def.bounds}, mixture: def.mixture,
			perRequest: def.perRequest,
		}
		extra = h.appendSeries(extra)
		h.cdf = h.bucketCDF(h.mixture)
		e.histograms = append(e.histograms, h)
	}
	e.group = newGroup(s.target.groupSpec(s.replica, ls), nil, extra)
	return e
}

// requestsPerSecond is the per-GPU throughput at full load.
const requestsPerSecond = 4

// requestsServed returns the total and slow request counts up to t. Slow requests cluster around the daily peak.
func (j *job) requestsServed(t int64) (total, slow float64) {
	from := j.readyAt()
	if t <= from {
		return 0, 0
	}
	rate := requestsPerSecond * float64(j.numGPUs)
	total = rate * (j.demandIntegral(t) - j.demandIntegral(from))
	return total, rate * 0.02 * (j.congestionIntegral(t) - j.congestionIntegral(from))
}

// congestionIntegral returns the integral of (1+c)², where c is the daily cosine term in job.demand.
func (j *job) congestionIntegral(t int64) float64 {
	s := seconds(t - epoch)
	a := dailyFrequency*s - 2*math.Pi*15/24 - j.peakPhase
	// (1 + cos a)² = 1.5 + 2 cos a + 0.5 cos 2a. The phase puts the peak at about 15:00 UTC.
	return 1.5*s + 2*math.Sin(a)/dailyFrequency + 0.25*math.Sin(2*a)/dailyFrequency
}

func (e *engine) fill(t int64) {
	j := e.job
	total, slow := j.requestsServed(t)
	load := j.demand(t)
	// The constants passed to child are arbitrary, and only select independent random numbers; see randKey.
	noise := j.key.child(210).child(uint64(t))
	v := e.group.vals
	v[0] = floorNonNeg(load*48*float64(j.numGPUs) + 3*noise.child(1).normal())       // requests running
	v[1] = floorNonNeg((load-0.7)*60*float64(j.numGPUs) + 2*noise.child(2).normal()) // requests waiting
	v[2] = clamp01(0.08 + load*load*1.05 + 0.02*noise.child(3).normal())             // KV cache usage
	next := len(vllmGauges)
	for i := range vllmCounters {
		c := &vllmCounters[i]
		n := total
		if c.slow {
			n = slow
		}
		v[next] = math.Floor(n * c.perRequest)
		next++
	}
	for _, r := range vllmReasons {
		v[next] = math.Floor(total * r.perRequest)
		next++
	}
	k := j.key.child(211)
	for i := range e.histograms {
		h := &e.histograms[i]
		h.fill(v, h.cdf, h.mixture, total*h.perRequest, slow*h.perRequest, k.child(uint64(i)))
	}
}
