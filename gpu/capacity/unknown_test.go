package capacity

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/varvedb/varve/gpu/capacity/billing"
)

func TestUnknownModelDoesNotBlockClosing(t *testing.T) {
	const note = "names no model"
	for _, c := range []struct {
		name       string
		price      billing.Price
		needsForce bool
		total      string
	}{
		{name: "no price", price: billing.Price{Model: "H100", PerHour: 100}, needsForce: true, total: "200.00"},
		{name: "a price for any GPU", price: billing.Price{PerHour: 100}, needsForce: true, total: "200.00"},
		{name: "a price of its own", price: billing.Price{Model: "unknown", PerHour: 100}, total: "600.00"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newStore(t)
			all := minutes(1, 120)
			s.expose(all, 90, `DCGM_FI_DEV_GPU_UTIL{UUID="a", Hostname="n1", modelName="H100", namespace="ml", pod="a"}`)
			s.expose(all, 1, `kube_pod_status_phase{phase="Running", namespace="ml", pod="b"}`)
			s.expose(all, 2,
				`kube_pod_container_resource_requests{node="n2", resource="nvidia_com_gpu", namespace="ml", pod="b"}`)
			s.expose(all, 1, `kube_node_info{node="n1"}`)
			s.expose(all, 1, `kube_node_info{node="n2"}`)
			s.expose(all, 1, `kube_pod_status_phase{phase="Running", namespace="ml", pod="a"}`)
			s.record(all.Start, all.End, testStep)

			prices := billing.Prices{c.price, {Model: "H100", PerHour: 100}}
			h := s.handler(billing.Settings{Currency: "EUR", Prices: prices}, monday.AddDate(0, 0, 7))
			h.source.Reload = func() error { return nil }
			post := poster(t, h)
			path := ClosePath + "?month=2026-03"
			if c.needsForce {
				assert.Contains(t, post("/?range=2026-03", http.StatusOK), note)
				assert.Contains(t, post(path, http.StatusBadRequest), note)
				path += "&force=true"
			}
			assert.Contains(t, post(path, http.StatusOK), c.total)
			assert.Contains(t, post("/?range=2026-03&table=focus", http.StatusOK), "unknown")
		})
	}
}
