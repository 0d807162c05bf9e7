package catalog_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"mime"
	"mime/multipart"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"
)

// fakeGCS serves the few requests that the GCS client makes for a catalog.
type fakeGCS struct{ objects sync.Map }

// gcsConfig starts a fakeGCS. The client takes its address from the environment, so the test cannot be parallel.
func gcsConfig(t testing.TB) []byte {
	s := &fakeGCS{}
	mux := http.NewServeMux()
	mux.HandleFunc("POST /upload/storage/v1/b/varve/o", s.upload)
	mux.HandleFunc("GET /storage/v1/b/varve/o", s.list)
	mux.HandleFunc("GET /storage/v1/b/varve/o/{name...}", s.get)
	mux.HandleFunc("GET /varve/{name...}", s.get)
	mux.HandleFunc("DELETE /storage/v1/b/varve/o/{name...}", func(_ http.ResponseWriter, r *http.Request) {
		s.objects.Delete(r.PathValue("name"))
	})
	mux.HandleFunc("POST /token", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprint(w, `{"access_token": "test", "expires_in": 3600}`)
	})
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	t.Setenv("STORAGE_EMULATOR_HOST", server.URL)
	return fmt.Appendf(nil, `
type: GCS
config:
  bucket: varve
  chunk_size_bytes: 262144
  service_account: '{"type": "authorized_user", "refresh_token": "refresh", "token_uri": "%s/token"}'
`, server.URL)
}

func gcsAttributes(name string, data []byte) map[string]string {
	return map[string]string{"name": name, "size": strconv.Itoa(len(data))}
}

// uploadedContent returns the second part of a multipart upload. The first is its metadata.
func uploadedContent(r *http.Request) ([]byte, error) {
	_, params, _ := mime.ParseMediaType(r.Header.Get("Content-Type"))
	parts := multipart.NewReader(r.Body, params["boundary"])
	if _, err := parts.NextPart(); err != nil {
		return nil, err
	}
	content, err := parts.NextPart()
	if err != nil {
		return nil, err
	}
	return io.ReadAll(content)
}

func (s *fakeGCS) upload(w http.ResponseWriter, r *http.Request) {
	data, err := uploadedContent(r)
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	name := r.URL.Query().Get("name")
	// In GCS, generation 0 means that the object must not exist. The order of commits rests on this condition.
	if r.URL.Query().Get("ifGenerationMatch") != "0" {
		s.objects.Store(name, data)
	} else if _, exists := s.objects.LoadOrStore(name, data); exists {
		w.WriteHeader(http.StatusPreconditionFailed)
		return
	}
	_ = json.NewEncoder(w).Encode(gcsAttributes(name, data))
}

func (s *fakeGCS) get(w http.ResponseWriter, r *http.Request) {
	switch data, ok := s.objects.Load(r.PathValue("name")); {
	case !ok:
		http.NotFound(w, r)
	case r.URL.Query().Get("alt") == "json":
		_ = json.NewEncoder(w).Encode(gcsAttributes(r.PathValue("name"), data.([]byte)))
	default:
		w.Header().Set("Content-Type", "application/octet-stream")
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(data.([]byte)))
	}
}

func (s *fakeGCS) list(w http.ResponseWriter, r *http.Request) {
	prefix := r.URL.Query().Get("prefix")
	recursive := r.URL.Query().Get("delimiter") == ""
	page := map[string][]any{}
	seen := map[string]bool{}
	for name, data := range s.objects.Range {
		rest, ok := strings.CutPrefix(name.(string), prefix)
		if !ok {
			continue
		}
		dir, _, nested := strings.Cut(rest, "/")
		switch {
		case recursive || !nested:
			page["items"] = append(page["items"], gcsAttributes(name.(string), data.([]byte)))
		case !seen[dir]:
			seen[dir] = true
			page["prefixes"] = append(page["prefixes"], prefix+dir+"/")
		}
	}
	_ = json.NewEncoder(w).Encode(page)
}
