package fleet

import "math"

// A node with Grace CPUs has this many, with this many cores each.
const (
	graceCPUs  = 2
	graceCores = 72
)

// cpuReading is what the exporter finds out about a Grace CPU or one of its cores.
type cpuReading struct {
	user, sys, irq float64 // shares of time
	clock          float64 // kHz
	temp, watts    float64 // of CPUs only
}

// coreViewCount is how many of cpuViews are about cores too.
const coreViewCount = 6

func cpuViews() []view[cpuReading] {
	fixed := func(v float64) func(*cpuReading) float64 { return func(*cpuReading) float64 { return v } }
	return []view[cpuReading]{
		see(Micro, gauge, "DEV_CPU_UTIL_TOTAL", "Share of time the CPU worked.", func(r *cpuReading) float64 { return ratio(r.user + r.sys + r.irq) }),
		see(Micro, gauge, "DEV_CPU_UTIL_USER", "Share of time in user space.", func(r *cpuReading) float64 { return r.user }),
		seeDouble(Constant, gauge, "DEV_CPU_UTIL_NICE", "Share of time in user space at low priority.", fixed(0)),
		see(Micro, gauge, "DEV_CPU_UTIL_SYS", "Share of time in the kernel.", func(r *cpuReading) float64 { return r.sys }),
		see(Micro, gauge, "DEV_CPU_UTIL_IRQ", "Share of time in interrupts.", func(r *cpuReading) float64 { return r.irq }),
		see(Small, gauge, "DEV_CPU_CLOCK_CURRENT", "Clock (kHz).", func(r *cpuReading) float64 { return r.clock }),

		seeDouble(Small, gauge, "DEV_CPU_TEMP_CURRENT", "CPU temperature (C).", func(r *cpuReading) float64 { return r.temp }),
		seeDouble(Constant, gauge, "DEV_CPU_TEMP_WARNING", "CPU temperature that is a warning (C).", fixed(90)),
		seeDouble(Constant, gauge, "DEV_CPU_TEMP_CRITICAL", "CPU temperature that is critical (C).", fixed(100)),
		see(Milli, gauge, "DEV_CPU_POWER_UTIL_CURRENT", "Power drawn by the CPU (W).", func(r *cpuReading) float64 { return r.watts }),
		seeDouble(Constant, gauge, "DEV_CPU_POWER_LIMIT", "Power limit of the CPU (W).", fixed(graceLimit)),
	}
}

const graceLimit = 250 // W

// readCore is a core's share of what the node's jobs ask for: few cores do most of
// the work, and they stay the same.
func (h *hostReading) readCore(core int) cpuReading {
	k := h.key.with(100 + uint64(core))
	d := h.draw.with(100 + uint64(core))
	load := min(h.demand*k.lognorm(0.8, 0.7), 0.9) * (1 + 0.12*d.norm())
	r := cpuReading{
		user: ratio(min(load, 0.92)),
		sys:  ratio(0.004 + 0.06*load + 0.002*d.with(1).unit()),
		irq:  ratio(0.001 * d.with(2).unit()),
	}
	r.clock = 3_402_000 - 18_000*math.Floor(10*min(max(load, 0), 1))
	return r
}

func (r *cpuReading) add(core *cpuReading) {
	r.user, r.sys, r.irq, r.clock = r.user+core.user, r.sys+core.sys, r.irq+core.irq, r.clock+core.clock
}

// readCPU is the mean of the CPU's cores, whose sum is given.
func (h *hostReading) readCPU(number int, cores *cpuReading) cpuReading {
	k := h.key.with(50 + uint64(number))
	d := h.draw.with(50 + uint64(number))
	r := cpuReading{
		user: ratio(cores.user / graceCores), sys: ratio(cores.sys / graceCores), irq: ratio(cores.irq / graceCores),
		clock: 1000 * math.Round(cores.clock/graceCores/1000),
	}
	worked := r.user + r.sys + r.irq
	r.watts = milli(min(52+185*worked+1.2*d.norm(), graceLimit))
	r.temp = math.Round(31 + 3*k.unit() + 0.16*r.watts + 0.4*d.with(1).norm())
	return r
}
