package site

import "slices"

// A bill can only be as good as the metrics. This file works out what they have shown of each job, from the site's own
// timelines. It knows the promises of the GPU model, but not its code.

const (
	// lastWord is how long a silent scheduler's last word holds.
	lastWord = 15 * minute
	// lastLabel is how long a silent exporter's last label holds, and how long a list of jobs is current.
	lastLabel = 5 * minute
	// tick is the resolution of a Charge.
	tick = 2 * second
)

// Charge is what the metrics show of a job's allocation, less its failures, in GPU-hours.
type Charge struct {
	Job  int
	Team string
	// The metrics show that the job owes Least, and rule out more than Most. They differ if sources were silent at its
	// start, its end or its failure.
	Least, Most float64
	// Teamless is the time, up to Most, in which only an exporter has named a Slurm job, and nothing its team.
	Teamless float64
	// Edges counts the starts and ends of what is shown, each with the GPUs that it concerns.
	Edges float64
}

// Charges returns the charge of each job. It needs the scheduler's metrics.
func (s *Site) Charges() (charges []Charge) {
	for _, j := range s.jobs {
		c := Charge{Job: j.id, Team: j.team}
		for h := range j.holdings {
			s.witnessOf(j, h).addTo(&c)
		}
		charges = append(charges, c)
	}
	return charges
}

// witness holds what matters to one holding of a job.
type witness struct {
	holding
	job     *job
	isSlurm bool
	isVague bool // The exporter names the job on all instances of its GPU, so only the scheduler shows its share.
	// The exporter's labels may stay after the job's end, so all of this covers a longer window.
	window, leftover Span
	silent           timeline // The exporter's outages.
	unlisted         timeline // The scheduler's.
	rivalLabels      timeline // The label of another job that has ended in such an outage is on the GPU too.
	unended          Span     // After the job's end, until a complete scrape shows that.
	showsFailure     bool
}

func (s *Site) witnessOf(j *job, h holding) witness {
	w := witness{holding: h, job: j, isSlurm: s.cfg.Scheduler == Slurm, window: Span{j.From, j.To + lastWord + lastLabel}}
	w.isVague = w.isSlurm && h.share < 1 && s.cfg.Release == ReleaseBefore48
	for _, l := range h.node.leftovers[h.gpu] {
		if l.job == j {
			w.leftover = l.Span
			w.window.To = min(l.To, s.span.To)
		}
	}
	unlisted := s.outages.scheduler
	if w.isSlurm {
		unlisted = slices.Concat(unlisted, s.outages.partial)
	}
	w.silent, w.unlisted = h.node.silent.during(w.window), unlisted.during(w.window)
	// A list of jobs is up to a minute old, so a start or an end just before an outage may be in none.
	for i, outage := range w.unlisted {
		for _, edge := range []int64{j.To, j.From} {
			if w.isSlurm && (Span{outage.From - minute - ScrapeInterval, outage.From}).contains(edge) {
				w.unlisted[i].From = edge
			}
		}
	}
	for _, l := range h.node.leftovers[h.gpu] {
		if outage, isUnseen := unlisted.at(l.From); isUnseen && l.job != j {
			w.rivalLabels.add(l.From, outage.To, "")
		}
	}

	// Without stale markers, an end shows only once a list lacks the job, and another scrape has followed.
	for _, outage := range s.outages.scheduler.during(Span{j.To, j.To + minute + 2*ScrapeInterval}) {
		if s.cfg.LacksStaleMarkers && outage.From > j.To {
			w.unended = Span{j.To, min(outage.To, outage.From+lastWord)}
		}
	}

	// A failure is sure to show if no source of the job is silent around it for another reason.
	around := Span{h.paidUntil(j) - lastLabel, j.To + lastLabel}
	isBlind := func(p part) bool {
		isOutage := func(e timelineEntry) bool { return e.text != rebooting }
		return p.node.lacksExporter || slices.ContainsFunc(p.node.silent.during(around), isOutage)
	}
	w.showsFailure = len(unlisted.during(around)) == 0 && !slices.ContainsFunc(j.parts, isBlind)
	return w
}

func (w witness) addTo(c *Charge) {
	hours := w.share * Span{0, tick}.hours()
	paidUntil := w.paidUntil(w.job)
	var listedAt, namedAt int64 // When the scheduler has last listed the job, and the exporter has last named it.
	var isKnown, hasEnded, wasOwed bool
	c.Edges += 2 * w.share
	for t := w.window.From; t < w.window.To; t += tick {
		outage, isUnlisted := w.unlisted.at(t)
		isExported := !w.node.lacksExporter && !w.silent.contain(t)
		runs := w.job.contains(t)
		isNamed := isExported && (runs || w.leftover.contains(t))
		if isNamed {
			namedAt = t
		}
		if runs && !isUnlisted {
			listedAt = t
			isKnown = isKnown || isNamed || !w.node.usesDRA // Under DRA, only the exporter says that a pod has GPUs.
		}
		hasEnded = hasEnded || (!runs && (!isUnlisted || (isExported && !isNamed && !w.isVague)))

		isRemembered := t < listedAt+lastWord
		isShown := isNamed && (!w.isVague || !isUnlisted) && !w.rivalLabels.contain(t)
		isLater := isKnown && !isShown && !isRemembered && outage.To < w.job.To && !w.node.usesDRA
		isOwed := t < paidUntil && (isShown || isLater || (isKnown && isRemembered))
		mayLinger := !hasEnded && (t < listedAt+lastWord+lastLabel || t < namedAt+lastLabel)
		mayBeOwed := t < paidUntil || (runs && !w.showsFailure) || (!runs && isUnlisted && mayLinger) ||
			w.unended.contains(t)

		c.Least += hours * boolToFloat(isOwed)
		most := hours * boolToFloat(mayBeOwed)
		if w.isVague && isUnlisted && (!isRemembered || !runs) {
			most /= w.share
		}
		c.Most += most
		c.Teamless += most * boolToFloat(w.isSlurm && isUnlisted && listedAt == 0)
		if isOwed != wasOwed && t > w.job.From && t < paidUntil {
			c.Edges += w.share
		}
		wasOwed = isOwed
	}
}
