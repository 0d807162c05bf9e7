package fleet

import "math"

// CPUs per node and cores per CPU, on nodes with NVIDIA Grace CPUs.
const (
	graceCPUs  = 2
	graceCores = 72
)

// cpuReading is the state of a Grace CPU or core at one collection.
type cpuReading struct {
	user, sys, irq float64 // fractions of time
	clock          float64 // kHz
	temp, watts    float64 // not set for cores
}

// The first numCoreMetrics entries of cpuMetrics also apply to cores.
const numCoreMetrics = 6

func cpuMetrics() []entityMetric[cpuReading] {
	type cpu = cpuReading
	fixed := func(v float64) func(*cpu) float64 { return func(*cpu) float64 { return v } }
	return []entityMetric[cpu]{
		defineEntity(classMicro, gauge, "DEV_CPU_UTIL_TOTAL", "Fraction of time the CPU was busy.",
			func(r *cpu) float64 { return ratio(r.user + r.sys + r.irq) }),
		defineEntity(classMicro, gauge, "DEV_CPU_UTIL_USER", "Fraction of time in user mode.",
			func(r *cpu) float64 { return r.user }),
		defineEntityDouble(classConstant, gauge, "DEV_CPU_UTIL_NICE", "Fraction of time in niced processes.", fixed(0)),
		defineEntity(classMicro, gauge, "DEV_CPU_UTIL_SYS", "Fraction of time in kernel mode.",
			func(r *cpu) float64 { return r.sys }),
		defineEntity(classMicro, gauge, "DEV_CPU_UTIL_IRQ", "Fraction of time servicing interrupts.",
			func(r *cpu) float64 { return r.irq }),
		defineEntity(classSmallInt, gauge, "DEV_CPU_CLOCK_CURRENT", "Clock (kHz).", func(r *cpu) float64 { return r.clock }),

		defineEntityDouble(classSmallInt, gauge, "DEV_CPU_TEMP_CURRENT", "CPU temperature (C).",
			func(r *cpu) float64 { return r.temp }),
		defineEntityDouble(classConstant, gauge, "DEV_CPU_TEMP_WARNING", "CPU warning temperature (C).", fixed(90)),
		defineEntityDouble(classConstant, gauge, "DEV_CPU_TEMP_CRITICAL", "CPU critical temperature (C).", fixed(100)),
		defineEntity(classMilli, gauge, "DEV_CPU_POWER_UTIL_CURRENT", "Power drawn by the CPU (W).",
			func(r *cpu) float64 { return r.watts }),
		defineEntityDouble(classConstant, gauge, "DEV_CPU_POWER_LIMIT", "Power limit of the CPU (W).",
			fixed(gracePowerLimit)),
	}
}

const gracePowerLimit = 250 // W

// readCore returns the reading of one core. Load is skewed toward a fixed subset of cores.
func (h *hostReading) readCore(core int) cpuReading {
	k := h.key.child(100 + uint64(core))
	noise := h.sampleKey.child(100 + uint64(core))
	load := min(h.cpuLoad*k.logNormal(0.8, 0.7), 0.9) * (1 + 0.12*noise.normal())
	r := cpuReading{
		user: ratio(min(load, 0.92)),
		sys:  ratio(0.004 + 0.06*load + 0.002*noise.child(1).uniform()),
		irq:  ratio(0.001 * noise.child(2).uniform()),
	}
	r.clock = 3_402_000 - 18_000*math.Floor(10*min(max(load, 0), 1))
	return r
}

func (r *cpuReading) add(core *cpuReading) {
	r.user, r.sys, r.irq, r.clock = r.user+core.user, r.sys+core.sys, r.irq+core.irq, r.clock+core.clock
}

// readCPU returns the reading of a CPU, given the sum of its cores' readings.
func (h *hostReading) readCPU(number int, cores *cpuReading) cpuReading {
	k := h.key.child(50 + uint64(number))
	noise := h.sampleKey.child(50 + uint64(number))
	r := cpuReading{
		user: ratio(cores.user / graceCores), sys: ratio(cores.sys / graceCores), irq: ratio(cores.irq / graceCores),
		clock: 1000 * math.Round(cores.clock/graceCores/1000),
	}
	util := r.user + r.sys + r.irq
	r.watts = roundTo(min(52+185*util+1.2*noise.normal(), gracePowerLimit), 3)
	r.temp = math.Round(31 + 3*k.uniform() + 0.16*r.watts + 0.4*noise.child(1).normal())
	return r
}
