package main

import (
	"context"
	"encoding/json"
	"fmt"
	"html/template"
	"net/http"
	"strings"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// register mounts what operators ask of the cluster.
func (c *cluster) register(mux *http.ServeMux) {
	mux.HandleFunc("GET /cluster", c.servePage)
	mux.HandleFunc("POST /cluster/leave", c.serveLeave)
	mux.HandleFunc("POST /cluster/forget", c.serveForget)
}

// clusterStatus is the cluster as this process sees it.
type clusterStatus struct {
	Name              string         `json:"name"`
	Self              string         `json:"self"`
	ReplicationFactor int            `json:"replicationFactor"`
	Ready             string         `json:"notReady,omitempty"` // why this process is not
	Slots             slotStatus     `json:"slots"`
	Members           []memberStatus `json:"members"`
}

// slotStatus counts the slots by how many of their owners can take writes.
type slotStatus struct {
	All         int `json:"all"`
	Full        int `json:"full"`        // all owners
	Writable    int `json:"writable"`    // a majority, not all
	Unavailable int `json:"unavailable"` // less
}

// memberStatus is a member as this process sees it.
type memberStatus struct {
	Name    string    `json:"name"`
	Roles   string    `json:"roles"`
	State   string    `json:"state"`
	Alive   bool      `json:"alive"`
	Since   time.Time `json:"since"`
	Zone    string    `json:"zone,omitempty"`
	Host    string    `json:"host,omitempty"`
	Started time.Time `json:"started"`
	Version string    `json:"version"`
	HTTP    string    `json:"http,omitempty"`
	GRPC    string    `json:"grpc,omitempty"`
	Owns    int       `json:"slotsOwned"`
	Holds   int       `json:"slotsHeld"`
	Pending int       `json:"blocksPendingUpload"`
	Fault   string    `json:"fault,omitempty"` // why an ingester that may hold samples cannot be asked, or has less than it had
}

func (c *cluster) status() clusterStatus {
	now, f := c.current.Load(), c.v.flags
	s := clusterStatus{Name: f.Cluster.Name, Self: f.Node.Name, ReplicationFactor: f.ReplicationFactor}
	if err := c.v.ready(); err != nil {
		s.Ready = err.Error()
	}
	s.Slots = countSlots(now, f.ReplicationFactor)
	holding := map[string]holder{}
	for _, h := range now.holders {
		if h.fault == "" && !h.lost.Empty() {
			h.fault = fmt.Sprintf("it has lost samples of %d slots", h.lost.Len())
		}
		holding[h.name] = h
	}
	for _, m := range now.snapshot.Members {
		h, owned := holding[m.Name], now.owned[m.Name]
		delete(holding, m.Name)
		if h.fault == "" && m.Refuses {
			h.fault = "it takes no writes: its disk is full, or cannot be measured"
		}
		s.Members = append(s.Members, memberStatus{
			Name: m.Name, Roles: m.Roles.String(), State: m.State.String(), Alive: m.Alive, Since: m.Since.UTC(), Zone: m.Zone, Host: m.Host,
			Started: m.Started.UTC(), Version: m.Version, HTTP: m.HTTP, GRPC: m.GRPC, Owns: owned.Len(), Holds: m.Held.Len(), Pending: int(m.Pending), Fault: h.fault,
		})
	}
	for _, h := range now.holders { // those of the registry alone
		if _, left := holding[h.name]; left {
			s.Members = append(s.Members, memberStatus{Name: h.name, Roles: gossip.Ingester.String(), State: "vanished", Holds: h.holds.Len(), Fault: h.fault})
		}
	}
	return s
}

func countSlots(v *views, rf int) slotStatus {
	s := slotStatus{All: slots.Count}
	for slot := range slots.Slot(slots.Count) {
		switch n := len(v.owners.Of(slot)); {
		case n >= rf:
			s.Full++
		case n > rf/2:
			s.Writable++
		default:
			s.Unavailable++
		}
	}
	return s
}

// servePage answers with a page for people, or JSON for those who want it.
func (c *cluster) servePage(w http.ResponseWriter, r *http.Request) {
	s := c.status()
	if r.FormValue("format") == "json" || strings.Contains(r.Header.Get("Accept"), "application/json") {
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(s) // the client is gone: nothing to do
		return
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	_ = clusterPage.Execute(w, s)
}

// serveLeave begins to leave for good. It answers at once: it takes long. With wait the process does not end by itself, for those who would
// start it again, as Kubernetes does: it would join anew.
func (c *cluster) serveLeave(w http.ResponseWriter, r *http.Request) {
	if !c.answers() {
		http.Error(w, "it is starting: what it has is not known yet", http.StatusServiceUnavailable)
		return
	}
	f := c.v.flags
	force := r.FormValue("force") == "true"
	if n := stranded(c.current.Load().members, f.Node.Name, f.ReplicationFactor); n > 0 && c.v.ingester != nil && !force {
		http.Error(w, tooFew(n, f.ReplicationFactor)+": start others before, or end the whole cluster with /cluster/leave?force=true", http.StatusConflict)
		return
	}
	if !c.leaves.CompareAndSwap(false, true) {
		http.Error(w, "it is leaving already", http.StatusConflict)
		return
	}
	wait := r.FormValue("wait") == "true"
	c.done.Go(func() {
		if err := c.leave(c.life, force); err != nil {
			c.log.Error("leave the cluster", "err", err)
			c.leaves.Store(false)
			return
		}
		c.leaving.Store(true)
		if wait {
			c.log.Info("this process has left the cluster, and waits to be stopped")
			return
		}
		close(c.left)
	})
	w.WriteHeader(http.StatusAccepted)
	then := "ends; /cluster shows how far it is"
	if wait {
		then = "waits to be stopped; /-/ready says when"
	}
	fmt.Fprintln(w, "leaving: it hands over to the bucket and "+then)
}

// serveForget drops an ingester that will not come back.
func (c *cluster) serveForget(w http.ResponseWriter, r *http.Request) {
	name := r.FormValue("name")
	if name == "" {
		http.Error(w, "name the ingester to forget: /cluster/forget?name=...", http.StatusBadRequest)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), time.Minute)
	defer cancel()
	if err := c.forget(ctx, name); err != nil {
		http.Error(w, err.Error(), series.KindOf(err).HTTPStatus())
		return
	}
	fmt.Fprintf(w, "%s is forgotten: what it had and no other ingester or block has is lost\n", name)
}

var clusterPage = template.Must(template.New("cluster").Parse(`<!doctype html>
<html lang="en"><title>Varve cluster {{.Name}}</title>
<style>body{font:15px/1.5 system-ui,sans-serif;margin:2rem auto;padding:0 1rem;max-width:80rem}table{border-collapse:collapse;width:100%}td,th{text-align:left;padding:.2rem .6rem;border-bottom:1px solid #8884}.bad{color:#c22}</style>
<h1>Cluster {{.Name}}</h1>
<p>As {{.Self}} sees it. Each series is on {{.ReplicationFactor}} ingesters. Of {{.Slots.All}} slots {{.Slots.Full}} have all their owners{{if .Slots.Writable}}, {{.Slots.Writable}} a majority{{end}}{{if .Slots.Unavailable}}, <span class="bad">{{.Slots.Unavailable}} cannot be written</span>{{end}}.</p>
{{if .Ready}}<p class="bad">{{.Ready}}</p>{{end}}
<table><tr><th>member<th>roles<th>state<th>zone<th>host<th>slots owned<th>held<th>blocks to upload<th>up since<th>version<th>HTTP
{{range .Members}}<tr><td>{{.Name}}<td>{{.Roles}}<td>{{if .Fault}}<span class="bad">{{.Fault}}</span>{{else}}{{.State}}{{end}}<td>{{.Zone}}<td>{{.Host}}<td>{{.Owns}}<td>{{.Holds}}<td>{{.Pending}}<td>{{if not .Started.IsZero}}{{.Started.Format "2006-01-02 15:04:05"}}{{end}}<td>{{.Version}}<td>{{if .HTTP}}<a href="http://{{.HTTP}}/">{{.HTTP}}</a>{{end}}
{{end}}</table>
<p>This is what members tell each other: one that died shows here some 20 s later, and writes and queries go round it at once. <a href="?format=json">JSON</a></p>
</html>
`))
