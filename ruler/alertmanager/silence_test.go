package alertmanager_test

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/proto/clusterpb"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/alertmanager"
	"github.com/varvedb/varve/ruler/api"
	"github.com/varvedb/varve/ruler/host"
)

// silenceStore stands for the silences of an Alertmanager, which lists the expired ones too.
type silenceStore struct {
	mu       sync.Mutex
	silences []*storedSilence // The ID is the index.
	// fullListFails cuts off the list without a filter, as a timeout would.
	fullListFails bool
	listedBytes   int
}

type storedSilence struct {
	ID       string           `json:"id"`
	Matchers []map[string]any `json:"matchers"`
	Comment  string           `json:"comment"`
	Status   struct {
		State string `json:"state"`
	} `json:"status"`
}

func (s *silenceStore) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch r.Method {
	case http.MethodPost:
		created := &storedSilence{}
		_ = json.NewDecoder(r.Body).Decode(created)
		fmt.Fprintf(w, `{"silenceID": %q}`, s.add(created, "active"))
	case http.MethodDelete:
		id, _ := strconv.Atoi(strings.TrimPrefix(r.URL.Path, "/api/v2/silence/"))
		s.silences[id].Status.State = "expired"
	default:
		filter := r.FormValue("filter")
		isFilter := func(m map[string]any) bool { return fmt.Sprintf("%s=%q", m["name"], m["value"]) == filter }
		list := []*storedSilence{}
		for _, stored := range s.silences {
			if filter == "" || slices.ContainsFunc(stored.Matchers, isFilter) {
				list = append(list, stored)
			}
		}
		body, _ := json.Marshal(list)
		if filter == "" && s.fullListFails {
			body = body[:len(body)-1]
		}
		s.listedBytes += len(body)
		_, _ = w.Write(body)
	}
}

func (s *silenceStore) add(stored *storedSilence, state string) (id string) {
	stored.ID = strconv.Itoa(len(s.silences))
	stored.Status.State = state
	s.silences = append(s.silences, stored)
	return stored.ID
}

// addLarge adds a silence of tenant "large" with a comment of the given size.
func (s *silenceStore) addLarge(bytes int, state string) (id string) {
	return s.add(&storedSilence{Comment: strings.Repeat("x", bytes), Matchers: []map[string]any{
		{"name": "varve_tenant", "value": "large", "isEqual": true},
		{"name": "alertname", "value": "Hot", "isEqual": true},
	}}, state)
}

// silenceAPI serves the silences of store. Every tenant has the alerting rule Hot.
type silenceAPI struct {
	t       *testing.T
	handler http.Handler
}

func newSilenceAPI(t *testing.T, store *silenceStore) silenceAPI {
	server := httptest.NewServer(store)
	t.Cleanup(server.Close)
	hot := &clusterpb.Rule{Name: "Hot", Alerting: &clusterpb.Alerting{}}
	r, err := ruler.New(ruler.Config{
		Config: host.Config{
			Defaults: rules.Defaults{Interval: time.Minute}, MaxConcurrent: 1, PollInterval: time.Minute,
			ExternalURL: &url.URL{Scheme: "http", Host: "varve"}, DefaultTenant: "anonymous",
		},
		Alertmanager: alertmanager.Config{URLs: []string{server.URL}},
	}, ruler.Options{
		Options: host.Options{
			Bucket: objstore.NewInMemBucket(), Now: time.Now, Registerer: prometheus.NewRegistry(),
			Logger: slog.New(slog.DiscardHandler),
		},
		Peers: func(context.Context, string) ([]*clusterpb.RuleStatesResponse, error) {
			return []*clusterpb.RuleStatesResponse{{Groups: []*clusterpb.RuleGroup{{Rules: []*clusterpb.Rule{hot}}}}}, nil
		},
	})
	require.NoError(t, err)
	return silenceAPI{t: t, handler: api.New(r)}
}

// call sends a request such as "GET silences", and returns the body of the response.
func (a silenceAPI) call(name, request string, wantStatus int) string {
	a.t.Helper()
	method, path, _ := strings.Cut(request, " ")
	ctx := tenant.NewContext(a.t.Context(), name)
	rec := httptest.NewRecorder()
	a.handler.ServeHTTP(rec, httptest.NewRequestWithContext(ctx, method, "/api/v1/"+path, nil))
	require.Equal(a.t, wantStatus, rec.Code, "%.500s", rec.Body)
	return rec.Body.String()
}

const createSilence = "POST silences/create?alertname=Hot&node=n1&duration=1h&comment=mine"

func TestSilencesOfOthersCostNothing(t *testing.T) {
	store := &silenceStore{fullListFails: true}
	store.addLarge(1<<20, "expired")
	store.addLarge(1<<20, "active")
	silences := newSilenceAPI(t, store)

	require.Contains(t, silences.call("small", createSilence, http.StatusOK), `"id":"2"`)
	silences.call("small", "POST silences/expire?id=1", http.StatusNotFound)
	silences.call("small", "POST silences/expire?id=2", http.StatusOK)
	silences.call("small", createSilence, http.StatusOK)
	require.Less(t, store.listedBytes, 1000)

	list := silences.call("small", "GET silences", http.StatusOK)
	require.Contains(t, list, `"silences":[{"id":"3"`)
	require.Contains(t, list, "silences that name no single tenant are missing")
	require.NotContains(t, list, "xxx")
}

func TestExpiredSilencesCountTowardTheLimit(t *testing.T) {
	store := &silenceStore{}
	for range 16 {
		store.addLarge(1<<20, "expired")
	}
	active := store.addLarge(100, "active")
	silences := newSilenceAPI(t, store)

	require.Contains(t, silences.call("large", createSilence, http.StatusBadRequest), "including expired ones")
	silences.call("small", createSilence, http.StatusOK)
	require.Contains(t, silences.call("large", "GET silences", http.StatusOK), `"silences":[{"id":"`+active+`"`)
	silences.call("large", "POST silences/expire?id="+active, http.StatusOK)
}

func TestSilenceSizeIsLimited(t *testing.T) {
	silences := newSilenceAPI(t, &silenceStore{})
	escaped := strings.Repeat("%01", 1000) // JSON takes six bytes for each.
	silences.call("a", createSilence+"&pod="+escaped, http.StatusOK)
	require.Contains(t, silences.call("a", createSilence+"&pod="+escaped+"&job="+escaped, http.StatusBadRequest),
		"limit is 8192")
}
