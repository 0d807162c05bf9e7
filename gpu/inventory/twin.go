package inventory

import (
	"cmp"
	"regexp"
	"strings"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/gpu/source"
)

// Twins are different GPUs that report the same ID.

// findTwins notes the IDs that several GPUs have had at once. The inventory remembers them, so that a GPU keeps its ID
// when its twin goes missing.
func (t *Tracker) findTwins() {
	t.twins = map[string]bool{}
	for _, d := range t.Devices {
		if serial, _, isTwin := strings.Cut(d.ID, "@"); isTwin && serial != "" {
			t.twins[serial] = true
		} else if d.isTwin {
			// This entry stands for several GPUs. deviceOf adds each of them again under its TwinID.
			t.twins[d.ID] = true
			d.Removed = true
		}
	}
	t.sweep()
}

// hasTwin reports whether each of two positions has reported the GPU's ID since the other position first reported it.
// The series of a GPU that has moved may still be within the lookback, but they have no new samples.
//
// For example, node A last reported the ID at 10:00, and node B first reported it at 10:01. So far, the GPU may have
// moved. If A reports it again at 10:02, there are two GPUs.
func (d *Device) hasTwin(cfg *source.Config) bool {
	previous := d.arrivals
	d.arrivals = nil
	arrival := func(r *source.Row) float64 {
		if d.arrivals == nil {
			d.arrivals = map[string]float64{}
		}
		id := r.TwinID(cfg)
		d.arrivals[id] = cmp.Or(previous[id], r.Value)
		return d.arrivals[id]
	}
	for i, a := range d.Info {
		for _, b := range d.Info[:i] {
			if a.Read != b.Read || a.Partition != b.Partition || !d.apart(a, b, cfg) {
				continue
			}
			sinceA := arrival(a)
			sinceB := arrival(b)
			if a.Value >= sinceB && b.Value >= sinceA {
				return true
			}
		}
	}
	return false
}

// transientName matches the generated names of pods and containers, and IP addresses. A node can have several.
var transientName = regexp.MustCompile(`-[b-df-hj-np-tv-z2-9]{5}$|^[0-9a-f]{12}$|^[\d.]+$|:`)

// apart reports whether two rows cannot be from one GPU, even through two scrapes or two exporters.
func (d *Device) apart(a, b *source.Row, cfg *source.Config) bool {
	differ := func(x, y string) bool { return x != y && x != "" && y != "" }
	transient := func(r *source.Row) bool {
		name := r.Node(cfg)
		return name == r.Get("pod") || r.ExporterPods.Matches(name) || transientName.MatchString(name)
	}
	switch {
	case a.IDsMayRepeat && differ(a.First(cfg.ClusterLabels), b.First(cfg.ClusterLabels)):
		return true
	case a.Get("job") != b.Get("job"): // Scrape jobs can differ in their names for a node.
		return false
	case a.Node(cfg) != b.Node(cfg) && strings.HasPrefix(a.ID, "00000000-0000-"): // A redacted UUID.
		return true
	case a.Node(cfg) != b.Node(cfg):
		if transient(a) || transient(b) {
			return false
		}
		sameTargetHost := a.Host() != "" && a.Host() == b.Host()
		return a.IDsMayRepeat || !sameTargetHost
	case a.Get(model.InstanceLabel) == b.Get(model.InstanceLabel): // Partitions can have indexes of their own.
		sameScrape := a.Value == b.Value
		return sameScrape && differ(a.Position(), b.Position()) && d.ShareOf(a) == 1
	}
	// Two targets report the same node name. Machines can share a name, unless Kubernetes has named them, and their
	// GPUs then share an ID if the ID is derived from the name (Row.Place). An equal UUID means one GPU, scraped twice.
	inKubernetes := a.Get("node") != "" || a.Get("pod") != "" || b.Get("node") != "" || b.Get("pod") != ""
	return differ(a.Host(), b.Host()) && a.ID == a.Place(cfg) && !inKubernetes
}
