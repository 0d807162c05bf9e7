package fleet

// migInstance is a Multi-Instance GPU (MIG) partition.
type migInstance struct {
	profile migProfile
	id      int
	pod     *workload // nil if unallocated
}

type migProfile struct {
	name   string
	slices int     // memory slices, out of eight
	share  float64 // fraction of the GPU's compute capacity
}

// migLayouts lists the ways to partition a GPU into equal instances. Their instance IDs overlap, so an ID can refer to
// a different profile after the GPU is repartitioned.
var migLayouts = []partitioning{
	{migProfile: migProfile{name: "1g.10gb", slices: 1, share: 1.0 / 7}, instances: 7, firstID: 1},
	{migProfile: migProfile{name: "2g.20gb", slices: 2, share: 2.0 / 7}, instances: 3, firstID: 1},
	{migProfile: migProfile{name: "3g.40gb", slices: 4, share: 3.0 / 7}, instances: 2, firstID: 1},
	{migProfile: migProfile{name: "7g.80gb", slices: 8, share: 1}, instances: 1, firstID: 0},
}

// amdLayouts lists the compute partition modes that take the place of MIG on AMD GPUs.
var amdLayouts = []partitioning{
	{migProfile: migProfile{name: "cpx", slices: 1, share: 0.125}, instances: 8},
	{migProfile: migProfile{name: "qpx", slices: 2, share: 0.25}, instances: 4},
	{migProfile: migProfile{name: "dpx", slices: 4, share: 0.5}, instances: 2},
}

type partitioning struct {
	migProfile
	instances, firstID int
}

// migLayout returns the instances of a GPU at t, and the time span in which they exist. Each GPU is repartitioned every
// 12 hours, at its own offset.
func (f *Fleet) migLayout(n *gpuNode, gpu int, t int64) ([]migInstance, span) {
	const period = 12 * hour
	// child derives an independent random key. Its constants are arbitrary, and only keep the draws apart.
	k := n.key.child(80).child(uint64(gpu))
	offset := int64(k.child(1).uniform() * float64(period))
	cycle := floorDiv(t-epoch-offset, period)
	from := epoch + offset + cycle*period
	draw := k.child(2).child(uint64(cycle))
	layouts := migLayouts
	if f.cfg.Convention == AMD {
		layouts = amdLayouts
	}
	layout := layouts[draw.pick(len(layouts))]
	var instances []migInstance
	for i := range layout.instances {
		instance := migInstance{profile: layout.migProfile, id: layout.firstID + i}
		if podKey := draw.child(uint64(10 + i)); podKey.uniform() < 0.8 {
			model := vllmModels[podKey.child(1).pick(len(vllmModels))]
			pod := "mig-" + model.short + "-" + podSuffix(podKey.child(2), 5)
			instance.pod = &workload{container: "vllm", namespace: "inference", pod: pod, job: pod}
			if f.cfg.Convention == Slurm {
				instance.pod.slurmID = slurmID(podKey)
			}
		}
		instances = append(instances, instance)
	}
	return instances, span{from, from + period}
}

// partition returns the reading of partition i and its fraction of the memory. Call it once per collection for each
// partition, in order: each call draws new profiling values. Power and temperature remain those of the whole board.
func (g *gpuReading) partition(i int) (r *gpuReading, memory float64) {
	g.sampleKey = g.sampleKey.child(uint64(1000 + i))
	// Under Mixed, each instance reports the whole GPU. Exporter 1.x does not see partitions at all.
	if g.fleet.cfg.Convention == Mixed || g.partitions == nil {
		return g, 1
	}
	r = g
	if g.partitions[i].pod == nil {
		free := *g
		free.phase = phaseIdle
		free.job = &job{}
		r = &free
	}
	return r, float64(g.partitions[i].profile.slices) / 8
}
