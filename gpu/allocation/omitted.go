package allocation

import (
	"slices"

	"github.com/varvedb/varve/gpu/source"
)

// An exporter that reports each workload of a shared GPU may leave out the GPUs without one, as long as any GPU of the
// node has one. That explains the silence of a GPU that the scheduler still offers, and has given to nobody.

// findOmitted marks the GPUs that are silent only because nobody holds them.
func (t *Tracker) findOmitted(hasFailed func(*GPU) bool) {
	var namesSlices, reportsAll map[scrapeJob]bool
	for _, h := range t.Hosts {
		if h.Reporting == 0 || h.Reporting == len(h.GPUs) {
			continue
		}
		if _, unheld := t.lastScrapes(h); unheld > 0 {
			continue
		}
		if namesSlices == nil {
			namesSlices, reportsAll = t.surveyExporters()
		}
		for _, d := range h.GPUs {
			mayOmit := (h.IsSliced || namesSlices[d.scrapeJob()]) && !reportsAll[d.scrapeJob()]
			isHeld := slices.ContainsFunc(d.Leases, func(l Lease) bool { return l.scheduled })
			isSound := !d.Withdrawn && !d.IsFaulty() && !hasFailed(d)
			if mayOmit && !d.Reporting(t.step.Time) && !isHeld && isSound {
				d.Omitted = true
				h.Omitted++
			}
		}
	}
}

// surveyExporters returns the exporters that name the slices of shared GPUs, and those that evidently omit nothing,
// because one scrape has series both with and without a workload.
func (t *Tracker) surveyExporters() (namesSlices, reportsAll map[scrapeJob]bool) {
	namesSlices, reportsAll = map[scrapeJob]bool{}, map[scrapeJob]bool{}
	namesSlice := func(r *source.Row) bool { return r.First(r.Labels.Slice) != "" }
	for _, h := range t.Hosts {
		held, unheld := t.lastScrapes(h)
		for _, d := range h.GPUs {
			job := d.scrapeJob()
			namesSlices[job] = namesSlices[job] || slices.ContainsFunc(d.Info, namesSlice)
			reportsAll[job] = reportsAll[job] || (held > 0 && held == unheld)
		}
	}
	return namesSlices, reportsAll
}

// lastScrapes returns the times of a node's newest current series with a workload and without one, or 0.
func (t *Tracker) lastScrapes(h *Host) (held, unheld float64) {
	for _, d := range h.GPUs {
		for _, r := range d.Info {
			switch {
			case !d.Reporting(t.step.Time) || !d.Current(r):
			case t.namesWorkload(r):
				held = max(held, r.Value)
			default:
				unheld = max(unheld, r.Value)
			}
		}
	}
	return held, unheld
}
