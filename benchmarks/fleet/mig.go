package fleet

// migInstance is a Multi-Instance GPU partition.
type migInstance struct {
	profile migProfile
	id      int
	first   int       // first memory slice
	pod     *workload // nil if unallocated
}

type migProfile struct {
	name   string
	number int // NVML profile ID
	slices int // memory slices, out of eight
}

// migProfiles lists the supported layouts. Instance IDs overlap, so an ID can refer to a different profile after
// reconfiguration.
var migProfiles = [...]struct {
	migProfile
	n, from int
}{
	{migProfile{"1g.10gb", 19, 1}, 7, 1}, {migProfile{"2g.20gb", 14, 2}, 3, 1},
	{migProfile{"3g.40gb", 9, 4}, 2, 1}, {migProfile{"7g.80gb", 0, 8}, 1, 0},
}

// migLayout returns the instances of a GPU at t. GPUs are repartitioned every 12 hours.
func (f *Fleet) migLayout(n *gpuNode, gpu int, t int64) ([]migInstance, span) {
	const period = 12 * hour
	k := n.key.with(80).with(uint64(gpu))
	offset := int64(k.with(1).unit() * float64(period))
	c := floorDiv(t-epoch-offset, period)
	from := epoch + offset + c*period
	d := k.with(2).with(uint64(c))
	p := migProfiles[d.pick(len(migProfiles))]
	var instances []migInstance
	for i := range p.n {
		in := migInstance{profile: p.migProfile, id: p.from + i, first: i * p.slices}
		if pk := d.with(uint64(10 + i)); pk.unit() < 0.8 {
			model := vllmModels[pk.with(1).pick(len(vllmModels))]
			pod := "mig-" + model.short + "-" + podSuffix(pk.with(2), 5)
			in.pod = &workload{key: pk, container: "vllm", namespace: "inference", pod: pod}
		}
		instances = append(instances, in)
	}
	return instances, span{from, from + period}
}
