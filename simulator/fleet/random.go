package fleet

import "math"

// randKey stands for one pseudorandom number. Instead of using a stateful generator, the simulation derives keys from
// the seed, a component and a time, so any timestamp can be simulated independently. Methods always return the same
// result for the same key; to draw another number, derive a child.
type randKey uint64

// child derives an independent key using SplitMix64. n is an index, a time, or an arbitrary constant that distinguishes
// one use of k from the others. Changing such a constant changes the simulated data.
func (k randKey) child(n uint64) randKey {
	x := uint64(k) + (n+1)*0x9e3779b97f4a7c15
	x = (x ^ (x >> 30)) * 0xbf58476d1ce4e5b9
	x = (x ^ (x >> 27)) * 0x94d049bb133111eb
	return randKey(x ^ (x >> 31))
}

// uniform returns a number in [0, 1).
func (k randKey) uniform() float64 { return float64(k>>11) / (1 << 53) }

// between returns a number in [a, b).
func (k randKey) between(a, b float64) float64 { return a + (b-a)*k.uniform() }

// pick returns a number in [0, n).
func (k randKey) pick(n int) int { return int(k.uniform() * float64(n)) }

// normal returns an approximately standard normal value, bounded by ±3.47, by summing four uniform values.
func (k randKey) normal() float64 {
	sum := uint32(k)&0xffff + uint32(k>>16)&0xffff + uint32(k>>32)&0xffff + uint32(k>>48)
	return (float64(sum) - 2*65535) * (1.7320508 / 65535) // √3 scales the variance to 1.
}

func (k randKey) logNormal(median, sigma float64) float64 {
	return median * math.Exp(sigma*k.normal())
}

// eventCount returns the number of events in [0, age], given one event at a random offset in each interval. The count
// is irregular but monotonic, and takes constant time to compute.
func (k randKey) eventCount(age, interval float64) float64 {
	if age <= 0 || interval <= 0 {
		return 0
	}
	n := math.Floor(age / interval)
	if k.child(uint64(n)).uniform() <= age/interval-n {
		n++
	}
	return n
}
