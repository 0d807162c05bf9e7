package fleet

import "math"

// tritonSource simulates a node's Triton inference servers, one per serving pod.
type tritonSource struct {
	baseSource
	servers []*tritonServer
	valid   span // times during which the servers and their GPUs do not change
}

// tritonServer is one Triton process with its models and GPUs.
type tritonServer struct {
	job    *job
	models []*group // parallel to tritonModels
	gpus   []*group
}

// tritonModel holds a model's per-request latencies in microseconds.
type tritonModel struct {
	name                        string
	queue, input, infer, output float64
	batch                       float64 // requests per execution
	sigma                       float64 // lognormal sigma of the latency
}

var (
	tritonModels = [...]tritonModel{
		{"preprocessing", 90, 25, 1400, 20, 1.5, 0.3},
		{"tensorrt_llm", 60000, 180, 8.6e6, 140, 24, 0.7},
		{"postprocessing", 70, 20, 900, 15, 1.5, 0.3},
	}

	tritonSuccess  = family{name: "nv_inference_request_success", kind: counter, help: "Requests that succeeded."}
	tritonFailure  = family{name: "nv_inference_request_failure", kind: counter, help: "Requests that failed, by reason."}
	tritonReasons  = [...]string{"REJECTED", "CANCELED", "BACKEND", "OTHER"}
	tritonCount    = family{name: "nv_inference_count", kind: counter, help: "Inferences."}
	tritonExec     = family{name: "nv_inference_exec_count", kind: counter, help: "Batches executed."}
	tritonPending  = family{name: "nv_inference_pending_request_count", kind: gauge, help: "Queued requests."}
	tritonDuration = [...]family{
		{name: "nv_inference_request_duration_us", kind: counter, help: "Cumulative request duration."},
		{name: "nv_inference_queue_duration_us", kind: counter, help: "Cumulative time in the queue."},
		{name: "nv_inference_compute_input_duration_us", kind: counter, help: "Time spent on inputs."},
		{name: "nv_inference_compute_infer_duration_us", kind: counter, help: "Time spent in the model."},
		{name: "nv_inference_compute_output_duration_us", kind: counter, help: "Time spent on outputs."},
	}
	tritonSummary = [len(tritonDuration)]family{
		{name: "nv_inference_request_summary_us", kind: "summary", help: "Request duration."},
		{name: "nv_inference_queue_summary_us", kind: "summary", help: "Time a request spent in the queue."},
		{name: "nv_inference_compute_input_summary_us", kind: "summary", help: "Time spent on a request's input."},
		{name: "nv_inference_compute_infer_summary_us", kind: "summary", help: "Time a request spent in the model."},
		{name: "nv_inference_compute_output_summary_us", kind: "summary", help: "Time spent on a request's output."},
	}
	// tritonQuantiles lists the summary quantiles and their z-scores.
	tritonQuantiles = [...]struct {
		text   string
		sigmas float64
	}{{"0.5", 0}, {"0.9", 1.2816}, {"0.95", 1.6449}, {"0.99", 2.3263}, {"0.999", 3.0902}}

	tritonGPU = [...]family{
		{name: "nv_gpu_utilization", kind: gauge, help: "GPU utilization, 0 to 1."},
		{name: "nv_gpu_power_usage", kind: gauge, help: "GPU power (W)."},
		{name: "nv_gpu_power_limit", kind: gauge, help: "GPU power limit (W)."},
		{name: "nv_energy_consumption", kind: counter, help: "Energy since the server started (J)."},
		{name: "nv_gpu_memory_used_bytes", kind: gauge, help: "GPU memory used."},
		{name: "nv_gpu_memory_total_bytes", kind: gauge, help: "Total GPU memory."},
	}
)

func (s *tritonSource) refresh(t int64) bool {
	if s.nodeDownAt(t) {
		return false
	}
	if !s.valid.contains(t) {
		s.build(t)
	}
	if at := floorDiv(t, second) * second; s.startCollection(at) {
		for _, server := range s.servers {
			server.fill(at, s.fleet.cfg.TritonSummaries)
		}
	}
	return true
}

// build updates the server list for t, reusing groups with unchanged labels.
func (s *tritonSource) build(t int64) {
	old := s.current
	s.servers, s.current, s.filled = nil, nil, false
	var jobs []*job
	jobs, s.valid = s.fleet.servingJobs(s.node, t)
	for _, j := range jobs {
		server := &tritonServer{job: j}
		for i := range tritonModels {
			server.models = append(server.models, s.reuse(old, s.modelGroup(j, &tritonModels[i])))
		}
		for gpu := j.firstUnit; gpu < j.firstUnit+j.numGPUs; gpu++ {
			b, valid := s.fleet.boardAt(s.node, gpu, t)
			s.valid = s.valid.intersect(valid)
			server.gpus = append(server.gpus, s.reuse(old, s.gpuGroup(j, b.uuid)))
		}
		s.servers = append(s.servers, server)
		s.current = append(append(s.current, server.models...), server.gpus...)
	}
}

func (s *tritonSource) reuse(old []*group, g *group) *group {
	for _, o := range old {
		if o.sameLabels(g) {
			return o
		}
	}
	return g
}

func (s *tritonSource) group(j *job, ls []label, extra []extraSeries) *group {
	ls = append(ls, label{"namespace", j.namespace}, label{"pod", j.pod(s.node.indexInCluster)})
	spec := s.target.groupSpec(s.replica, exporter{}, ls)
	spec.start = j.readyAt()
	return newGroup(spec, nil, extra)
}

// modelGroup lists a model's series in the order in which fillModel sets them.
func (s *tritonSource) modelGroup(j *job, m *tritonModel) *group {
	var extra []extraSeries
	add := func(f *family, suffix string, ls ...label) {
		cumulative := f.kind == counter || suffix != ""
		extra = append(extra, extraSeries{family: f, name: f.name + suffix, labels: ls, cumulative: cumulative})
	}
	add(&tritonSuccess, "")
	for _, reason := range tritonReasons {
		add(&tritonFailure, "", label{"reason", reason})
	}
	add(&tritonCount, "")
	add(&tritonExec, "")
	add(&tritonPending, "")
	for i := range tritonDuration {
		add(&tritonDuration[i], "")
	}
	for i := range tritonSummary {
		if !s.fleet.cfg.TritonSummaries {
			break
		}
		for _, q := range tritonQuantiles {
			add(&tritonSummary[i], "", label{"quantile", q.text})
		}
		add(&tritonSummary[i], "_sum")
		add(&tritonSummary[i], "_count")
	}
	return s.group(j, []label{{"model", m.name}, {"version", "1"}}, extra)
}

func (s *tritonSource) gpuGroup(j *job, uuid string) *group {
	var extra []extraSeries
	for i := range tritonGPU {
		f := &tritonGPU[i]
		extra = append(extra, extraSeries{family: f, name: f.name, cumulative: f.kind == counter})
	}
	return s.group(j, []label{{"gpu_uuid", uuid}}, extra)
}

func (s *tritonServer) fill(t int64, summaries bool) {
	noise := s.job.key.child(230).child(uint64(t))
	for i, g := range s.models {
		s.job.fillModel(g.vals, &tritonModels[i], t, noise.child(uint64(i)), summaries)
	}
	for i, g := range s.gpus {
		s.job.fillTritonGPU(g.vals, t, noise.child(uint64(100+i)))
	}
}

// fillModel sets a model's values. Every request passes through all models, and slow requests take five times as long.
func (j *job) fillModel(vals []float64, m *tritonModel, t int64, noise randKey, summaries bool) {
	const success, failures, inferences, batches, pending, durations, quantiles = 0, 1, 5, 6, 7, 8, 13 // indices in vals
	total, slow := j.requestsServed(t)
	load := j.demand(t)
	succeeded := math.Floor(total * 0.998)
	vals[success] = succeeded
	for i, share := range [...]float64{0.0006, 0.0011, 0.0002, 0.0001} { // parallel to tritonReasons
		vals[failures+i] = math.Floor(total * share)
	}
	vals[inferences], vals[batches] = succeeded, math.Floor(succeeded/m.batch)
	vals[pending] = floorNonNeg((load-0.7)*m.queue/1000*float64(j.numGPUs) + noise.normal())
	request := m.queue + m.input + m.infer + m.output + 35 // with 35 µs of overhead
	stages := [...]float64{request, m.queue, m.input, m.infer, m.output}
	for i, latency := range stages {
		vals[durations+i] = math.Floor(latency * (total + 4*slow))
	}
	if summaries {
		fillSummaries(vals[quantiles:], vals[durations:quantiles], stages[:], m.sigma, succeeded, load, noise)
	}
}

// fillSummaries sets the sliding window quantiles, which are NaN before the first request, and the cumulative sums and
// counts.
func fillSummaries(vals, sums, medians []float64, sigma, count, load float64, noise randKey) {
	width := len(tritonQuantiles) + 2 // plus _sum and _count
	for i, median := range medians {
		v := vals[i*width:]
		current := median * (1 + 0.4*max(0, load-0.5)) * (1 + 0.04*noise.child(uint64(10+i)).normal())
		for q := range tritonQuantiles {
			v[q] = math.NaN()
			if count > 0 {
				v[q] = math.Round(current * math.Exp(sigma*tritonQuantiles[q].sigmas))
			}
		}
		v[width-2], v[width-1] = sums[i], count
	}
}

// fillTritonGPU sets the values of the tritonGPU families, in order.
func (j *job) fillTritonGPU(vals []float64, t int64, noise randKey) {
	load := j.demand(t)
	vals[0] = roundTo(clamp01(load*1.15+0.12*noise.normal()), 2)
	vals[1] = roundTo(j.watts(t)+(10+25*load)*noise.child(1).normal(), 3)
	vals[2] = j.powerCap(t).watts
	vals[3] = roundTo(j.joules(t)-j.joules(j.readyAt()), 3)
	vals[4], vals[5] = j.memoryMiB*(1<<20), fbTotal*(1<<20)
}
