package fleet

import "math"

// key is a node in a tree of random streams. All randomness is derived from entity and time keys rather than a stateful
// generator, so any timestamp can be simulated independently.
type key uint64

// with derives child key n using SplitMix64.
func (k key) with(n uint64) key {
	x := uint64(k) + (n+1)*0x9e3779b97f4a7c15
	x = (x ^ (x >> 30)) * 0xbf58476d1ce4e5b9
	x = (x ^ (x >> 27)) * 0x94d049bb133111eb
	return key(x ^ (x >> 31))
}

// unit returns a number in [0, 1).
func (k key) unit() float64 { return float64(k>>11) / (1 << 53) }

// between returns a number in [a, b).
func (k key) between(a, b float64) float64 { return a + (b-a)*k.unit() }

// pick returns a number in [0, n).
func (k key) pick(n int) int { return int(k.unit() * float64(n)) }

// norm returns an approximately standard normal value, bounded by ±3.47, by summing four uniform values.
func (k key) norm() float64 {
	sum := uint32(k)&0xffff + uint32(k>>16)&0xffff + uint32(k>>32)&0xffff + uint32(k>>48)
	return (float64(sum) - 2*65535) * (1.7320508 / 65535)
}

func (k key) lognorm(median, sigma float64) float64 {
	return median * math.Exp(sigma*k.norm())
}

// eventCount returns the number of events in [0, age], given one event at a random offset in each interval. The count
// is irregular but monotonic, and takes constant time to compute.
func (k key) eventCount(age, interval float64) float64 {
	if age <= 0 || interval <= 0 {
		return 0
	}
	n := math.Floor(age / interval)
	if k.with(uint64(n)).unit() <= age/interval-n {
		n++
	}
	return n
}
