package fleet

// powerCap is a temporary fleet-wide power limit, as imposed by grid or cooling constraints.
type powerCap struct {
	span
	watts float64
}

var defaultCap = powerCap{watts: powerLimit}

// powerCapIn returns the cap in week w since the epoch. It is low enough to throttle training GPUs only.
func (f *Fleet) powerCapIn(w int64) powerCap {
	// The constants passed to child are arbitrary. Each selects an independent, repeatable source of random numbers.
	k := f.key.child(7).child(uint64(w))
	// A cap lasts less than 12 hours, so it ends within its week, and lookups need not check the previous one.
	from := epoch + w*week + int64(k.uniform()*float64(week-12*hour))
	return powerCap{
		span:  span{from, from + int64(k.child(1).between(2, 12)*float64(hour))},
		watts: [...]float64{480, 500, 520}[k.child(2).pick(3)],
	}
}

// powerCapAt returns the limit at t, and a span around t in which it does not change. Outside the week's cap, that is
// the part of the week before or after it.
func (f *Fleet) powerCapAt(t int64) (powerCap, span) {
	c := f.powerCapIn(floorDiv(t-epoch, week))
	if c.contains(t) {
		return c, c.span
	}
	return defaultCap, periodAt(t, week).intersect(splitAt(c.from, t)).intersect(splitAt(c.to, t))
}

// powerCaps returns the caps that overlap [from, to).
func (f *Fleet) powerCaps(from, to int64) (caps []powerCap) {
	if !f.cfg.PowerCaps {
		return nil
	}
	for w := floorDiv(from-epoch, week); epoch+w*week < to; w++ {
		if c := f.powerCapIn(w); c.from < to && c.to > from {
			caps = append(caps, c)
		}
	}
	return caps
}

func (j *job) powerCap(t int64) powerCap {
	for _, c := range j.caps {
		if c.contains(t) {
			return c
		}
	}
	return defaultCap
}
