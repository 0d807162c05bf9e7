package gpu

import (
	"context"
	"fmt"
	"net"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// row is one series of a read, in the unit of its field.
type row struct {
	promql.Series
	*read
	name      string // Under which a reading is recorded.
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
func (r *row) first(names []string) string {
	for _, name := range names {
		if v := r.get(name); v != "" {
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
	if host, _, err := net.SplitHostPort(r.get(model.InstanceLabel)); err == nil {
		return host
	}
	return r.get(model.InstanceLabel)
}

// placeholder matches what exporters report in place of a value that they do not know.
var placeholder = regexp.MustCompile(`^(?i:\[?(n/?a|none|null|unknown|not supported)\]?|-1|(0x)?(0{4,}|f{8,}))$`)

// identify returns the UUID or serial number of the row's GPU, or else its position. The names of AMD's metrics are
// also those of many applications, so a position only introduces a GPU together with a model.
func (r *row) identify(cfg *Config) string {
	for _, name := range r.Labels.ID {
		if id := r.get(name); id != "" && !placeholder.MatchString(id) && !r.PlaceholderIDs.matches(id) {
			return NormalizeID(id)
		}
	}
	node, position := r.node(cfg), r.position()
	if node == "" || position == "" || r.field == fieldPresence && r.first(r.Labels.Model) == "" {
		return ""
	}
	return path.Join(r.first(cfg.ClusterLabels), node, position)
}

// NormalizeID returns the value of a GPU's "uuid" label. Exporters disagree on whether NVIDIA's prefix is part of it.
func NormalizeID(id string) string { return strings.TrimPrefix(id, "GPU-") }

// run returns the rows of a read. Unless it is nil, only selects among the series of a field.
func (r *read) run(
	ctx context.Context, cfg *Config, query rules.QueryFunc, steps rules.Steps, only *labels.Matcher,
) ([]*row, error) {
	expr := r.expr
	if only != nil {
		expr = strings.ReplaceAll(expr, r.inputs[0].String(), append(slices.Clip(r.inputs[0]), only).String())
	}
	m, err := query(ctx, rules.Query{Expr: expr, Steps: steps, Lookback: lookback, Limited: r.custom})
	if err != nil && r.custom && ctx.Err() == nil && series.KindOf(err) != series.Unavailable {
		return r.failure(err, steps), nil
	}
	if err != nil {
		return nil, fmt.Errorf("read %s of source %s: %w", r.field, r.Name, err)
	}
	rows, all, name := make([]*row, len(m)), make([]row, len(m)), r.field.metricName()
	for i, s := range m {
		for k := range s.Floats {
			s.Floats[k].F = r.convert(s.Floats[k].F)
		}
		all[i] = row{Series: s, read: r, name: name}
		rows[i] = &all[i]
		if partition := rows[i].first(r.Labels.Partition); partition != "NA" {
			rows[i].partition = partition
		}
		if fields[r.field]&ofScheduler == 0 {
			rows[i].id = rows[i].identify(cfg)
		}
	}
	return rows, nil
}

// failure returns the row that stands in for a tenant's read that a retry would not help.
func (r *read) failure(err error, steps rules.Steps) []*row {
	s := promql.Series{Metric: labels.FromStrings("error", fmt.Sprintf("%s: %.200s", r.field, err))}
	for at := steps.Start; at <= steps.End; at += steps.Interval {
		s.Floats = append(s.Floats, promql.FPoint{T: at, F: 1})
	}
	return []*row{{Series: s, read: &read{source: r.source, field: fieldFailure}}}
}

// readSources reads the fields that satisfy wanted. It returns no rows if no GPU is reporting or in the inventory.
func (r *recorder) readSources(
	ctx context.Context, query rules.QueryFunc, wanted func(field) bool, steps rules.Steps, hasInventory bool,
) (rows []*row, _ error) {
	var ofSchedulers []*read
	readAll := func(reads []*read, only *labels.Matcher) error {
		for _, read := range reads {
			if !wanted(read.field) {
				continue
			}
			matcher := only
			if fields[read.field]&ofScheduler != 0 {
				matcher = nil
			}
			found, err := read.run(ctx, &r.cfg, query, steps, matcher)
			if rows = append(rows, found...); err != nil {
				return err
			}
		}
		return nil
	}
	presence := make([][]*row, len(r.readers))
	for i, reader := range r.readers {
		if reader.presence == nil {
			ofSchedulers = append(ofSchedulers, reader.reads...)
			continue
		}
		var err error
		if presence[i], err = reader.presence.run(ctx, &r.cfg, query, steps, nil); err != nil {
			return nil, err
		}
		rows = append(rows, presence[i]...)
	}
	for i, reader := range r.readers {
		if slices.ContainsFunc(presence[i], isIdentified) {
			if err := readAll(reader.reads, r.shards.matcher(presence[i])); err != nil {
				return nil, err
			}
		}
	}
	if hasInventory || slices.ContainsFunc(rows, isIdentified) {
		err := readAll(ofSchedulers, nil)
		return rows, err
	}
	return rows, nil
}

func isIdentified(r *row) bool { return r.id != "" }

func allFields(field) bool { return true }

// affectsHealth reports whether the identity or the health of a GPU depends on a field.
func affectsHealth(f field) bool {
	switch f {
	case fieldPower, fieldTemperature, fieldEnergy, fieldXID, fieldUnhealthy, fieldRemapFailed, fieldNodeInfo,
		fieldNodeAlias:
		return true
	}
	return false
}
