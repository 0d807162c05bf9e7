package fleet

import "math"

// tritonSource simulates a node's Triton servers, one per serving pod.
type tritonSource struct {
	f       *Fleet
	n       *gpuNode
	target  *Target
	replica int
	valid   span
	servers []*tritonServer
	g       []*group
	last    int64
	filled  bool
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

func newTritonSource(f *Fleet, tg *Target, replica int) source {
	return &tritonSource{f: f, n: tg.node, target: tg, replica: replica}
}

func (s *tritonSource) groups() []*group       { return s.g }
func (s *tritonSource) slowdown(int64) float64 { return 1 }

func (s *tritonSource) refresh(t int64) bool {
	if x, _ := s.f.failureAt(s.n, t); x.active(t) && x.Kind == nodeDown {
		return false
	}
	if !s.valid.contains(t) {
		s.build(t)
	}
	at := floorDiv(t, second) * second
	if s.filled && at == s.last {
		return true
	}
	s.last, s.filled = at, true
	for _, v := range s.servers {
		v.fill(at, s.f.cfg.TritonSummaries)
	}
	return true
}

// build updates the server list for t, reusing groups with unchanged labels.
func (s *tritonSource) build(t int64) {
	old := s.g
	s.servers, s.g, s.filled = nil, nil, false
	var jobs []*job
	jobs, s.valid = s.f.servingJobs(s.n, t)
	for _, j := range jobs {
		v := &tritonServer{job: j}
		for i := range tritonModels {
			v.models = append(v.models, s.reuse(old, s.modelGroup(j, &tritonModels[i])))
		}
		for gpu := j.lo; gpu < j.lo+j.size; gpu++ {
			b, valid := s.f.boardAt(s.n, gpu, t)
			s.valid = s.valid.intersect(valid)
			v.gpus = append(v.gpus, s.reuse(old, s.gpuGroup(j, b.uuid)))
		}
		s.servers = append(s.servers, v)
		s.g = append(append(s.g, v.models...), v.gpus...)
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

func (s *tritonSource) group(j *job, ls []pair, extra []extraLine) *group {
	ls = append(ls, pair{"namespace", j.namespace}, pair{"pod", j.pod(s.n.local)})
	spec := s.target.groupSpec(s.replica, exporter{}, ls)
	spec.start = j.alloc + j.loadTime
	return newGroup(spec, nil, extra)
}

// modelGroup lists the lines in the order in which fillModel sets them.
func (s *tritonSource) modelGroup(j *job, m *tritonModel) *group {
	var extra []extraLine
	add := func(f *family, suffix string, ls ...pair) {
		cumulative := f.kind == counter || suffix != ""
		extra = append(extra, extraLine{family: f, name: f.name + suffix, labels: ls, st: cumulative})
	}
	add(&tritonSuccess, "")
	for _, reason := range tritonReasons {
		add(&tritonFailure, "", pair{"reason", reason})
	}
	add(&tritonCount, "")
	add(&tritonExec, "")
	add(&tritonPending, "")
	for i := range tritonDuration {
		add(&tritonDuration[i], "")
	}
	for i := range tritonSummary {
		if !s.f.cfg.TritonSummaries {
			break
		}
		for _, q := range tritonQuantiles {
			add(&tritonSummary[i], "", pair{"quantile", q.text})
		}
		add(&tritonSummary[i], "_sum")
		add(&tritonSummary[i], "_count")
	}
	return s.group(j, []pair{{"model", m.name}, {"version", "1"}}, extra)
}

func (s *tritonSource) gpuGroup(j *job, uuid string) *group {
	var extra []extraLine
	for i := range tritonGPU {
		f := &tritonGPU[i]
		extra = append(extra, extraLine{family: f, name: f.name, st: f.kind == counter})
	}
	return s.group(j, []pair{{"gpu_uuid", uuid}}, extra)
}

func (v *tritonServer) fill(t int64, summaries bool) {
	d := v.job.key.with(230).with(uint64(t))
	for i, g := range v.models {
		v.job.fillModel(g.vals, &tritonModels[i], t, d.with(uint64(i)), summaries)
	}
	for i, g := range v.gpus {
		v.job.fillTritonGPU(g.vals, t, d.with(uint64(100+i)))
	}
}

// fillModel sets a model's values. Every request passes through all models, and slow requests take five times as long.
func (j *job) fillModel(vals []float64, m *tritonModel, t int64, d key, summaries bool) {
	total, slow := j.requestsServed(t)
	load := j.demand(t)
	ok := math.Floor(total * 0.998)
	vals[0] = ok
	for i, share := range [...]float64{0.0006, 0.0011, 0.0002, 0.0001} {
		vals[1+i] = math.Floor(total * share)
	}
	vals[5], vals[6] = ok, math.Floor(ok/m.batch)
	vals[7] = floorNonNeg((load-0.7)*m.queue/1000*float64(j.size) + d.norm())
	stages := [...]float64{0, m.queue, m.input, m.infer, m.output}
	stages[0] = m.queue + m.input + m.infer + m.output + 35
	for i, latency := range stages {
		vals[8+i] = math.Floor(latency * (total + 4*slow))
	}
	if summaries {
		fillSummaries(vals[13:], vals[8:13], stages[:], m.sigma, ok, load, d)
	}
}

// fillSummaries sets the sliding window quantiles, which are NaN before the first request, and the cumulative sums and
// counts.
func fillSummaries(vals, sums, medians []float64, sigma, count, load float64, d key) {
	width := len(tritonQuantiles) + 2
	for i, median := range medians {
		v := vals[i*width:]
		current := median * (1 + 0.4*max(0, load-0.5)) * (1 + 0.04*d.with(uint64(10+i)).norm())
		for q := range tritonQuantiles {
			v[q] = math.NaN()
			if count > 0 {
				v[q] = math.Round(current * math.Exp(sigma*tritonQuantiles[q].sigmas))
			}
		}
		v[width-2], v[width-1] = sums[i], count
	}
}

func (j *job) fillTritonGPU(vals []float64, t int64, d key) {
	load := j.demand(t)
	vals[0] = math.Round(100*min(max(load*1.15+0.12*d.norm(), 0), 1)) / 100
	vals[1] = round3(j.watts(t) + (10+25*load)*d.with(1).norm())
	vals[2] = j.powerCap(t).watts
	vals[3] = round3(j.joules(t) - j.joules(j.alloc+j.loadTime))
	vals[4], vals[5] = j.mem*(1<<20), fbTotal*(1<<20)
}
