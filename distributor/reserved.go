package distributor

import (
	"context"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/series"
)

// privilege ranks writers by the metric names that they may use. The label cache holds the privilege that a series
// needs rather than a verdict, because all writers of a tenant share it.
type privilege uint8

const (
	privilegeClient privilege = iota
	privilegeAdmin            // May also write gpu.ActionMetric, which retires a GPU or clears its fault.
	privilegeRuler            // May also write the GPU model's varve:* names. Rules are checked when loaded.
)

// clientPrivilege returns the privilege of the client that has sent a request.
func clientPrivilege(ctx context.Context) privilege {
	if auth.FromContext(ctx).HasScope(auth.Admin) {
		return privilegeAdmin
	}
	return privilegeClient
}

// neededPrivilege returns the least privilege that may write a series.
func neededPrivilege(ls series.LabelBytes) privilege {
	switch name := ls.Get(model.MetricNameLabel); {
	case string(name) == gpu.ActionMetric:
		return privilegeAdmin
	case series.IsModelMetric(string(name)):
		return privilegeRuler
	}
	return privilegeClient
}

// reservedError explains why a writer with less than the needed privilege may not write e.
func reservedError(e *cacheEntry) *validationError {
	reason := gpu.ErrReserved
	if e.nonCanonical.needs == privilegeAdmin {
		reason = gpu.ErrAction
	}
	return invalidf(series.ReasonReservedName, "series %s: %s", e, reason)
}
