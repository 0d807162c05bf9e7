package gpu

import (
	"cmp"
	"net"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/series"
)

// row is one series of a read, which is the query of one exporter metric. The read supplies a field, such as power, and
// says which labels its exporter uses. Values are in the unit of the field. A row is valid until the scanner repeats
// its read.
type row struct {
	*labelSet
	*read
	points []promql.FPoint // The samples from the current step on; see advance.
	value  float64         // At the current step.
	lapsed bool            // The value is the last known one from a scheduler that no longer reports.
}

// labelSet holds the labels of a series that its schema names. All fields of a GPU usually have the same, and keep it
// for hours, so it also caches what is derived from them.
type labelSet struct {
	key    string // Identifies and orders the label sets of a schema.
	labels []labels.Label

	id        string // The GPU's ID. Empty if the series belongs to none, or does not say to which.
	idIsPlace bool   // The GPU has no usable UUID or serial number; see row.place.
	partition string

	device    *device
	identity  *identity
	size      *partitionSize
	claim     *claim
	owner     *owner
	ownerInfo []*labelSet // The label sets from which owner was derived.

	run      int // The scanner's last run that had it.
	rowIndex int // Its position in the last table that had it.
}

func (s *labelSet) get(name string) string {
	for _, l := range s.labels {
		if l.Name == name {
			return l.Value
		}
	}
	return ""
}

// first returns the first of the labels that the set has.
func (s *labelSet) first(names []string) string {
	for _, name := range names {
		if v := s.get(name); v != "" {
			return v
		}
	}
	return ""
}

func (s *labelSet) String() string { return labels.New(s.labels...).String() }

// insertRow adds r after the rows of earlier reads. It orders those of one read by their labels, so that results do not
// depend on the order of a scan.
func insertRow(rows []*row, r *row) []*row {
	i := len(rows)
	for i > 0 && rows[i-1].read == r.read && rows[i-1].key > r.key {
		i--
	}
	return slices.Insert(rows, i, r)
}

// containerID matches the default host name of a container, which changes when that is created again.
var containerID = regexp.MustCompile(`^[0-9a-f]{12}$`)

// node returns the name of the row's node, or else the host of its scrape target.
func (r *row) node(cfg *Config) string {
	for _, name := range cfg.NodeLabels {
		v := r.get(name)
		if !series.IsHostName(v) {
			continue
		}
		prefersTarget := containerID.MatchString(v) && r.host() != ""
		if !prefersTarget {
			return v
		}
	}
	return r.host()
}

// host returns the row's scrape target without its port.
func (r *row) host() string {
	if host, _, err := net.SplitHostPort(r.get(model.InstanceLabel)); err == nil {
		return host
	}
	return r.get(model.InstanceLabel)
}

// placeholder matches what exporters report in place of a value that they do not know.
// Examples are [N/A], <nil>, Not Supported, -1, the PCI address 0000:00:00.0, and 0xffffffff.
var placeholder = regexp.MustCompile(`^(?i:[\[<]*(n/?a|none|null|nil|unknown.*|not[ _].*|.*error.*)[\]>]*|-1|` +
	`(0x)?(0{4}[0:.]*|f{8,}))$`)

// slot returns the PCI address of the row's GPU, if it has a usable one.
func (r *row) slot() string { return r.knownLabel(r.Labels.Slot) }

// knownLabel is like first, but ignores a placeholder.
func (r *row) knownLabel(names []string) string {
	if v := r.first(names); v != "" && !placeholder.MatchString(v) {
		return v
	}
	return ""
}

// isOfInstance reports whether the row is that of a partition whose activity the exporter measures on its own.
func (r *row) isOfInstance() bool { return r.partition != "" && len(r.Fields[fieldPartition]) > 0 }

// identify sets the partition of a new label set, and its GPU: the UUID or serial number, or else the place.
func (r *row) identify(cfg *Config) {
	if partition := r.first(r.Labels.Partition); partition != "NA" {
		r.partition = partition
	}
	for _, name := range r.Labels.ID {
		if id := r.get(name); id != "" && !placeholder.MatchString(id) && !r.PlaceholderIDs.matches(id) {
			r.id = NormalizeID(id)
			return
		}
	}
	if r.position() != "" && r.node(cfg) != "" {
		r.id = r.place(cfg)
		r.idIsPlace = true
	}
}

// showsGPU reports whether the row proves that a GPU exists. The names of AMD's metrics are also those of many
// applications, so a place counts only together with a model or a partition profile.
func (r *row) showsGPU() bool {
	if r.field != fieldPresence || r.id == "" {
		return false
	}
	return !r.idIsPlace || r.first(r.Labels.Model) != "" || r.first(r.Labels.Profile) != ""
}

// position identifies the row's GPU within its node: by its PCI address, or else by its index.
func (r *row) position() string { return cmp.Or(r.slot(), r.first(r.Labels.Index)) }

// place returns cluster/node/vendor/position for the row's GPU, or "" if that is too long. It includes the vendor
// because each vendor numbers its GPUs from 0.
func (r *row) place(cfg *Config) string {
	position := r.position()
	if r.PartitionsHaveIndexes {
		// Use the index of the GPU's first partition: partition 2 with the index 10 belongs to the GPU at 8.
		index, _ := strconv.Atoi(position)
		if n, _ := strconv.Atoi(r.first(r.Labels.Partition)); n > 0 && n <= index {
			position = strconv.Itoa(index - n)
		}
	}
	place := path.Join(r.first(cfg.ClusterLabels), r.node(cfg), r.Vendor, position)
	if len(place) > maxPositionLength {
		return ""
	}
	return place
}

// maxPositionLength keeps a place, which joins several label values, within the limit for a single value. Otherwise the
// results would be rejected, and every step computed again.
const maxPositionLength = 1024

// NormalizeID returns the value of a GPU's "uuid" label. Exporters disagree on the prefix and the case of a UUID.
func NormalizeID(id string) string {
	uuid := strings.TrimPrefix(strings.ToLower(id), "gpu-")
	if strings.HasPrefix(id, "GPU-") {
		return uuid
	}
	looksLikeUUID := len(uuid) == 36 && strings.Count(uuid, "-") == 4 && !strings.Contains(id, "/")
	if looksLikeUUID {
		return uuid
	}
	return id
}
