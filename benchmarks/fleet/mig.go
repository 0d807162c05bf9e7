package fleet

// migInstance is a Multi-Instance GPU (MIG) partition.
type migInstance struct {
	profile    migProfile
	id         int
	firstSlice int       // first memory slice
	pod        *workload // nil if unallocated
}

type migProfile struct {
	name   string
	number int // NVML profile ID
	slices int // memory slices, out of eight
}

// migLayouts lists the ways to partition a GPU into equal instances. Their instance IDs overlap, so an ID can refer to
// a different profile after the GPU is repartitioned.
var migLayouts = [...]struct {
	migProfile
	instances, firstID int
}{
	{migProfile{"1g.10gb", 19, 1}, 7, 1}, {migProfile{"2g.20gb", 14, 2}, 3, 1},
	{migProfile{"3g.40gb", 9, 4}, 2, 1}, {migProfile{"7g.80gb", 0, 8}, 1, 0},
}

// migLayout returns the instances of a GPU at t. GPUs are repartitioned every 12 hours.
func (f *Fleet) migLayout(n *gpuNode, gpu int, t int64) ([]migInstance, span) {
	const period = 12 * hour
	k := n.key.child(80).child(uint64(gpu))
	offset := int64(k.child(1).uniform() * float64(period))
	cycle := floorDiv(t-epoch-offset, period)
	from := epoch + offset + cycle*period
	draw := k.child(2).child(uint64(cycle))
	layout := migLayouts[draw.pick(len(migLayouts))]
	var instances []migInstance
	for i := range layout.instances {
		instance := migInstance{profile: layout.migProfile, id: layout.firstID + i, firstSlice: i * layout.slices}
		if podKey := draw.child(uint64(10 + i)); podKey.uniform() < 0.8 {
			model := vllmModels[podKey.child(1).pick(len(vllmModels))]
			pod := "mig-" + model.short + "-" + podSuffix(podKey.child(2), 5)
			instance.pod = &workload{key: podKey, container: "vllm", namespace: "inference", pod: pod}
		}
		instances = append(instances, instance)
	}
	return instances, span{from, from + period}
}
