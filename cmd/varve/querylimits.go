package main

import (
	"net/http"
	"time"

	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/tenant"
)

// serveQueryLimits tells a client, such as the UI, how long the time range of its queries may be.
func (s *server) serveQueryLimits(w http.ResponseWriter, r *http.Request) {
	var lowest time.Duration // 0 stands for no limit.
	for _, name := range tenant.AllFromContext(r.Context()) {
		if limit := s.limits(name).MaxQueryLength; limit > 0 && (lowest == 0 || limit < lowest) {
			lowest = limit
		}
	}
	httpapi.WriteData(w, map[string]any{"maxQueryLength": lowest.Seconds()})
}
