package gpu

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/alias"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// row is one series of a read, in the unit of its field.
type row struct {
	Metric labels.Labels
	Floats []promql.FPoint // Those that are still to come.
	*read
	id        string // Of the GPU. Empty if the row belongs to none, or does not say to which.
	partition string

	value float64 // At the current step.

	// These cache what is derived from the labels.
	device    *device
	info      *row // From the same scrape target and labels; see scrapeTime.
	identity  *identity
	claim     *claim
	owner     *owner
	ownerInfo []*row
}

func (r *row) get(name string) string { return r.Metric.Get(name) }

// first returns the first of the labels that the row has.
func (r *row) first(names []string) string { return firstOf(&r.Metric, names) }

func firstOf(ls rules.LabelReader, names []string) string {
	for _, name := range names {
		if v := ls.Get(name); v != "" {
			return v
		}
	}
	return ""
}

// node returns the name of the row's node, or else the host of its scrape target.
func (r *row) node(cfg *Config) string {
	for _, name := range cfg.NodeLabels {
		if v := r.get(name); series.IsHostName(v) {
			return v
		}
	}
	return r.host()
}

func (r *row) host() string {
	if host, _, err := net.SplitHostPort(r.get(model.InstanceLabel)); err == nil {
		return host
	}
	return r.get(model.InstanceLabel)
}

// placeholder matches what exporters report in place of a value that they do not know.
var placeholder = regexp.MustCompile(`^(?i:[\[<]*(n/?a|none|null|nil|unknown.*|not[ _].*|.*error.*)[\]>]*|-1|` +
	`(0x)?(0{4}[0:.]*|f{8,}))$`)

// slot returns the PCI address of the row's GPU, if it has a usable one.
func (r *row) slot() string {
	if slot := r.first(r.Labels.Slot); slot != "" && !placeholder.MatchString(slot) {
		return slot
	}
	return ""
}

// identify returns the UUID or serial number of the row's GPU, or else its position. The names of AMD's metrics are
// also those of many applications, so a position only introduces a GPU together with a model.
func (r *row) identify(cfg *Config) string {
	for _, name := range r.Labels.ID {
		if id := r.get(name); id != "" && !placeholder.MatchString(id) && !r.PlaceholderIDs.matches(id) {
			return NormalizeID(id)
		}
	}
	if r.node(cfg) == "" || r.position() == "" || r.field == fieldPresence && r.first(r.Labels.Model) == "" {
		return ""
	}
	return r.place(cfg)
}

func (r *row) position() string { return cmp.Or(r.slot(), r.first(r.Labels.Index)) }

// place says where in the fleet the row's GPU is. Each vendor numbers its GPUs from 0.
func (r *row) place(cfg *Config) string {
	position := r.position()
	if r.PartitionsHaveIndexes {
		index, _ := strconv.Atoi(position)
		if n, _ := strconv.Atoi(r.first(r.Labels.Partition)); n > 0 && n <= index {
			position = strconv.Itoa(index - n)
		}
	}
	if place := path.Join(r.first(cfg.ClusterLabels), r.node(cfg), r.Vendor, position); len(place) <= maxPositionLength {
		return place
	}
	return ""
}

// maxPositionLength keeps an ID that joins several labels within the limit for one. Results that are rejected would
// have every step computed again.
const maxPositionLength = 1024

// NormalizeID returns the value of a GPU's "uuid" label. Exporters disagree on the prefix and the case of a UUID.
func NormalizeID(id string) string {
	uuid := strings.TrimPrefix(strings.ToLower(id), "gpu-")
	if strings.HasPrefix(id, "GPU-") || len(uuid) == 36 && strings.Count(uuid, "-") == 4 && !strings.Contains(id, "/") {
		return uuid
	}
	return id
}

// presence is what the presence rows of a source tell the reads of its fields.
type presence struct {
	only *labels.Matcher // Leaves out most series of other shards. It may be nil.
	// sole has the row of each GPU or partition that has exactly one, and nil for the others. Its readings share that
	// row's labels, because building them would take longer than reading the samples.
	sole map[[2]string]*row
}

func newPresence(rows []*row, shards shardSet) presence {
	p := presence{shards.matcher(rows), make(map[[2]string]*row, len(rows))}
	for _, r := range rows {
		key := r.key(&r.Metric)
		if _, seen := p.sole[key]; seen || key[0] == "" {
			r = nil
		}
		p.sole[key] = r
	}
	return p
}

// key indexes presence.sole.
func (r *read) key(ls rules.LabelReader) [2]string {
	return [2]string{firstOf(ls, r.Labels.ID), firstOf(ls, r.Labels.Partition)}
}

// run returns the rows of a read.
func (r *read) run(
	ctx context.Context, cfg *Config, query rules.QueryFunc, steps rules.Steps, p presence,
) ([]*row, error) {
	q := rules.Query{Expr: r.expr, Steps: steps, Lookback: lookback, Limited: r.custom}
	traits := fields[r.field]
	if traits&ofWorkload != 0 { // A series that ends without a staleness marker must not count for the next workload.
		q.Lookback = minSilence
	}
	if p.only != nil && traits&ofScheduler == 0 {
		q.Expr = strings.ReplaceAll(q.Expr, r.inputs[0].String(), append(slices.Clip(r.inputs[0]), p.only).String())
	}
	if r.projection != nil {
		q.Keep = func(ls rules.LabelReader) labels.Labels {
			if sole := p.sole[r.key(ls)]; sole != nil {
				return sole.Metric
			}
			return rules.Project(ls, r.projection)
		}
	}
	m, err := query(ctx, q)
	if err != nil && (r.custom || traits&isSignal != 0) && ctx.Err() == nil && series.KindOf(err) != series.Unavailable {
		return r.failure(err, steps), nil
	}
	if err != nil {
		return nil, fmt.Errorf("read %s of source %s: %w", r.field, r.Name, err)
	}
	rows, all := make([]*row, len(m)), make([]row, len(m))
	for i, s := range m {
		for k := range s.Floats {
			s.Floats[k].F = alias.Multiply(s.Floats[k].F, cmp.Or(r.Factor, 1))
		}
		all[i] = row{Metric: s.Metric, Floats: s.Floats, read: r}
		rows[i] = &all[i]
		key := r.key(&all[i].Metric)
		if key[1] != "NA" {
			all[i].partition = key[1]
		}
		if sole := p.sole[key]; sole != nil {
			all[i].id, all[i].info = sole.id, sole
		} else if traits&(ofScheduler|isSignal) == 0 {
			all[i].id = all[i].identify(cfg)
		}
	}
	return rows, nil
}

// failure returns the row that stands in for a read that a retry would not help, and that the model can do without.
func (r *read) failure(err error, steps rules.Steps) []*row {
	s := promql.Series{Metric: labels.FromStrings("error", fmt.Sprintf("%s: %.200s", r.field, err))}
	for at := steps.Start; at <= steps.End; at += steps.Interval {
		s.Floats = append(s.Floats, promql.FPoint{T: at, F: 1})
	}
	return []*row{{Metric: s.Metric, Floats: s.Floats, read: &read{source: r.source, field: fieldFailure}}}
}

// readSources reads the fields that have some traits. It returns no rows if no GPU is reporting or in the inventory.
func (r *recorder) readSources(
	ctx context.Context, query rules.QueryFunc, wanted trait, steps rules.Steps, hasInventory bool,
) (rows []*row, _ error) {
	var ofSchedulers []*read
	var fieldRows []*row
	readAll := func(reads []*read, p presence) error {
		for _, read := range reads {
			if wanted == anyTrait || fields[read.field]&wanted != 0 {
				found, err := read.run(ctx, &r.cfg, query, steps, p)
				if fieldRows = append(fieldRows, found...); err != nil {
					return err
				}
			}
		}
		return nil
	}
	for _, reader := range r.readers {
		if reader.presence == nil {
			ofSchedulers = append(ofSchedulers, reader.reads...)
			continue
		}
		found, err := reader.presence.run(ctx, &r.cfg, query, steps, presence{})
		if rows = append(rows, found...); err == nil && slices.ContainsFunc(found, isIdentified) {
			hasInventory = true
			err = readAll(reader.reads, newPresence(found, r.shards))
		}
		if err != nil {
			return nil, err
		}
	}
	if hasInventory {
		if err := readAll(ofSchedulers, presence{}); err != nil {
			return nil, err
		}
	}
	return append(rows, fieldRows...), nil
}

func isIdentified(r *row) bool { return r.id != "" }
