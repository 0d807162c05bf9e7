package fleet

// powerCap is a time in which all GPUs of the fleet have a lower power limit than
// usual: the grid, or the cooling, has no more to give.
type powerCap struct {
	span
	watts float64
}

// usualCap is the limit that is always there.
var usualCap = powerCap{watts: powerLimit}

// powerBrake is how long the supply holds the GPUs down itself, until their limit is
// lowered.
const powerBrake = minute

// powerCapIn returns the fleet's lowered limit in the w-th week of the simulated world.
// It holds a training GPU down at all times, and no other.
func (f *Fleet) powerCapIn(w int64) powerCap {
	k := f.key.with(7).with(uint64(w))
	from := epoch + w*week + int64(k.unit()*float64(week-12*hour))
	return powerCap{
		span:  span{from, from + int64(k.with(1).between(2, 12)*float64(hour))},
		watts: [...]float64{480, 500, 520}[k.with(2).pick(3)],
	}
}

// powerCapAt returns the limit at t, and the time for which it stays.
func (f *Fleet) powerCapAt(t int64) (powerCap, span) {
	w := floorDiv(t-epoch, week)
	c := f.powerCapIn(w)
	if c.has(t) {
		return c, c.span
	}
	thisWeek := span{epoch + w*week, epoch + (w+1)*week}
	return usualCap, thisWeek.and(splitAt(c.from, t)).and(splitAt(c.to, t))
}

// powerCaps returns the lowered limits that touch the given time.
func (f *Fleet) powerCaps(from, to int64) (all []powerCap) {
	if !f.cfg.PowerCaps {
		return nil
	}
	for w := floorDiv(from-epoch, week); epoch+w*week < to; w++ {
		if c := f.powerCapIn(w); c.from < to && c.to > from {
			all = append(all, c)
		}
	}
	return all
}

// powerCap returns the limit that the job's GPUs have at t.
func (j *job) powerCap(t int64) powerCap {
	for _, c := range j.caps {
		if c.has(t) {
			return c
		}
	}
	return usualCap
}
