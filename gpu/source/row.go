package source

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

// Row is one series of a read, in the unit of its field. It is valid until the scanner repeats that read.
type Row struct {
	*LabelSet
	*Read
	Points      []promql.FPoint // The samples from the current step on; see Advance.
	Value       float64         // At the current step.
	IsLastKnown bool            // The value is the last known one from a scheduler that no longer reports.
	IsThinned   bool            // The read has left out series, maybe some of this row's subject.
	feed        *feed           // Of a scheduler's row. It is nil if the row's target has no facts.
}

// LabelSet holds the labels of a series that its schema names. All fields of a GPU usually have the same label set, and
// keep it for hours, so the set also caches what is derived from its labels.
type LabelSet struct {
	key    string // Identifies and orders the label sets of a schema.
	labels []labels.Label
	others []labels.Label // See Schema.keepsOthers and keepCommon.

	ID        string // The GPU's ID. Empty if the series belongs to none, or does not say to which.
	idIsPlace bool   // The GPU has no usable UUID or serial number; see Row.Place.
	Partition string

	size  *partitionSize
	claim *Claim
	// Cache holds what later stages have derived from the labels. A map would cost a lookup for every row and step.
	Cache struct{ GPU, Identity, Owner any }

	run      int // The scanner's last run that had this set.
	rowIndex int // Its position in the last table that had it.
}

// Get returns the value of a label, or "".
func (s *LabelSet) Get(name string) string { return valueIn(s.labels, name) }

// other is like Get for a label that the schema does not name.
func (s *LabelSet) other(name string) string { return valueIn(s.others, name) }

func valueIn(list []labels.Label, name string) string {
	for _, l := range list {
		if l.Name == name {
			return l.Value
		}
	}
	return ""
}

// First returns the first of the labels that the set has.
func (s *LabelSet) First(names []string) string { return First(s.Get, names) }

// First returns the first value that get has for any of the label names.
func First(get func(name string) string, names []string) string {
	for _, name := range names {
		if v := get(name); v != "" {
			return v
		}
	}
	return ""
}

func (s *LabelSet) String() string { return labels.New(s.labels...).String() }

// containerID matches the default host name of a container, which changes when the container is created again.
var containerID = regexp.MustCompile(`^[0-9a-f]{12}$`)

// Node returns the name of the row's node, or else the host of its scrape target.
func (r *Row) Node(cfg *Config) string {
	for _, name := range cfg.NodeLabels {
		v := r.Get(name)
		if !series.IsHostName(v) {
			continue
		}
		prefersTarget := containerID.MatchString(v) && r.Host() != ""
		if !prefersTarget {
			return v
		}
	}
	return r.Host()
}

// Host returns the row's scrape target without its port.
func (r *Row) Host() string {
	if host, _, err := net.SplitHostPort(r.Get(model.InstanceLabel)); err == nil {
		return host
	}
	return r.Get(model.InstanceLabel)
}

// placeholder matches what exporters report in place of a value that they do not know.
// Examples are [N/A], <nil>, Not Supported, -1, the PCI address 0000:00:00.0, and 0xffffffff.
var placeholder = regexp.MustCompile(`^(?i:[\[<]*(n/?a|none|null|nil|unknown.*|not[ _].*|.*error.*)[\]>]*|-1|` +
	`(0x)?(0{4}[0:.]*|f{8,}))$`)

// Slot returns the PCI address of the row's GPU, if it has a usable one.
func (r *Row) Slot() string { return r.KnownLabel(r.Labels.Slot) }

// KnownLabel is like First, but ignores a placeholder.
func (r *Row) KnownLabel(names []string) string {
	if v := r.First(names); v != "" && !placeholder.MatchString(v) {
		return v
	}
	return ""
}

// IsOfInstance reports whether the row is that of a partition whose activity the exporter measures on its own.
func (r *Row) IsOfInstance() bool { return r.Partition != "" && len(r.Fields[FieldPartition]) > 0 }

// identify sets the partition of a new label set, and its GPU: the UUID or serial number, or else the place.
func (r *Row) identify(cfg *Config) {
	if partition := r.First(r.Labels.Partition); partition != "NA" {
		r.Partition = partition
	}
	for _, name := range r.Labels.ID {
		if id := r.Get(name); id != "" && !placeholder.MatchString(id) && !r.PlaceholderIDs.Matches(id) {
			r.ID = NormalizeID(id)
			return
		}
	}
	if r.Position() != "" && r.Node(cfg) != "" {
		r.ID = r.Place(cfg)
		r.idIsPlace = true
	}
}

// ShowsGPU reports whether the row proves that a GPU exists. The names of AMD's metrics are also those of many
// applications, so a place counts only together with a model or a partition profile.
func (r *Row) ShowsGPU() bool { return r.Field == FieldPresence && r.namesGPU() }

func (r *Row) namesGPU() bool {
	if r.ID == "" {
		return false
	}
	return !r.idIsPlace || r.First(r.Labels.Model) != "" || r.First(r.Labels.Profile) != ""
}

// Position identifies the row's GPU within its node: by its PCI address, or else by its index.
func (r *Row) Position() string { return cmp.Or(r.Slot(), r.First(r.Labels.Index)) }

// Place returns cluster/node/vendor/position for the row's GPU, or "" if the result is too long. It includes the vendor
// because each vendor numbers its GPUs from 0.
func (r *Row) Place(cfg *Config) string {
	position := r.Position()
	if r.PartitionsHaveIndexes {
		// Use the index of the GPU's first partition: partition 2 with the index 10 belongs to the GPU at 8.
		index, _ := strconv.Atoi(position)
		if n, _ := strconv.Atoi(r.First(r.Labels.Partition)); n > 0 && n <= index {
			position = strconv.Itoa(index - n)
		}
	}
	place := path.Join(r.First(cfg.ClusterLabels), r.Node(cfg), r.Vendor, position)
	if len(place) > maxPlaceLength {
		return ""
	}
	return place
}

// maxPlaceLength keeps a place, which joins several label values, within the limit for a single value. Otherwise the
// results would be rejected, and every step would be computed again.
const maxPlaceLength = 1024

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

// Advance moves a row to a step, and reports whether it has a value there. It drops the earlier points, so a row cannot
// move back.
func (r *Row) Advance(t int64) bool {
	for len(r.Points) > 0 && r.Points[0].T < t {
		r.Points = r.Points[1:]
	}
	if len(r.Points) == 0 || r.Points[0].T != t {
		return false
	}
	r.Value = r.Points[0].F
	return true
}

// TwinID identifies a GPU that has the same ID as another.
func (r *Row) TwinID(cfg *Config) string {
	if place := r.Place(cfg); place != r.ID {
		return r.ID + "@" + place
	}
	return r.ID + "@" + r.Host()
}

// Distinct omits the rows that state the same fact as an earlier row, as they do if the scheduler's exporter has
// several replicas. nodeOf is nil if all rows are about one node. It may return rows itself.
func Distinct(rows []*Row, nodeOf func(*Row) NodeKey) []*Row {
	if len(rows) <= 1 {
		return rows
	}
	type fact struct {
		read     *Read
		node     NodeKey
		workload WorkloadKey
		resource string
	}
	seen := map[fact]bool{}
	return slices.DeleteFunc(slices.Clone(rows), func(r *Row) bool {
		f := fact{read: r.Read}
		if nodeOf != nil {
			f.node = nodeOf(r)
		}
		if r.Field == FieldRequest {
			f.workload = r.Claims().Key()
		}
		for _, name := range r.Labels.Resource {
			f.resource += r.Get(name) + keySeparator
		}
		isRepeated := seen[f]
		seen[f] = true
		return isRepeated
	})
}

// Part identifies the part of a total that a row states. A scrape may have renamed its labels.
func (r *Row) Part() string {
	var part strings.Builder
	for _, name := range r.Per {
		exported := model.ExportedLabelPrefix + name
		part.WriteString(cmp.Or(r.Get(exported), r.other(exported), r.Get(name), r.other(name)) + keySeparator)
	}
	return part.String()
}

// IsPerPod reports whether the parts of the row's total are pods.
func (r *Row) IsPerPod() bool { return slices.Contains(r.Per, "pod") }

// ProfileIn returns the first profile that other rows of the same source and partition name, or "".
func (r *Row) ProfileIn(others []*Row) string {
	for _, other := range others {
		if other.Source != r.Source || other.Partition != r.Partition {
			continue
		}
		if profile := other.First(other.Labels.Profile); profile != "" {
			return profile
		}
	}
	return ""
}

type partitionKind struct{ model, profile string }

// partitionSize caches a result of Source.Share, which runs regular expressions.
type partitionSize struct {
	partitionKind
	share float64
}

// SizeOf returns the fraction of a GPU that the row's partition has, or NaN if that is unknown.
func (r *Row) SizeOf(model, profile string) float64 {
	kind := partitionKind{model: model, profile: profile}
	if r.size == nil || r.size.partitionKind != kind {
		r.size = &partitionSize{partitionKind: kind, share: r.Share(model, profile)}
	}
	return r.size.share
}

// IsSubsetOf reports whether another set has all labels of this one.
func (s *LabelSet) IsSubsetOf(other *LabelSet) bool {
	return !slices.ContainsFunc(s.labels, func(l labels.Label) bool { return other.Get(l.Name) != l.Value })
}

// NumLabels returns the size of the set.
func (s *LabelSet) NumLabels() int { return len(s.labels) }

// RowOf returns a row without samples that has the labels of a series.
func (r *Read) RowOf(ls labels.Labels, cfg *Config) *Row {
	found := &Row{LabelSet: newLabelSet(r.Schema.appendKey(nil, ls)), Read: r}
	found.identify(cfg)
	return found
}
