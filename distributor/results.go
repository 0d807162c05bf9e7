package distributor

import (
	"context"
	"sync"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// resultBatchBytes is the size from which a batch of rule results is written.
const resultBatchBytes = 512 << 10

var resultEncoders = sync.Pool{New: func() any { return remotewrite.NewEncoder(remotewrite.Protocol1) }}

// WriteResults writes the results of rules in order, as if they had been sent by remote write. They count toward the
// ingestion rate, but are not rejected by it, so that a flood of samples cannot stop alerts. They may have reserved
// names. It returns the samples that were refused, which is permanent except for series.ReasonRetryLater. An error is
// retryable, and means that later series were not written.
func (d *Distributor) WriteResults(ctx context.Context, tenant string, m promql.Matrix) (*series.Rejections, error) {
	encoder := resultEncoders.Get().(*remotewrite.Encoder)
	defer resultEncoders.Put(encoder)
	encoder.Reset()

	rejected := &series.Rejections{}
	// A batch ends only after a whole series, so leave room for the last one to overshoot.
	batchBytes := min(resultBatchBytes, d.cfg.MaxDecodedBytes/2)
	var ls []byte
	for i, s := range m {
		ls = series.AppendLabels(ls[:0], s.Metric)
		encoder.Series(ls)
		for _, p := range s.Floats {
			encoder.Sample(0, p.T, p.F)
		}
		for _, p := range s.Histograms {
			encoder.Histogram(series.Histogram{T: p.T, FH: p.H})
		}

		moreSeries := i < len(m)-1
		if moreSeries && encoder.Len() < batchBytes {
			continue
		}
		if err := d.writeBatch(ctx, tenant, encoder, rejected); err != nil {
			return rejected, series.Errorf(series.Unavailable, "write rule results: %w", err)
		}
		encoder.Reset()
	}
	return rejected, nil
}

// writeBatch writes the series in encoder with the ruler's privilege, and adds their rejections to rejected.
func (d *Distributor) writeBatch(
	ctx context.Context, tenant string, encoder *remotewrite.Encoder, rejected *series.Rejections,
) error {
	t := d.tenants.get(tenant, d.now())
	req := d.getRequest()
	defer d.putRequest(req)
	req.privilege = privilegeRuler
	req.memory = d.reserve(fair.Writer(ctx, tenant))
	d.setTombstones(t, req)
	if err := d.checkOpen(ctx, t); err != nil {
		return err
	}

	req.decoded = encoder.AppendBody(req.decoded[:0])
	if err := d.scan(t, req, remotewrite.Protocol1, req.decoded); err != nil {
		return err
	}
	// A sender expects its relabeling to drop series, but a rule would silently lose its result.
	rejected.Add(series.ReasonRelabeled, req.relabelDrops.Samples+req.relabelDrops.Histograms, func() string {
		return "the tenant's metric_relabel_configs drop the result"
	})
	var res series.AppendResult
	err := d.commit(ctx, t, req, &res)
	rejected.Merge(&res.Rejected)
	if res.Shed > 0 { // The rest of the batch is stored, and later batches may be.
		rejected.Add(series.ReasonRetryLater, res.Shed, res.ShedErr.Error)
		return nil
	}
	return err
}
