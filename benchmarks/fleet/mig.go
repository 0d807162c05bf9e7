package fleet

// instance is one MIG instance of a GPU.
type instance struct {
	profile migProfile
	id      int
	first   int       // memory slice
	pod     *workload // nil: free
}

// migProfile is a way to cut instances.
type migProfile struct {
	name   string
	number int // NVML's
	slices int // of memory, of which a GPU has eight
}

// migProfiles are the ways in which a GPU is cut. Instance ids count from the
// first, so that the same id means another profile after a reconfiguration.
var migProfiles = [...]struct {
	migProfile
	n, from int
}{
	{migProfile{"1g.10gb", 19, 1}, 7, 1}, {migProfile{"2g.20gb", 14, 2}, 3, 1},
	{migProfile{"3g.40gb", 9, 4}, 2, 1}, {migProfile{"7g.80gb", 0, 8}, 1, 0},
}

// migLayout returns how GPU gpu of n is cut at t: it is cut anew twice a day.
func (f *Fleet) migLayout(n *Node, gpu int, t int64) ([]instance, span) {
	const cell = 12 * hour
	k := n.key.with(80).with(uint64(gpu))
	offset := int64(k.with(1).unit() * float64(cell))
	c := floorDiv(t-epoch-offset, cell)
	from := epoch + offset + c*cell
	d := k.with(2).with(uint64(c))
	p := migProfiles[d.pick(len(migProfiles))]
	var all []instance
	for i := range p.n {
		in := instance{profile: p.migProfile, id: p.from + i, first: i * p.slices}
		if pk := d.with(uint64(10 + i)); pk.unit() < 0.8 {
			model := vllmModels[pk.with(1).pick(len(vllmModels))]
			in.pod = &workload{key: pk, container: "vllm", namespace: "inference", pod: "mig-" + model.short + "-" + podSuffix(pk.with(2), 5)}
		}
		all = append(all, in)
	}
	return all, span{from, from + cell}
}
