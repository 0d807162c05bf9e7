package site

import "slices"

// layouts are ways to divide an H100. The last leaves two compute slices unused.
var layouts = [][]string{
	{"4g.40gb", "3g.40gb"},
	{"3g.40gb", "2g.20gb", "1g.10gb", "1g.10gb"},
	slices.Repeat([]string{"1g.10gb"}, 7),
	{"7g.80gb"},
	{"3g.40gb", "2g.20gb"},
}

// instance is a MIG instance.
type instance struct {
	gpu, id int
	profile string
	jobs    []*job // Sorted by time.
}

func (i *instance) share() float64 { return float64(i.profile[0]-'0') / 7 }

// instancesOf returns the instances of a GPU, or nil if it is whole.
func (n *node) instancesOf(gpu int) (found []*instance) {
	for _, i := range n.instances {
		if i.gpu == gpu {
			found = append(found, i)
		}
	}
	return found
}

func (n *node) wholeGPUs() (count float64) {
	for gpu := range gpusPerNode {
		count += boolToFloat(n.instancesOf(gpu) == nil)
	}
	return count
}

func (s *Site) divideGPUs(rng random) {
	for i := 0; i < s.cfg.Nodes; i += 2 {
		n := s.nodes[i]
		for _, gpu := range rng.Perm(gpusPerNode)[:1+rng.IntN(gpusPerNode)] {
			for id, profile := range pick(rng, layouts) {
				n.instances = append(n.instances, &instance{gpu: gpu, id: id + 1, profile: profile})
			}
		}
	}
}

// placeInstanceJobs is like placeJobs for jobs of one or two instances of a node.
func (s *Site) placeInstanceJobs(rng random) {
	for t := s.span.From; t < s.span.To-hour; t += rng.between(minute, 10*minute) {
		n := pick(rng, s.nodes[:s.cfg.Nodes])
		free := slices.DeleteFunc(slices.Clone(n.instances), func(i *instance) bool { return jobIn(i.jobs, t) != nil })
		if len(free) == 0 || !n.takesJobs(t) {
			continue
		}
		rng.Shuffle(len(free), func(a, b int) { free[a], free[b] = free[b], free[a] })
		p := part{node: n, instances: free[:min(len(free), pick(rng, []int{1, 1, 2}))]}
		j := &job{id: s.nextJobID(), team: drawTeam(rng), parts: []part{p}}
		j.Span = Span{t, min(t+rng.between(20*minute, 8*hour), s.span.To-10*minute)}
		j.applyEvictions()
		for _, i := range p.instances {
			i.jobs = append(i.jobs, j)
		}
		s.addJob(j)
	}
}

// profiles yields each profile of the part's instances once, with their number.
func (p part) profiles(yield func(string, float64) bool) {
	for _, i := range p.instances {
		isOther := func(other *instance) bool { return other.profile != i.profile }
		same := slices.DeleteFunc(slices.Clone(p.instances), isOther)
		if same[0] == i && !yield(i.profile, float64(len(same))) {
			return
		}
	}
}
