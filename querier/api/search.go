package api

import (
	"encoding/json"
	"net/http"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/metadata"

	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/querier"
)

// withMetadata implements include_metadata for metric name searches. Prometheus' handler takes metadata from scrape
// targets and would cache it across tenants.
func (a *API) withMetadata(search http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		include, err := httpapi.BoolParam(r.Form, "include_metadata", false)
		if err == nil && include {
			families, err := a.metadata(r, allFamilies)
			if err != nil && !querier.AllowsPartialResponse(r.Context()) {
				a.respondError(w, r, err)
				return
			}
			w = &metadataWriter{ResponseWriter: w, control: http.NewResponseController(w), families: families}
		}
		search.ServeHTTP(w, r) // also reports invalid parameters
	}
}

// metadataWriter adds metadata to streamed search results.
type metadataWriter struct {
	http.ResponseWriter
	control  *http.ResponseController
	families map[string][]metadata.Metadata
}

// searchBatch mirrors one line of Prometheus' search response.
type searchBatch struct {
	Results []struct {
		Name  string           `json:"name"`
		Score *float64         `json:"score,omitempty"`
		Type  model.MetricType `json:"type,omitempty"`
		Help  string           `json:"help,omitempty"`
		Unit  string           `json:"unit,omitempty"`
	} `json:"results"`
	Warnings []string `json:"warnings,omitempty"`
}

// Write expects exactly one line per call, which is how Prometheus' handler writes.
func (mw *metadataWriter) Write(line []byte) (int, error) {
	var batch searchBatch
	if err := json.Unmarshal(line, &batch); err != nil || len(batch.Results) == 0 {
		return mw.ResponseWriter.Write(line) // trailer or error
	}
	for i := range batch.Results {
		m := &batch.Results[i]
		meta := lookupMetadata(mw.families, m.Name)
		m.Type = meta.Type
		m.Help = meta.Help
		m.Unit = meta.Unit
	}
	if err := json.NewEncoder(mw.ResponseWriter).Encode(batch); err != nil {
		return 0, err
	}
	return len(line), nil
}

// Flush implements http.Flusher.
func (mw *metadataWriter) Flush() { _ = mw.control.Flush() } // the next write reports any error

// lookupMetadata returns the metadata of a metric or its family, or the zero value.
func lookupMetadata(families map[string][]metadata.Metadata, metric string) metadata.Metadata {
	if exact := families[metric]; len(exact) > 0 {
		return exact[0]
	}
	// For example, latency_bucket belongs to the family latency if that is a histogram.
	i := strings.LastIndexByte(metric, '_')
	if i <= 0 {
		return metadata.Metadata{}
	}
	family, suffix := metric[:i], metric[i:]
	for _, m := range families[family] {
		if slices.Contains(querier.FamilySuffixes[m.Type], suffix) {
			return m
		}
	}
	return metadata.Metadata{}
}
