package querier

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/querier/vector"
)

// An upgrade of an exporter can rename a metric (an alias) or a label (a spelling, such as Hostname and hostname), and
// a query sees the old and the new series as one. A scan of projections cannot merge the two, but rarely has to: in
// most periods, each series is stored under one metric name and one spelling, and only needs renaming.

// projectedName is a name under which a period stores the metric of a scan.
type projectedName struct {
	alias.Alias
	selectors [][]*labels.Matcher
	hasValues atomic.Bool // Values have been read under this name. For an alias, the result then says so.
}

// convert converts values that have been read to the unit of the scan's metric, in place.
func (n *projectedName) convert(values []float64) {
	if len(values) > 0 {
		n.hasValues.Store(true)
	}
	if n.Factor == 1 {
		return
	}
	for i := range values {
		values[i] = n.Convert(values[i], 1)
	}
}

// convertSummary is like convert for the fields of a summary that hold values.
func (n *projectedName) convertSummary(s *downsample.Summary) {
	s.First = n.Convert(s.First, 1)
	s.Last = n.Convert(s.Last, 1)
	s.Sum = n.Convert(s.Sum, s.Count)
	s.Correction = n.Convert(s.Correction, s.Count)
}

// request returns the request for the series that a period stores under one name.
func (d *projectedPeriod) request(name *projectedName) scan.VectorRequest {
	req := d.VectorRequest
	req.Metric = name.Name
	req.Selectors = name.selectors
	return req
}

func (d *projectedPeriod) metrics() (metrics []string) {
	for _, name := range d.names {
		metrics = append(metrics, name.Name)
	}
	return metrics
}

// indexed returns a block whose data files have all series of the scan's metric, or nil. A projection will not do: it
// omits a series that is stale at each instant, which can still hide samples of its alias.
func (d *projectedPeriod) indexed() *block.Manifest {
	if len(d.Block.OmittedAmong(d.metrics())) == 0 {
		return d.Block
	}
	// The downsampled block lacks the aggregates of some of the metrics, so use the raw one.
	return d.state.Deduplicated.Block
}

// findRenames sets d.hasRename and d.hasRenameAtEnd. next follows d, or is nil.
// A rename within d leaves the whole period to the usual read. One at its end leaves only the step on the boundary.
func (p *projectedScan) findRenames(ctx context.Context, d, next *projectedPeriod) (err error) {
	if next != nil {
		// If the two periods together have no rename, then neither has d alone, so the usual case takes one check.
		found, err := p.hasRenamedSeries(ctx, d, next)
		d.hasRenameAtEnd = found || err != nil // The fault may be that of next alone.
		if !d.hasRenameAtEnd {
			return nil
		}
	}
	d.hasRename, err = p.hasRenamedSeries(ctx, d)
	return err
}

// hasRenamedSeries reports whether the scan may see several stored series as one. The periods must have the same names.
func (p *projectedScan) hasRenamedSeries(ctx context.Context, periods ...*projectedPeriod) (bool, error) {
	d := periods[0]
	spellings := p.sel.read.Spellings
	hasLabel := func(name string) bool {
		return slices.ContainsFunc(periods, func(d *projectedPeriod) bool { return block.Contains(d.Block.Labels, name) })
	}
	if len(d.names) == 1 && !spellings.Merges(hasLabel) {
		return false, nil
	}

	var blocks []*block.Manifest
	for _, d := range periods {
		blocks = append(blocks, d.indexed())
	}
	if slices.Contains(blocks, nil) { // Without all series, a rename cannot be ruled out.
		return true, nil
	}
	return p.sel.stores.bucket.Reader().HasRenamedSeries(ctx, scan.RenameRequest{
		Tenant: d.Tenant, Blocks: blocks, Metrics: d.metrics(), Renames: spellings.Normalization(),
	})
}

// respell returns the rows of a table with renamed labels under the names that a query uses.
func respell(stored *vector.Table, spellings alias.Spellings) *vector.Table {
	if !spellings.Renames(stored.Has) {
		return stored
	}
	t := stored
	for i, pair := range alias.RenamedLabels {
		if spellings[i] == alias.AsStored {
			continue
		}
		// pair is {old name, new name}. Replace both columns, each computed from a row's two stored values.
		t = t.With(pair[:], func(name string) vector.Column {
			k := slices.Index(pair[:], name)
			return stored.Choose(pair, func(values [2]string) string { return spellings.Values(i, values)[k] })
		})
	}
	// Tables with equal schemes are matched by row IDs instead of labels. findRenames has ensured that no two rows have
	// become equal, so the IDs stay valid among the scans that use the same spellings.
	t.Scheme = fmt.Sprint(stored.Scheme, spellings)
	t.IDs = stored.IDs
	return t
}
