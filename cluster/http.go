package cluster

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// Register adds the /cluster endpoints to mux. GET /cluster calls ready to show the readiness of the process.
func (c *Cluster) Register(mux *http.ServeMux, ready func() error) {
	mux.HandleFunc("GET /cluster", func(w http.ResponseWriter, _ *http.Request) { serveStatus(w, c.status(ready)) })
	mux.HandleFunc("POST /cluster/leave", c.serveLeave)
	mux.Handle(forgetPattern, forgetHandler{lostRanges: c.dismissLostRanges, ingester: c.forget})
}

// clusterStatus is the response of GET /cluster.
type clusterStatus struct {
	Name              string         `json:"name"`
	Self              string         `json:"self"`
	ReplicationFactor int            `json:"replicationFactor"`
	NotReady          string         `json:"notReady,omitempty"`
	LostRanges        []string       `json:"lostRanges,omitempty"`
	Slots             slotStatus     `json:"slots"`
	Members           []memberStatus `json:"members"`
}

// slotStatus counts slots by how many of the ingesters assigned to them accept writes.
type slotStatus struct {
	Total       int `json:"total"`
	Healthy     int `json:"healthy"`     // All of them.
	Degraded    int `json:"degraded"`    // A quorum, but not all.
	Unavailable int `json:"unavailable"` // No quorum.
}

// memberStatus describes one process. An ingester owns the slots whose writes it receives. It holds those slots, and
// any others for which it may have samples that are not in the bucket yet.
type memberStatus struct {
	Name           string    `json:"name"`
	Roles          string    `json:"roles"`
	State          string    `json:"state"`
	Alive          bool      `json:"alive"`
	Since          time.Time `json:"since"`
	Zone           string    `json:"zone,omitempty"`
	Host           string    `json:"host,omitempty"`
	Started        time.Time `json:"started"`
	Version        string    `json:"version"`
	HTTP           string    `json:"http,omitempty"`
	GRPC           string    `json:"grpc,omitempty"`
	SlotsOwned     int       `json:"slotsOwned"`
	SlotsHeld      int       `json:"slotsHeld"`
	PendingUploads int       `json:"blocksPendingUpload"`
	Error          string    `json:"error,omitempty"` // Why the ingester is unhealthy.

	forgotten bool // Gossip still lists the ingester, but the cluster no longer expects it back.
}

func (c *Cluster) status(ready func() error) clusterStatus {
	v := c.current.Load()
	cfg := c.cfg
	s := clusterStatus{Name: cfg.ClusterName, Self: cfg.NodeName, ReplicationFactor: cfg.ReplicationFactor}
	if err := ready(); err != nil {
		s.NotReady = err.Error()
	}
	for _, r := range v.LostRanges {
		s.LostRanges = append(s.LostRanges, r.String())
	}
	s.Slots = countSlots(v, cfg.ReplicationFactor)

	replicas := map[string]state.Replica{}
	for _, r := range v.Replicas {
		if r.Reason == "" && !r.Lost.Empty() {
			r.Reason = fmt.Sprintf("data loss in %d slots", r.Lost.Len())
		}
		replicas[r.Name] = r
	}
	for _, m := range v.Gossip.Members {
		r, isReplica := replicas[m.Name]
		owned := v.Owned[m.Name]
		if r.Reason == "" && m.ReadOnly {
			r.Reason = "read-only: disk is full or its free space is unknown"
		}
		s.Members = append(s.Members, memberStatus{
			Name: m.Name, Roles: m.Roles.String(), State: m.State.String(), Alive: m.Alive, Since: m.Since.UTC(),
			Zone: m.Zone, Host: m.Host, Started: m.Started.UTC(), Version: m.Version, HTTP: m.HTTP, GRPC: m.GRPC,
			SlotsOwned: owned.Len(), SlotsHeld: m.Held.Len(), PendingUploads: int(m.PendingUploads), Error: r.Reason,
			forgotten: m.Roles.Has(gossip.Ingester) && !isReplica,
		})
	}
	for _, e := range slices.Concat(v.Entries, v.Reservations) { // Ingesters known only from the registry.
		if slices.ContainsFunc(s.Members, func(m memberStatus) bool { return m.Name == e.Name }) {
			continue
		}
		r := replicas[e.Name]
		s.Members = append(s.Members, memberStatus{
			Name: e.Name, Roles: gossip.Ingester.String(), State: "unreachable", Zone: e.Zone, Host: e.Host,
			SlotsHeld: r.Held.Len(), Error: cmp.Or(r.Reason, "unreachable, and its slots are reserved for it"),
		})
	}
	return s
}

func countSlots(v *views, rf int) slotStatus {
	s := slotStatus{Total: slots.Count}
	for slot := range slots.Slot(slots.Count) {
		// Owners.Of omits the ingesters that are down.
		switch n := len(v.Owners.Of(slot)); {
		case n >= rf:
			s.Healthy++
		case n > rf/2:
			s.Degraded++
		default:
			s.Unavailable++
		}
	}
	return s
}

func serveStatus(w http.ResponseWriter, s clusterStatus) {
	w.Header().Set("Content-Type", "application/json")
	encoder := json.NewEncoder(w)
	encoder.SetIndent("", "  ")
	_ = encoder.Encode(s) // Fails only if the client disconnected.
}

// serveLeave starts leaving the cluster in the background. With wait=true, the process keeps running afterward, so that
// a supervisor such as Kubernetes does not restart it and make it rejoin.
func (c *Cluster) serveLeave(w http.ResponseWriter, r *http.Request) {
	if !c.isActive() {
		http.Error(w, "cannot leave the cluster while starting", http.StatusServiceUnavailable)
		return
	}
	force := r.FormValue("force") == "true"
	if err := c.checkQuorumWithoutSelf(); err != nil && c.ingester != nil && !force {
		const hint = "; add ingesters first, or use /cluster/leave?force=true to shut down the cluster"
		http.Error(w, err.Error()+hint, http.StatusConflict)
		return
	}
	if !c.leaveRequested.CompareAndSwap(false, true) {
		http.Error(w, "already leaving", http.StatusConflict)
		return
	}
	wait := r.FormValue("wait") == "true"
	c.wg.Go(func() {
		if err := c.leave(c.ctx, force); err != nil {
			c.log.Error("failed to leave cluster", "err", err)
			c.leaveRequested.Store(false)
			return
		}
		c.deregistered.Store(true)
		if wait {
			c.log.Info("left the cluster with wait=true, the process keeps running until it is stopped")
			return
		}
		close(c.left) // Makes the process exit; see Left.
	})
	w.WriteHeader(http.StatusAccepted)
	next := "exit; see /cluster for progress"
	if wait {
		next = "wait to be stopped; see /-/ready for progress"
	}
	fmt.Fprintln(w, "leaving: the process will upload its data and "+next)
}

const forgetPattern = "POST /cluster/forget"

// forgetHandler lets an operator accept a loss of data.
// It forgets either an ingester that will not return, or the time ranges whose samples could not be recovered.
type forgetHandler struct {
	lostRanges func(context.Context) error
	ingester   func(ctx context.Context, name string) (outcome string, _ error)
}

func (h forgetHandler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), time.Minute)
	defer cancel()
	name := r.FormValue("name")
	hasName := name != ""
	ranges := r.FormValue("lost_ranges") == "true"

	var done string
	var err error
	switch {
	case ranges == hasName: // Both or neither.
		err = series.Errorf(series.Invalid, "use either /cluster/forget?name=<ingester> or ?lost_ranges=true")
	case ranges:
		err = h.lostRanges(ctx)
		done = "forgot all lost ranges; queries over them no longer carry a warning"
	default:
		done, err = h.ingester(ctx, name)
	}
	if err != nil {
		http.Error(w, err.Error(), httpapi.StatusOfKind(series.KindOf(err)).Code)
		return
	}
	fmt.Fprintln(w, done)
}
