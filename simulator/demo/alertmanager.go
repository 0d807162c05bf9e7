package demo

import (
	"crypto/rand"
	"encoding/json"
	"io"
	"net/http"
	"sync"
	"time"
)

// NewAlertmanager returns a stand-in for Alertmanager, which discards alerts and keeps silences in memory.
func NewAlertmanager(now func() time.Time) http.Handler {
	var silences sync.Map // JSON objects, by their ID.
	mux := http.NewServeMux()
	mux.HandleFunc("POST /api/v2/alerts", func(_ http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
	})
	mux.HandleFunc("POST /api/v2/silences", func(w http.ResponseWriter, r *http.Request) {
		id := rand.Text()
		silence := map[string]any{"id": id, "status": map[string]string{"state": "active"}}
		if err := json.NewDecoder(r.Body).Decode(&silence); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		silences.Store(id, silence)
		_ = json.NewEncoder(w).Encode(map[string]string{"silenceID": id})
	})
	mux.HandleFunc("GET /api/v2/silences", func(w http.ResponseWriter, _ *http.Request) {
		active := []any{}
		for _, silence := range silences.Range {
			text, _ := silence.(map[string]any)["endsAt"].(string)
			if end, err := time.Parse(time.RFC3339, text); err == nil && end.After(now()) {
				active = append(active, silence)
			}
		}
		_ = json.NewEncoder(w).Encode(active)
	})
	mux.HandleFunc("DELETE /api/v2/silence/{id}", func(_ http.ResponseWriter, r *http.Request) {
		silences.Delete(r.PathValue("id"))
	})
	return mux
}
