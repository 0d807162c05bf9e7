package demo

import (
	"crypto/rand"
	"encoding/json"
	"io"
	"maps"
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
		silence := map[string]any{"id": id}
		if err := json.NewDecoder(r.Body).Decode(&silence); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		silences.Store(id, silence)
		_ = json.NewEncoder(w).Encode(map[string]string{"silenceID": id})
	})
	mux.HandleFunc("GET /api/v2/silences", func(w http.ResponseWriter, _ *http.Request) {
		isFuture := func(field any) bool {
			text, _ := field.(string)
			t, err := time.Parse(time.RFC3339, text)
			return err == nil && t.After(now())
		}
		unexpired := []any{}
		for _, stored := range silences.Range {
			silence := maps.Clone(stored.(map[string]any))
			state := "active"
			if isFuture(silence["startsAt"]) {
				state = "pending"
			}
			silence["status"] = map[string]string{"state": state}
			if isFuture(silence["endsAt"]) {
				unexpired = append(unexpired, silence)
			}
		}
		_ = json.NewEncoder(w).Encode(unexpired)
	})
	mux.HandleFunc("DELETE /api/v2/silence/{id}", func(_ http.ResponseWriter, r *http.Request) {
		silences.Delete(r.PathValue("id"))
	})
	return mux
}
