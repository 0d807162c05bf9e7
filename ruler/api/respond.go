package api

import (
	"encoding/json"
	"errors"
	"net/http"

	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler/host"
)

// This file has the status of each error, and the JSON envelope.

func writeError(w http.ResponseWriter, err error) {
	switch kind := series.KindOf(err); {
	case errors.Is(err, host.ErrNotFound):
		auth.WriteError(w, http.StatusNotFound, "not_found", err.Error())
	case errors.Is(err, host.ErrForbidden):
		auth.WriteError(w, http.StatusForbidden, "forbidden", err.Error())
	case kind == series.Invalid:
		auth.WriteError(w, http.StatusBadRequest, "bad_data", err.Error())
	default:
		auth.WriteError(w, http.StatusServiceUnavailable, "unavailable", err.Error())
	}
}

func respond(w http.ResponseWriter, data any, warnings []string) error {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(struct { // This fails only if the client has disconnected.
		Status   string   `json:"status"`
		Data     any      `json:"data"`
		Warnings []string `json:"warnings,omitempty"`
	}{Status: "success", Data: data, Warnings: warnings})
	return nil
}

func respondAccepted(w http.ResponseWriter, warnings ...string) error {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusAccepted)
	return respond(w, nil, warnings)
}
