package distributor

import (
	"slices"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/series"
)

// noticeGPU checks whether entry i of a batch, which is new to the cache, shows that the tenant has GPUs; see
// series.Batch.HasGPUs.
func (d *Distributor) noticeGPU(t *tenantState, b *series.Batch, i int) {
	if d.cfg.GPULabels == nil || t.hasGPUs.Load() {
		return
	}
	ls := b.Labels(i)
	namesGPU := slices.ContainsFunc(d.cfg.GPULabels(t.name), func(name string) bool { return len(ls.Get(name)) > 0 })
	if namesGPU && d.cfg.Priority(t.name, string(ls.Get(model.MetricNameLabel))) {
		t.hasGPUs.Store(true)
	}
}
